//! What this node has sent about itself. A file keeps it, because the fix for a lost quorum is often a restart.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use godwit_control_plane::problems::{Batch, Problem};
use godwit_proto::api::ProblemKind;
use godwit_proto::cluster::{Alert, ObjectRef};
use godwit_proto::id::{NodeId, ReceiverId};
use godwit_system::atomic_file;

use crate::threads::locked;

const FILE: &str = "sent.json";

pub(crate) struct OwnAlerts {
    dir: PathBuf,
    node: NodeId,
    name: String,
    /// By the receiver's ID.
    sent: Mutex<BTreeSet<(String, ProblemKind)>>,
}

impl OwnAlerts {
    pub(super) fn load(dir: PathBuf, node: NodeId, name: &str) -> Self {
        // Without the file, an alert is sent again at worst.
        let sent = serde_json::from_slice(&fs::read(dir.join(FILE)).unwrap_or_default());
        Self {
            dir,
            node,
            name: name.into(),
            sent: Mutex::new(sent.unwrap_or_default()),
        }
    }

    pub(crate) fn has_no_quorum(&self, receiver: ReceiverId) -> bool {
        locked(&self.sent).contains(&(receiver.to_string(), ProblemKind::NoQuorum))
    }

    pub(super) fn of(&self, receiver: ReceiverId) -> Vec<Alert> {
        let (sent, receiver) = (locked(&self.sent), receiver.to_string());
        let own = sent.iter().filter(|(id, _)| *id == receiver);
        own.map(|(_, kind)| Problem::new(*kind, ObjectRef::Node(self.node), &self.name).to_alert())
            .collect()
    }

    /// After an error, the delivery is remembered until the daemon exits.
    pub(super) fn record(&self, receiver: ReceiverId, batch: &Batch) -> io::Result<()> {
        let entry = |problem: &Problem| (receiver.to_string(), problem.key.kind);
        let mut sent = locked(&self.sent);
        sent.extend(batch.raised.iter().map(entry));
        for problem in &batch.resolved {
            sent.remove(&entry(problem));
        }
        fs::create_dir_all(&self.dir)?;
        atomic_file::replace_in(
            &File::open(&self.dir)?,
            FILE.as_ref(),
            &serde_json::to_vec(&*sent)?,
        )
    }
}
