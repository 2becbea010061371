//! A local pool: files with names, whose content and length are durable only once they are synced.

use std::collections::BTreeMap;

use godwit_control_plane::volumes::{FileFacts, FileOp, Listing};
use godwit_proto::id::NodeId;

/// The content and the length of a file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contents {
    /// The number of the VM's last write in it; 0 for a blank file or a partial copy.
    pub(super) write: u64,
    pub(super) size_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct File {
    pub(super) cached: Contents,
    pub(super) durable: Contents,
}

impl File {
    pub(super) fn sync(&mut self) {
        self.durable = self.cached;
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Pool {
    pub(super) names: BTreeMap<String, usize>,
    /// By inode. A file without a name stays usable for a process that has it open.
    pub(super) files: Vec<File>,
}

impl Pool {
    pub(super) fn list(&self, me: NodeId) -> Listing {
        let files = self.names.iter().map(|(name, inode)| {
            let facts = FileFacts {
                size_bytes: self.files[*inode].cached.size_bytes,
                inode: *inode as u64,
            };
            (name.clone(), facts)
        });
        Listing::new(me, files)
    }

    /// Carries out an operation. The rules never ask for one that the directory does not allow.
    pub(super) fn carry_out(&mut self, op: &FileOp) {
        match op {
            FileOp::Create { name, size_bytes } => {
                let inode = *self.names.entry(name.clone()).or_insert(self.files.len());
                if inode == self.files.len() {
                    self.files.push(File::default());
                }
                self.files[inode].cached.size_bytes = *size_bytes;
                self.files[inode].sync();
            }
            FileOp::Truncate { name, size_bytes } => {
                self.files[self.names[name]].cached.size_bytes = *size_bytes;
            }
            FileOp::Link { name, to } => {
                let taken = self.names.insert(to.clone(), self.names[name]);
                assert_eq!(taken, None, "{op:?}");
            }
            FileOp::Rename { name, to } => {
                let inode = self.names.remove(name).unwrap();
                assert_eq!(self.names.insert(to.clone(), inode), None, "{op:?}");
            }
            FileOp::Remove { name, .. } => {
                self.names.remove(name).unwrap();
            }
        }
    }
}
