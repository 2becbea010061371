//! openraft's test suite for log storage, run against this store.
//!
//! It mostly sleeps. Tests start in alphabetical order, so the name of this module lets it overlap with the others.

use godwit_proto::id::{ClusterId, NodeId};
use godwit_proto::raft::StoreIdentity;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::log::Log;
use crate::state_machine::ReplicatedState;
use crate::store::{Store, StoreConfig};
use crate::types::{Peer, TypeConfig};

impl From<u64> for Peer {
    fn from(number: u64) -> Self {
        let mut bytes = [0; 16];
        bytes[8..].copy_from_slice(&number.to_be_bytes());
        Self(NodeId::from_bytes(bytes))
    }
}

struct Builder;

impl StoreBuilder<TypeConfig, Log, ReplicatedState, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Log, ReplicatedState), StorageError<TypeConfig>> {
        let directory = TempDir::new().unwrap();
        let config = StoreConfig {
            directory: directory.path().to_owned(),
            identity: StoreIdentity {
                cluster: ClusterId::from_bytes([1; 16]),
                node: NodeId::from_bytes([2; 16]),
            },
            // Small enough that reads also go to the disk.
            window_bytes: 1000,
        };
        let store = Store::open(&config).unwrap();
        let machine = ReplicatedState::open(store.clone()).await.unwrap();
        Ok((directory, Log(store), machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_library_s_own_tests_of_a_store_pass() {
    Suite::test_all(Builder).await.unwrap();
}
