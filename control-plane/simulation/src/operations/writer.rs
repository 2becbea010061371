//! The writer of a volume: writes, drops, resyncs and scrubs (REP-04 to REP-07, REP-15, REP-16).

use std::collections::BTreeSet;

use godwit_proto::cluster::{ReplicaChange, SyncState, Volume, VolumeReplica, WriterReport};

use super::checks::Violation;
use super::files::{File, replication};
use super::vms::Process;
use super::world::World;

const DROP_AFTER_S: u64 = 2;
const RESTART_DELAY_S: u64 = 10;
const LOG_GENERATION_EVERY_S: u64 = 60;
const BLOCK_BYTES: u64 = 4096;

impl World {
    /// Whether writes wait for this replica.
    fn is_member(&self, volume: &Volume, replica: &VolumeReplica) -> bool {
        replica.is_in_sync()
            || self.admissions.get(&(volume.id, replica.id)) == Some(&replication(volume).version)
    }

    /// The file of `own`, if a flush would complete now.
    pub(super) fn connected(&self, volume: &Volume, own: &VolumeReplica) -> Option<File> {
        let file = self.open(volume, own)?;
        let mut others = replication(volume)
            .replicas
            .iter()
            .filter(|one| one.id != own.id && self.is_member(volume, one));
        let agrees = |other: File| {
            !other.generation().is_older_than(file.generation())
                && !file.generation().is_older_than(other.generation())
        };
        others
            .all(|other| self.open(volume, other).is_some_and(agrees))
            .then_some(file)
    }

    /// Changes all members, which must be connected. It stands for seconds of activity, so the earlier state counts as older.
    pub(super) fn change_members(&mut self, volume: &Volume, change: impl Fn(&mut File)) {
        // The processes of level 3 have no generations.
        let step = if self.state.has_level_4() { 2 } else { 0 };
        for replica in &replication(volume).replicas {
            if self.is_member(volume, replica) {
                let file = self.file_mut(volume, replica);
                change(file);
                if let Some(header) = &mut file.header {
                    header.generation.in_sync += step;
                }
            }
        }
    }

    fn report(&mut self, volume: &Volume, term: u64, report: WriterReport) {
        self.propose_change(volume, ReplicaChange::Report(term, report));
    }

    fn report_drop(&mut self, volume: &Volume, peer: &VolumeReplica, reason: &str) {
        let found = replication(volume);
        let report = WriterReport::Drop {
            replica: peer.id,
            version: found.version,
            reason: reason.into(),
        };
        self.report(volume, found.writer.term, report);
    }

    fn store_term(&mut self, volume: &Volume, replica: &VolumeReplica, term: u64) {
        let header = self.file_mut(volume, replica).header.as_mut().unwrap();
        header.term = header.term.max(term);
    }

    pub(super) fn run_writer(&mut self, volume: &Volume) -> Option<()> {
        let found = volume.mirrored().filter(|_| !volume.erasing)?;
        let primary = found.primary().filter(|one| one.is_created)?;
        let term = found.writer.term;
        if let Some(key) = volume.attached.zip(found.writer.epoch) {
            (self.process(primary.node, key.0, key.1)? == Process::Running).then_some(())?;
        }
        let own = self.open(volume, primary)?;
        // The writer reports this before it has reached any other replica.
        if primary.term < term {
            self.store_term(volume, primary, term);
            self.report(volume, term, WriterReport::Opened(primary.id));
        }
        let mut is_connected = true;
        for peer in &found.replicas {
            if peer.id != primary.id {
                is_connected &=
                    self.connect(volume, (primary, &own), peer)? || !self.is_member(volume, peer);
            }
        }
        is_connected.then_some(())?;
        for replica in found.replicas.iter().filter(|one| one.id != primary.id) {
            if !replica.is_in_sync() {
                self.resync(volume, primary, replica);
            } else if replica.term < term {
                self.store_term(volume, replica, term);
                self.report(volume, term, WriterReport::Opened(replica.id));
            }
        }
        if let Some(next) = found.successor
            && next.epoch == found.writer.epoch
        {
            let replica = found.replica(next.replica).filter(|one| one.is_in_sync())?;
            self.store_term(volume, replica, next.term);
            self.report(volume, next.term, WriterReport::Opened(next.replica));
        }
        if self.now.is_multiple_of(LOG_GENERATION_EVERY_S) && found.generation != own.generation() {
            let report = WriterReport::Generation(found.version, own.generation());
            self.report(volume, term, report);
        }
        if found.scrub.is_requested
            && (found.in_sync().count() > 1 || found.is_single())
            && self.copy_ends()
        {
            self.scrub(volume, &own);
        }
        Some(())
    }

