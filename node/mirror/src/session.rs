//! The server's end of a connection. All disk I/O runs on a separate thread, so that a busy replica does not look dead (REP-05).
//!
//! ```text
//! network thread:  read --> queue --.     heartbeats --.--> write
//! disk thread:                      '--> apply --------'
//! ```

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use quinn::{RecvStream, SendStream};
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc::{Sender, WeakSender, channel};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::files::{Files, LockedFiles};
use crate::idle::SessionChecks;
use crate::locked;
use crate::rules::{
    Amount, Change, HEARTBEAT_INTERVAL, Medium, RECEIPT, Replica, Request, Response,
};
use crate::wire::Frame;
use crate::writeback::Writeback;

/// How long a writer that has grown waits for this node's daemon to extend the file, and how often the length is checked.
const EXTENSION_TIMEOUT: Duration = Duration::from_secs(10);
const EXTENSION_POLL: Duration = Duration::from_millis(5);
/// The size of the queue before the disk thread, and what a request counts there without its data.
const QUEUE_BYTES: usize = 8 << 20;
const REQUEST_BYTES: usize = 1 << 10;
const QUEUED_RESPONSES: usize = 16;
/// How far a writer that does not wait for receipts, such as one of format version 3, may exceed the disk's window.
const OVERRUN: Amount = Amount::new(32 << 20, 4096);

/// Serves a writer. If this is canceled, the disk thread keeps the lock until it has finished the queued requests.
pub(crate) async fn session(
    files: &Arc<Files>,
    first: &Frame,
    sending: &mut SendStream,
    receiving: &mut RecvStream,
    buffer: BytesMut,
) -> io::Result<()> {
    let files = loop {
        match files.try_lock()? {
            Some(files) => break files,
            None => sleep(Duration::from_millis(1)).await,
        }
    };
    let (term, is_legacy) = (first.term()?, first.is_legacy());
    let ((requests, queued), (responses, mut outbox)) =
        (mpsc::channel(), channel(QUEUED_RESPONSES));
    let (writeback, heartbeats) = (Arc::<Writeback>::default(), responses.downgrade());
    let queue = Queue {
        requests,
        space: Arc::new(Semaphore::new(QUEUE_BYTES)),
        arrival: Notify::new(),
    };
    let disk = DiskThread {
        files: files.clone(),
        responses,
        writeback: writeback.clone(),
        repaired: Arc::default(),
        receipts: VecDeque::new(),
    };
    let disk = spawn_blocking(move || disk.run(term, is_legacy, &queued));
    let respond = async {
        while let Some(response) = outbox.recv().await {
            sending
                .write_chunk(Frame::from(response).to_bytes())
                .await?;
        }
        disk.await?
    };
    tokio::select! {
        biased;
        result = respond => result,
        result = queue.send_heartbeats(&heartbeats, &writeback), if !is_legacy => result,
        result = queue.fill(&files, receiving, buffer) => result,
    }
}

/// The requests for the disk thread. Each holds a part of `space` from its first byte until it is finished.
struct Queue {
    requests: mpsc::Sender<(Request, OwnedSemaphorePermit)>,
    space: Arc<Semaphore>,
    arrival: Notify,
}

impl Queue {
    async fn fill(
        &self,
        files: &LockedFiles,
        stream: &mut RecvStream,
        mut buffer: BytesMut,
    ) -> io::Result<()> {
        loop {
            if buffer.is_empty() {
                buffer.reserve(8 << 10);
                stream.read_buf(&mut buffer).await?;
            }
            let arriving = self.reserve(0).await?;
            let frame = Frame::read(stream, &mut buffer).await?;
            drop(arriving);
            let mut bytes = frame.payload.len();
            let request = frame.try_into()?;
            match &request {
                // It may have been compressed.
                Request::Repair(Change::Write(_, data)) => bytes = data.len(),
                // Without heartbeats: the guest must not wait long for a node whose daemon is down.
                Request::Size(size) if *size > files.size() => {
                    let deadline = Instant::now() + EXTENSION_TIMEOUT;
                    while files.length()? < *size && Instant::now() < deadline {
                        sleep(EXTENSION_POLL).await;
                    }
                }
                _ => {}
            }
            let space = self.reserve(bytes).await?;
            // If the disk thread has ended, its result ends the session.
            let _ = self.requests.send((request, space));
        }
    }

    async fn reserve(&self, bytes: usize) -> io::Result<OwnedSemaphorePermit> {
        self.arrival.notify_one();
        let space = self
            .space
            .clone()
            .acquire_many_owned((REQUEST_BYTES + bytes) as u32);
        space.await.map_err(io::Error::other)
    }

    /// Never returns. An idle connection has no heartbeats.
    async fn send_heartbeats(
        &self,
        responses: &WeakSender<Response>,
        writeback: &Writeback,
    ) -> io::Result<()> {
        loop {
            if self.space.available_permits() == QUEUE_BYTES {
                self.arrival.notified().await;
            }
            sleep(HEARTBEAT_INTERVAL).await;
            if let Some(responses) = responses.upgrade() {
                // The responses in a full queue serve as well.
                let _ = responses.try_send(Response::Working(writeback.busy()));
            }
        }
    }
}

