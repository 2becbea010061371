//! Where the work on pages runs.
//!
//! Pieces of work on pages in memory are short, and run on the loop of their connection. Work that waits for a disk must not
//! keep that thread from its packets, or the peer takes it for dead: `block_in_place` lets another thread take over. That
//! wakes a thread for each piece, which takes as much of the processor as encrypting the pages.

use tokio::task::block_in_place;

/// Does a piece of `work`, beside the runtime's other tasks if it `may_wait` for a disk.
pub(super) fn run_beside<T>(may_wait: bool, work: impl FnOnce() -> T) -> T {
    match may_wait {
        true => block_in_place(work),
        false => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{channel, sync_channel};
    use std::time::Duration;

    use super::*;

    #[test]
    fn work_that_may_wait_keeps_no_other_task_of_its_thread_waiting() {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).build().unwrap();
        let (told, tells) = channel();
        runtime.spawn(async move {
            let (other, others) = sync_channel(1);
            tokio::spawn(async move { other.send(()) });
            let wait = || others.recv_timeout(Duration::from_secs(20)).is_ok();
            told.send(run_beside(true, wait)).unwrap();
        });
        assert!(tells.recv_timeout(Duration::from_secs(30)).unwrap());
    }
}