    /// Whether `peer` is connected. `None` if it shows that the primary has gone back in time.
    fn connect(
        &mut self,
        volume: &Volume,
        (primary, own): (&VolumeReplica, &File),
        peer: &VolumeReplica,
    ) -> Option<bool> {
        let (is_member, now) = (self.is_member(volume, peer), self.now);
        let reason = match self.open(volume, peer) {
            Some(file)
                if own.generation().is_older_than(file.generation())
                    && peer.sync != SyncState::New =>
            {
                if is_member {
                    self.file_mut(volume, primary).failed_until = now + RESTART_DELAY_S;
                    return None;
                }
                None
            }
            Some(file) if is_member && file.generation().is_older_than(own.generation()) => {
                Some("its files were rolled back")
            }
            Some(_) => return Some(true),
            None => match self.host(peer.node).outage {
                Some((since, _)) => (now > since + DROP_AFTER_S).then_some("it does not respond"),
                None => self
                    .inspect(volume, peer)
                    .is_err()
                    .then_some("it has no server"),
            },
        };
        if let Some(reason) = reason.filter(|_| is_member || peer.error.is_none()) {
            self.report_drop(volume, peer, reason);
        }
        Some(false)
    }

    fn resync(
        &mut self,
        volume: &Volume,
        primary: &VolumeReplica,
        peer: &VolumeReplica,
    ) -> Option<()> {
        let found = replication(volume);
        let (own, file) = (self.open(volume, primary)?, self.open(volume, peer)?);
        let (term, version) = (found.writer.term, found.version);
        peer.server.as_ref().filter(|_| !found.is_handover_open)?;
        if peer.sync == SyncState::Stale
            && (peer.is_disputed || own.generation().is_older_than(file.generation()))
        {
            if peer.error.is_none() {
                self.report_drop(volume, peer, "it has other data");
            }
            return (!peer.is_discarded)
                .then(|| self.report(volume, term, WriterReport::Diverged(peer.id)));
        }
        if !self.is_member(volume, peer) {
            (file.content == own.content || self.copy_ends()).then_some(())?;
            let copy = self.file_mut(volume, peer);
            // Only a new replica is compared completely.
            if copy.content.is_none() || peer.sync == SyncState::New {
                copy.is_rotten = own.is_rotten;
            }
            (copy.content, copy.header.as_mut()?.generation) = (own.content, own.generation());
            self.store_term(volume, peer, term);
            self.admissions.insert((volume.id, peer.id), version);
            self.change_members(volume, |_| {});
        }
        let admit = WriterReport::Admit {
            replica: peer.id,
            version,
            bytes: 0,
            damage: None,
        };
        self.report(volume, term, admit);
        Some(())
    }

    fn scrub(&mut self, volume: &Volume, own: &File) {
        let found = replication(volume);
        // A scrub begins when no resync is running.
        let mut replicas = found.replicas.iter();
        if replicas.any(|one| !one.is_in_sync() && self.is_member(volume, one)) {
            return;
        }
        let [intact, rotten] = [false, true].map(|is_rotten| {
            let side = || {
                found
                    .in_sync()
                    .filter(|one| self.file(volume, one).unwrap().is_rotten == is_rotten)
            };
            (
                BTreeSet::from_iter(side().map(VolumeReplica::origin)).len(),
                side().any(|one| one.is_disputed),
            )
        });
        let outvotes =
            |(votes, _), (others, is_disputed): (usize, bool)| votes > others && !is_disputed;
        let (mut repaired_bytes, mut conflict_bytes) = (0, 0);
        if intact.0 > 0 && rotten.0 > 0 {
            let winner = match self.state.has_level_4() {
                true => (outvotes(intact, rotten) || outvotes(rotten, intact))
                    .then_some(rotten.0 > intact.0),
                false => Some(own.is_rotten),
            };
            match winner {
                Some(is_rotten) => {
                    self.require(
                        !is_rotten,
                        Violation::IntactBlockDestroyed,
                        &("scrub", volume),
                    );
                    self.change_members(volume, |file| file.is_rotten = is_rotten);
                    repaired_bytes = BLOCK_BYTES;
                }
                None => conflict_bytes = BLOCK_BYTES,
            }
        }
        let report = WriterReport::Scrubbed {
            count: found.scrub.count,
            repaired_bytes,
            conflict_bytes,
            digests: None,
        };
        self.report(volume, found.writer.term, report);
    }
}
