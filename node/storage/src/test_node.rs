//! A node's storage in a temporary directory.

use std::fs;
use std::path::{Path, PathBuf};

use godwit_proto::cluster::{Meta, Pool, PoolKind};
use godwit_proto::id::{NodeId, PoolId};

use crate::{Layout, Storage};

/// A temporary directory, its path without symlinks, and the layout of the data directory `node` in it.
pub(crate) fn layout() -> (tempfile::TempDir, PathBuf, Layout) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().canonicalize().unwrap();
    let data_dir = path.join("node");
    fs::create_dir(&data_dir).unwrap();
    let [default_pool, images, identity] =
        [Pool::IN_DATA_DIR, "disk-images", "identity"].map(|name| data_dir.join(name));
    let layout = Layout {
        reserved: vec![default_pool.clone(), images.clone(), identity],
        data_dir,
        default_pool,
        images,
    };
    (dir, path, layout)
}

/// Opens the storage for a member of the cluster with this CA certificate.
pub(crate) fn open(layout: &Layout, ca_certificate: &[u8]) -> Storage {
    let node = NodeId::from_bytes([9; 16]);
    Storage::open(node, ca_certificate, layout.clone(), None).unwrap()
}

pub(crate) fn pool(directory: &Path, kind: PoolKind) -> Pool {
    Pool {
        id: PoolId::from_bytes([1; 16]),
        meta: Meta::default(),
        kind,
        path: directory.to_str().unwrap().into(),
        rbd: None,
        options: Default::default(),
    }
}
