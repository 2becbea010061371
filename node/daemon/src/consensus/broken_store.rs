//! Handles a store that cannot be written any more, mostly because the disk is full.
//!
//! The replica has stopped for good, so it does not vote and applies nothing. Guests do not need the
//! store: the agent keeps renewing their leases with the other nodes, as long as those have a majority.
//! Once the store can be written again, the daemon ends, and its supervisor restarts it.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_raft::Replica;

/// How often to test whether the store can be written again.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Enough space for a snapshot of a small cluster and for another file of the log.
const ROOM_BYTES: usize = 4 << 20;
const PROBE: &str = "room";

/// Waits until the replica has failed and its `directory` can be written again. Returns the reason for
/// the daemon to end.
pub(crate) async fn until_writable(replica: Replica, directory: &Path) -> CodedError {
    let fault = fault_of(&replica).await;
    tracing::error!(
        %fault,
        "the cluster state store failed; this node will not vote until the store is writable again; its VMs keep \
         running"
    );
    let mut last = String::new();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let directory = directory.to_owned();
        let probed = tokio::task::spawn_blocking(move || probe(&directory)).await;
        match probed.map_err(io::Error::other).flatten() {
            Ok(()) => return ended(&fault),
            Err(error) if error.to_string() != last => {
                last = error.to_string();
                tracing::warn!(%error, "the cluster state store is still not writable");
            }
            Err(_) => {}
        }
    }
}

async fn fault_of(replica: &Replica) -> CodedError {
    let mut role = replica.role();
    // A replica that was shut down has no fault: the daemon is ending anyway.
    let stopped = role.wait_for(|role| role.stopped.is_some()).await.is_ok();
    match replica.fault().filter(|_| stopped) {
        Some(fault) => fault,
        None => std::future::pending().await,
    }
}

/// Tests whether as much as a store needs can be written and synced to disk.
fn probe(directory: &Path) -> io::Result<()> {
    let path = directory.join(PROBE);
    let written = File::create(&path).and_then(|mut file| {
        file.write_all(&vec![1; ROOM_BYTES])?;
        file.sync_all()
    });
    let removed = std::fs::remove_file(&path);
    written.and(removed)
}

fn ended(fault: &CodedError) -> CodedError {
    let text = format!(
        "the daemon is exiting to reopen its store, which is writable again after a failure: {}",
        fault.message
    );
    CodedError::new(ErrorCode::Store, text).with_fix(
        "restart the daemon if no service manager does so; the VMs on this node keep running",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_can_be_written_is_left_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        probe(dir.path()).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        probe(&dir.path().join("missing")).unwrap_err();
    }
}
