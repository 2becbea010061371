//! What becomes of a pending hardware change when the VM's process ends (`docs/spec/hot-plug.md`).
//!
//! Capacity for the part that needs a restart is checked once, and not reserved. So it may be gone when the VM restarts.

use godwit_proto::cluster::{ChangeStatus, Guest, Node, Owner, RunIntent, limits};
use godwit_proto::id::NodeId;

use super::{Context, State, check};
use crate::scheduler::{self, Demand, Purpose, Rejection};

impl State {
    /// Completes the change of a VM that has lost its owner, unless that would keep it from restarting.
    pub(super) fn settle_pending_change(&mut self, context: &Context<'_>, guest: &mut Guest) {
        let is_deferred = guest.intent == RunIntent::Running
            && guest.controls.change.is_some()
            && !self.can_restart_changed(guest)
            && self.can_restart(guest);
        if !is_deferred {
            self.apply_pending_change(context, guest);
        }
        if let Some(change) = &mut guest.controls.change {
            change.status = ChangeStatus::NeedsRestart;
        }
    }

    /// Does nothing while a process on a lost node may still have the disks.
    pub(super) fn apply_pending_change(&mut self, context: &Context<'_>, guest: &mut Guest) {
        if guest.ownership.lingers || guest.controls.change.is_none() {
            return;
        }
        let changed = self.as_changed(guest);
        (guest.baseline, guest.controls.change) = (changed.baseline, None);
        guest.meta.generation = guest.meta.generation.next();
        self.replace_template(context, guest, changed.template);
    }

    /// Whether any node could start the VM with its change.
    pub(super) fn can_restart_changed(&self, restarted: &Guest) -> bool {
        self.can_restart(&self.as_changed(restarted))
    }

    /// Whether the change gives the VM's own node no new reason to reject it. A cordon, for example, is an old one.
    pub(super) fn change_fits_on(&self, restarted: &Guest, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| {
            let before = self.restart_rejections(restarted, node);
            let after = self.restart_rejections(&self.as_changed(restarted), node);
            after.iter().all(|rejection| before.contains(rejection))
        })
    }

    fn can_restart(&self, restarted: &Guest) -> bool {
        self.nodes()
            .any(|node| self.restart_rejections(restarted, node).is_empty())
    }

    fn as_changed(&self, guest: &Guest) -> Guest {
        let mut guest = guest.clone();
        if let Some(change) = guest.controls.change.take() {
            if change.wanted.cpu != guest.template.cpu {
                guest.baseline = self.promised(change.wanted.cpu);
            }
            guest.template = change.wanted;
        }
        guest
    }

    /// The inventory still counts the process that has ended, whose capacity the next one inherits.
    fn restart_rejections(&self, restarted: &Guest, node: &Node) -> Vec<Rejection> {
        let demand = Demand::new(self, self.inventory(), restarted, Purpose::Start);
        let mut found = scheduler::check(self, self.inventory(), &demand, node);
        found.retain(|one| !matches!(one, Rejection::Port { .. }));
        let counted = self.guest(restarted.id);
        if let Some(counted) = counted.filter(|vm| vm.ownership.hosts().any(|id| id == node.id)) {
            found.retain(|one| !matches!(one, Rejection::Memory { .. } | Rejection::Cpu { .. }));
            found.extend(self.growth_rejections(&counted.template, &restarted.template, node.id));
        }
        found
    }
}

/// How a VM's controls or headroom contradict its template or owner, if they do. No command leads to that.
pub(crate) fn controls_violation(guest: &Guest) -> Option<&'static str> {
    let (template, controls, owner) = (&guest.template, &guest.controls, guest.ownership.owner);
    let is_owned = owner != Owner::Nobody;
    let headroom = template.hardware.headroom;
    if headroom.is_some() != (is_owned && template.hardware.hot_plug) {
        return Some("must have a headroom exactly while it runs with hot plug");
    }
    if headroom.is_some_and(|headroom| {
        let most = headroom.max_memory_bytes();
        !(template.vcpus..=limits::MAX_GUEST_VCPUS).contains(&headroom.max_vcpus)
            || !(headroom.boot_memory_bytes..=most).contains(&template.memory_bytes)
            || !limits::GUEST_MEMORY_BYTES.contains(&most)
    }) {
        return Some("has a size outside its headroom");
    }
    if (controls.is_paused || controls.is_rebooting)
        && !(is_owned && guest.intent == RunIntent::Running)
    {
        return Some("is paused or rebooting, but not meant to run");
    }
    if (controls.is_rebooting || controls.is_changing()) && !matches!(owner, Owner::Node { .. }) {
        return Some("is rebooting or changing while it is stopped or migrating");
    }
    let wanted = &controls.change.as_ref()?.wanted;
    if wanted.hardware.headroom.is_some() || check::template(wanted).is_err() {
        return Some("has an invalid pending change");
    }
    let has_disks = wanted
        .volumes
        .iter()
        .all(|it| template.volumes.contains(it));
    let has_nics = wanted.networks.iter().all(|nic| {
        let mut own = template.networks.iter();
        own.any(|own| (&own.id, own.network, own.mac) == (&nic.id, nic.network, nic.mac))
    });
    (!has_disks || !has_nics).then_some("has a pending change with a device that it lacks")
}