struct DiskThread {
    files: LockedFiles,
    responses: Sender<Response>,
    writeback: Arc<Writeback>,
    /// Covers the repairs since the last background sync.
    repaired: Arc<Mutex<Option<Range<u64>>>>,
    /// Receipts that are withheld while the writes before them are ahead of the disk (REP-20).
    receipts: VecDeque<(Amount, OwnedSemaphorePermit)>,
}

impl DiskThread {
    fn run(
        mut self,
        term: u64,
        is_legacy: bool,
        requests: &mpsc::Receiver<(Request, OwnedSemaphorePermit)>,
    ) -> io::Result<()> {
        let mut replica = Replica::open(self.files.clone(), term)?;
        if is_legacy {
            // That writer changes the content without counting.
            replica.handle(&Request::Generation(Default::default()))?;
        }
        let mut opened = replica.opened();
        if let Response::Opened { generation, .. } = &mut opened {
            generation.take_if(|_| is_legacy);
        }
        self.respond(opened);
        let mut checks = SessionChecks::new(&self.files);
        loop {
            let pause = checks.check_if_due()?;
            let received = requests.recv_timeout(self.send_receipts().unwrap_or(pause));
            if received.is_ok() {
                checks.note_request()?;
            }
            match received {
                Ok((Request::Ping(RECEIPT), space)) => {
                    self.receipts.push_back((self.writeback.written(), space));
                }
                Ok((Request::Seal, _)) => return self.apply(&mut replica, &Request::Seal),
                Ok((request, _space)) => self.apply(&mut replica, &request)?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return replica.disconnect(),
            }
        }
    }

    fn apply(&self, replica: &mut Replica<LockedFiles>, request: &Request) -> io::Result<()> {
        // Every request that syncs the data must settle first: a background sync may have taken the kernel's error.
        match request {
            Request::Flush(_) => {
                self.writeback.begin_flush();
                self.writeback.settle()?;
            }
            Request::Seal | Request::Size(_) => self.writeback.settle()?,
            // The response would confirm a handover to this replica.
            Request::Ping(_) if self.writeback.has_error() => self.writeback.settle()?,
            _ => {}
        }
        self.files.note_undo(replica, request);
        if let Some(response) = replica.handle(request)? {
            self.respond(self.files.qualify(response));
        }
        match request {
            Request::Flush(_) => self.writeback.end_flush(),
            Request::Change(change @ Change::Write(..)) => self.note_write(&change.range()),
            Request::Repair(change @ Change::Write(..)) => {
                self.note_repair(&change.range());
                self.note_write(&change.range())
            }
            _ => Ok(()),
        }
    }

    fn note_repair(&self, new: &Range<u64>) {
        let mut repaired = locked(&self.repaired);
        let all = repaired.get_or_insert(new.clone());
        *all = all.start.min(new.start)..all.end.max(new.end);
    }

    fn note_write(&self, range: &Range<u64>) -> io::Result<()> {
        if self.writeback.needs_thread() {
            let (files, repaired) = (self.files.clone(), self.repaired.clone());
            self.writeback.start(move || {
                let repaired = locked(&repaired).take();
                files
                    .sync()
                    .map(|()| repaired.map_or((), |range| files.evict(&range)))
            })?;
        }
        self.writeback.note_write(range);
        let required = self.writeback.written().minus(OVERRUN);
        while let Some(delay) = self.writeback.delay_at(required) {
            std::thread::sleep(delay);
        }
        Ok(())
    }

    /// Returns when to check again, if a receipt is still withheld.
    fn send_receipts(&mut self) -> Option<Duration> {
        loop {
            if let Some(delay) = self.writeback.delay_at(self.receipts.front()?.0) {
                return Some(delay);
            }
            self.receipts.pop_front();
            self.respond(Response::Pong(RECEIPT));
        }
    }

    fn respond(&self, response: Response) {
        // After the connection has ended, the queue may still have a seal.
        let _ = self.responses.blocking_send(response);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_confirms_nothing_after_a_failed_background_sync() {
        for request in [
            Request::Flush(1),
            Request::Ping(1),
            Request::Size(512),
            Request::Seal,
        ] {
            let files = Files::new(crate::tests::files(2).0)
                .try_lock()
                .unwrap()
                .unwrap();
            let mut replica = Replica::open(files.clone(), 1).unwrap();
            let (responses, outbox) = channel(1);
            let disk = DiskThread {
                files,
                responses,
                writeback: Arc::default(),
                repaired: Arc::default(),
                receipts: VecDeque::new(),
            };
            disk.writeback
                .start(|| Err(io::Error::other("lost")))
                .unwrap();
            disk.writeback.note_write(&(0..1 << 30));
            godwit_testkit::until("the sync fails", || disk.writeback.has_error());
            assert_eq!(
                disk.apply(&mut replica, &request).unwrap_err().to_string(),
                "lost"
            );
            assert!(outbox.is_empty());
        }
    }
}
