//! A rolling upgrade during the faults: hosts start at feature level 2 and are upgraded one by one. The leader raises the
//! level and rejects commands above it, and entries are encoded as they are for the real log.

use std::collections::BTreeSet;
use std::time::Duration;

use godwit_control_plane::feature_level::{Reports, requirement};
use godwit_proto::cluster::{ClusterCommand, Command, Entry, FeatureLevel};
use godwit_proto::record::{HAS_REQUIRED_FIELDS, RecordReader};

use super::world::World;
use super::{Broken, Setup};

/// The time between two attempts of a leader to raise the level.
const RAISE_INTERVAL: Duration = Duration::from_secs(1);

impl Setup {
    /// Whether the run has an upgrade. Otherwise the cluster starts at the current level.
    pub(super) fn upgrades(&self) -> bool {
        match self.broken {
            Broken::Nothing => {
                self.seed % 2 == 1 && !self.has_jobs && !self.has_workers && !self.has_standbys
            }
            broken => broken == Broken::NoLevelGate,
        }
    }
}

impl World {
    fn supported_level(&self, host: usize) -> FeatureLevel {
        let upgraded_at = Duration::from_secs(10 + (self.setup.seed + 7 * host as u64) % 30);
        match self.setup.upgrades() && self.now < upgraded_at {
            true => FeatureLevel::IMAGES,
            false => FeatureLevel::SUPPORTED,
        }
    }

    /// The leader asks the hosts that it can reach for their levels, and raises the cluster's if it can.
    pub(super) fn raise_level(&mut self, host: usize) {
        let now = self.now;
        let is_behind = self.hosts[host].replica.feature_level() < FeatureLevel::SUPPORTED;
        match self.leader(host) {
            Some(leader) if is_behind && now >= leader.raise_at => {
                leader.raise_at = now + RAISE_INTERVAL;
            }
            _ => return,
        }
        let mut reports = Reports::default();
        for (other, found) in self.hosts.iter().enumerate() {
            if found.daemon.is_some() && !self.is_cut(host, other) {
                reports.insert(found.id, self.supported_level(other));
            }
        }
        let voters = BTreeSet::from_iter(self.hosts[..self.setup.voters].iter().map(|it| it.id));
        if let Some(raise) = reports.raise(&self.hosts[host].replica, &voters) {
            self.count("attempts to raise the level");
            self.propose(host, Command::RaiseLevel(raise), None);
        }
    }

    /// Whether the leader writes a proposed command to the log.
    pub(super) fn passes_level_gate(&mut self, host: usize, command: &Command) -> bool {
        let needed = requirement(&self.hosts[host].replica, command);
        let passes = needed.is_none_or(|needed| needed.level < FeatureLevel::COMMITTED);
        if !passes {
            self.count("commands above the level");
        }
        passes || self.setup.broken == Broken::NoLevelGate
    }

    /// Encodes and decodes an entry as the leader's log does, and checks that every host can read it.
    pub(super) fn through_codec(&mut self, host: usize, entry: &Entry) -> Entry {
        let bytes = entry
            .encode(self.hosts[host].replica.feature_level())
            .unwrap();
        let reader = RecordReader::new(&bytes).unwrap();
        let mut records = reader.remaining().iter();
        let is_new = records.any(|record| record.version & HAS_REQUIRED_FIELDS != 0)
            || matches!(
                entry.command,
                Command::RaiseLevel(_) | Command::Cluster(ClusterCommand::Revoke { .. })
            );
        let mut hosts = 0..self.hosts.len();
        if is_new
            && let Some(old) =
                hosts.find(|other| self.supported_level(*other) < FeatureLevel::COMMITTED)
        {
            self.fail(format!(
                "readable log: host {old} cannot read {:?}",
                entry.command
            ));
        }
        let decoded = Entry::decode(&bytes).unwrap();
        if decoded != *entry {
            self.fail(format!("{entry:?} is read as {decoded:?}"));
        }
        decoded
    }

    /// Checks that the level has risen, once the faults are over.
    pub(super) fn check_upgraded(&mut self) {
        if self.truth.feature_level() < FeatureLevel::SUPPORTED {
            self.fail("the feature level was not raised".into());
        }
    }
}
