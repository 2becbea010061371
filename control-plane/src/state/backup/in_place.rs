//! A restore in place is a rollback whose disks come from a backup (BAK-44). This is what differs: its checks, and its node.

use godwit_proto::cluster::{
    Guest, InPlaceRestore, Node, Restoration, RunIntent, Scheduling, Volume,
};
use godwit_proto::id::JobId;

use super::results::without_disks;
use super::rollback::{Replacement, start_obstacle};
use super::{JobPlace, derive_id};
use crate::state::{Refusal, State, check};

impl State {
    /// Unlike a snapshot's, the configuration in a backup has never passed this cluster's checks.
    pub(super) fn check_restore_in_place(
        &self,
        guest: &Guest,
        restore: &InPlaceRestore,
    ) -> Result<(), Refusal> {
        let template = &restore.template;
        if template.networks != guest.template.networks {
            return Err(Refusal::invalid("NICs", "must be those of the VM"));
        }
        check::template(template)?;
        if guest.wants_standby() {
            self.check_standby_support(&guest.meta.name, template)?;
        }
        self.check_template(guest.id, &without_disks(template), guest.failover)
    }

    /// The VM's own node if possible. The VM starts there afterwards.
    pub(super) fn place_in_place(
        &self,
        id: JobId,
        guest: &Guest,
        restored: Restoration<'_>,
    ) -> JobPlace {
        if let Some(reason) = self.why_lost(guest) {
            return JobPlace::Nowhere(reason);
        }
        let home = self.home_of(guest);
        let is_able = |node: &&Node| {
            self.holds_lease(node.id)
                && node.may_have_backup_keys()
                && (restored.disks.iter()).all(|disk| node.pools.contains(&disk.pool))
        };
        let mut nodes = Vec::from_iter(self.hosts().filter(is_able));
        // The job's result replaces the VM's disks, so a worker's word that it has the pools is the last resort (WRK-08).
        if nodes.iter().any(|node| !node.id.is_worker()) {
            nodes.retain(|node| !node.id.is_worker() || Some(node.id) == home);
        }
        nodes.sort_by_cached_key(|node| {
            let mut replicas = self
                .volumes_of(&guest.template)
                .flat_map(Volume::current_nodes);
            (
                Some(node.id) != home,
                !replicas.any(|found| found == node.id),
                node.scheduling != Scheduling::Enabled,
                derive_id(&[id.as_bytes(), node.id.as_bytes()]),
            )
        });
        let Some(first) = nodes.first().map(|node| node.id) else {
            return JobPlace::Nowhere(
                "no node that is up has the pools of all disks and the target's key".into(),
            );
        };
        let is_stopped = guest.intent == RunIntent::Stopped;
        if is_stopped && Some(first) == home {
            return JobPlace::On(first);
        }
        let new = Replacement {
            guest: guest.id,
            template: restored.template,
            snapshot: None,
        };
        let mut template = restored.template.clone();
        template.volumes.clear();
        let check = |node| self.check_restart(new, template.clone(), node);
        let Err(refusal) = check(first) else {
            return JobPlace::On(first);
        };
        match nodes.iter().skip(1).find(|node| check(node.id).is_ok()) {
            Some(node) => JobPlace::On(node.id),
            None if is_stopped => JobPlace::On(first),
            None => JobPlace::Nowhere(format!(
                "no node could start the VM afterwards ({}); resolve that, or stop the VM first",
                start_obstacle(&refusal)
            )),
        }
    }
}
