//! An outline of replication. The state decides on terms and the in-sync set, and nodes see that without delay. A write that
//! reaches a replica is durable, and a resync happens at its admission. `godwit-mirror` tests the real data path.

use std::collections::BTreeMap;

use godwit_control_plane::agent::Action;
use godwit_proto::cluster::{
    Command, ReplicaChange, ReplicaCommand, ReplicaServer, Replication, WriterReport,
};
use godwit_proto::id::{GuestId, VolumeId};

use super::history::Version;
use crate::Broken;
use crate::host::Key;
use crate::world::World;

#[derive(Default)]
pub(super) struct Replica {
    term: u64,
    pub(super) content: Version,
    /// The content at each barrier that it can still return to.
    pub(super) undo: BTreeMap<u64, Version>,
}

impl World {
    pub(super) fn replica(&mut self, guest: GuestId, host: usize) -> &mut Replica {
        self.standbys.replicas.entry((guest, host)).or_default()
    }

    pub(super) fn replication(&self, guest: GuestId) -> (VolumeId, &Replication) {
        let guest = self.truth.guest(guest).unwrap();
        let (volume, replication) = self.truth.replicated_volumes(guest).next().unwrap();
        (volume.id, replication)
    }

    pub(super) fn reaches(&self, host: usize, server: usize) -> bool {
        let found = &self.hosts[server];
        host == server
            || !self.is_cut(host, server) && found.daemon.is_some() && found.stopped_until.is_none()
    }

    /// Returns whether the replica on `server` has stored `version`.
    pub(super) fn write(&mut self, host: usize, key: Key, server: usize, version: Version) -> bool {
        let volume = self.vm(host, key).volume.as_ref();
        let writer = volume.and_then(|volume| volume.writers().find(|it| it.epoch == Some(key.1)));
        let Some(writer) = writer.filter(|_| self.reaches(host, server)) else {
            return false;
        };
        let fences = self.setup.broken != Broken::NoWriterFence;
        let replica = self.replica(key.0, server);
        if fences && writer.term < replica.term {
            self.count("fenced writes");
            return false;
        }
        (replica.term, replica.content) = (writer.term, version);
        true
    }

    /// Returns whether all replicas have stored `version`.
    pub(super) fn flush(&mut self, host: usize, key: Key, version: Version) -> bool {
        if self.vm(host, key).volume.is_none() {
            self.inform_writers(key.0);
        }
        let volume = &self.vm(host, key).volume;
        let replicas = volume.iter().flat_map(Replication::in_sync);
        let nodes = Vec::from_iter(replicas.map(|replica| replica.node));
        let mut is_flushed = !nodes.is_empty();
        for node in nodes {
            is_flushed &= self.write(host, key, self.host_of(node), version);
        }
        is_flushed
    }

    fn inform_writers(&mut self, guest: GuestId) {
        let replication = self.replication(guest).1.clone();
        for epoch in replication.writers().filter_map(|writer| writer.epoch) {
            for host in &mut self.hosts {
                if let Some(process) = host.processes.get_mut(&(guest, epoch)) {
                    process.vm.volume = Some(replication.clone());
                }
            }
        }
    }

    pub(super) fn follow_replicas(&mut self, command: &Command) {
        for guest in Vec::from_iter(self.truth.guests().map(|guest| guest.id)) {
            let (id, replication) = self.replication(guest);
            if let Command::Replica(ReplicaCommand { volume, change }) = command
                && *volume == id
                && let ReplicaChange::Report(term, WriterReport::Admit { replica, .. }) = change
                && let Some(admitted) = replication.replica(*replica)
            {
                // The admission may have completed an offline migration, so the source is found by its term.
                let to = self.host_of(admitted.node);
                let from = self.standbys.writers[&(guest, *term)];
                let content = self.replica(guest, from).content;
                *self.replica(guest, to) = Replica {
                    term: *term,
                    content,
                    undo: BTreeMap::new(),
                };
            }
            self.inform_writers(guest);
            self.check_cold_start(guest);
        }
    }

    /// Proposes what a node's replica servers and writers have to report.
    pub(crate) fn supervise_replicas(&mut self, host: usize) {
        let me = self.hosts[host].id;
        for guest in Vec::from_iter(self.truth.guests().map(|guest| guest.id)) {
            let (volume, found) = self.replication(guest);
            let removed = found.removed.iter().filter(|replica| replica.node == me);
            let mut changes =
                Vec::from_iter(removed.map(|replica| ReplicaChange::Erased(replica.id)));
            if let Some(own) = found.on(me) {
                if own.server.is_none() {
                    let server = ReplicaServer {
                        address: "127.0.0.1:1".into(),
                        certificate: [0; 32],
                    };
                    changes.push(ReplicaChange::Available(own.id, Some(server)));
                } else if found.unconfirmed.contains(&own.id) {
                    changes.push(ReplicaChange::Confirm(own.id, found.version));
                }
                if own.id == found.writer.replica {
                    changes.extend(self.writer_reports(host, guest));
                }
            }
            for change in changes {
                let command = Command::Replica(ReplicaCommand { volume, change });
                self.take_up(host, Action::Propose(command));
            }
        }
    }

    fn writer_reports(&mut self, host: usize, guest: GuestId) -> Vec<ReplicaChange> {
        let found = self.replication(guest).1.clone();
        let (term, version) = (found.writer.term, found.version);
        self.standbys.writers.insert((guest, term), host);
        let is_working = found.writer.epoch.is_none_or(|epoch| {
            self.process(host, (guest, epoch))
                .is_some_and(|it| it.stopped_until.is_none() && !it.vm.is_standby())
        });
        let mut reports = Vec::new();
        let peers = found.replicas.iter();
        for peer in peers.filter(|peer| is_working && peer.is_created) {
            let (replica, server) = (peer.id, self.host_of(peer.node));
            let report = match (self.reaches(host, server), peer.is_in_sync()) {
                (true, true) if peer.term < term => {
                    let stored = &mut self.replica(guest, server).term;
                    *stored = term.max(*stored);
                    WriterReport::Opened(replica)
                }
                (true, false) if !found.is_handover_open => WriterReport::Admit {
                    replica,
                    version,
                    bytes: 0,
                    damage: None,
                },
                (false, true) if self.random.one_in(8) => WriterReport::Drop {
                    replica,
                    version,
                    reason: "it does not respond".into(),
                },
                _ => continue,
            };
            reports.push(ReplicaChange::Report(term, report));
        }
        reports
    }
}
