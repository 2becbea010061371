//! Decides when the primary needs no server, because its VM is the writer (REP-27).

use std::time::{Duration, Instant};

use godwit_proto::cluster::{ReplicaId, Replication};

/// How long a server stays after it became unnecessary, so that it can finish with the previous writer.
const LINGER: Duration = Duration::from_secs(3);

/// What is known about the VM process that writes to a volume on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LocalWriter {
    /// This daemon has yet to call it.
    #[default]
    Unknown,
    Absent,
    /// It has responded in this term, without interruption since this time.
    Responding(u64, Instant),
}

impl LocalWriter {
    /// Takes the result of a pass: the term of the writer, if it has responded.
    pub(super) fn update(&mut self, term: Option<u64>, now: Instant) {
        *self = match (*self, term) {
            (Self::Responding(known, _), Some(term)) if known == term => return,
            (_, Some(term)) => Self::Responding(term, now),
            (_, None) => Self::Absent,
        };
    }

    /// From when a running server of replica `id` may be stopped. `None` if the replica needs one.
    ///
    /// The process must respond: after a restart of the host, a new server is what tells the log to compare the replicas (REP-09).
    pub(super) fn stops_server_at(self, view: &Replication, id: ReplicaId) -> Option<Instant> {
        match self {
            Self::Responding(term, since)
                if term == view.writer.term && is_used_by_vm(view, id) =>
            {
                Some(since + LINGER)
            }
            _ => None,
        }
    }
}

/// Whether the log says that a VM has opened replica `id`, and that no other writer will connect to it.
pub(super) fn is_used_by_vm(view: &Replication, id: ReplicaId) -> bool {
    view.writer.epoch.is_some()
        && view.successor.is_none()
        && view.is_primary_confirmed()
        && view
            .primary()
            .is_some_and(|primary| primary.id == id && primary.server.is_some())
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::ReplicaServer;
    use godwit_proto::id::{Epoch, NodeId, PoolId, Timestamp};

    use super::*;

    #[test]
    fn the_primary_has_no_server_only_while_its_vm_responds_and_stays() {
        let (node, pool) = (NodeId::from_bytes([1; 16]), PoolId::from_bytes([2; 16]));
        let mut view = Replication::new(node, pool, 2, Timestamp::from_millis(0));
        let (id, term, now) = (view.writer.replica, view.writer.term, Instant::now());
        view.writer.epoch = Some(Epoch::new(1));
        view.replicas[0].term = term;
        view.replicas[0].server = Some(ReplicaServer {
            address: "127.0.0.1:1".into(),
            certificate: [0; 32],
        });
        let mut writer = LocalWriter::default();
        assert_eq!(writer.stops_server_at(&view, id), None);
        writer.update(Some(term), now);
        writer.update(Some(term), now + LINGER);
        assert_eq!(writer.stops_server_at(&view, id), Some(now + LINGER));
        assert_eq!(writer.stops_server_at(&view, id + 1), None);

        let changes: [fn(&mut Replication); 4] = [
            |view| view.successor = Some(view.writer),
            |view| view.writer.epoch = None,
            |view| view.writer.term += 1,
            |view| view.replicas[0].server = None,
        ];
        for change in changes {
            let mut changed = view.clone();
            change(&mut changed);
            assert_eq!(writer.stops_server_at(&changed, id), None);
        }
        writer.update(None, now);
        assert_eq!(writer.stops_server_at(&view, id), None);
    }
}
