//! The thread that writes the audit log, and the queue in front of it. The thread sleeps while there is nothing to do.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::api::AuditRecord;

use super::segments::Segments;
use super::{Series, TIMEOUT};
use crate::threads::locked;

/// The most records of each series that wait for the disk.
const MAX_QUEUED: usize = 4096;
/// How long a written record may wait to be synced.
const SYNC_DELAY: Duration = Duration::from_secs(1);
/// How long the thread lets records gather after it has written some. Requests meanwhile need not wake it.
const GATHER_TIME: Duration = Duration::from_millis(10);
/// The least time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Passes records to the thread, which ends when this is dropped.
pub(super) struct Queue {
    messages: Sender<Message>,
    counters: Arc<Counters>,
}

enum Message {
    Record(Box<AuditRecord>),
    /// Respond when the earlier records are written.
    Flush(Sender<()>),
    /// Respond when the earlier records are synced.
    Sync(Sender<()>),
}

impl Queue {
    /// `files` are by [`Series`].
    pub(super) fn start(files: [Segments; Series::COUNT]) -> io::Result<Self> {
        let (messages, received) = mpsc::channel();
        let counters = Arc::new(Counters::default());
        let shared = counters.clone();
        let write = move || run(&received, files.map(Appender::new), &shared);
        thread::Builder::new().name("audit".into()).spawn(write)?;
        Ok(Self { messages, counters })
    }

    /// Queues a record, or counts it as lost.
    pub(super) fn push(&self, record: AuditRecord) {
        let queued = &self.counters.queued[Series::of(&record) as usize];
        let has_room = queued.fetch_add(1, Ordering::Relaxed) < MAX_QUEUED;
        if !has_room || self.messages.send(Message::Record(record.into())).is_err() {
            queued.fetch_sub(1, Ordering::Relaxed);
            let cause = "requests arrive faster than the disk accepts their records";
            self.counters.fail(1, &cause);
        }
    }

    pub(super) fn lost(&self) -> u64 {
        self.counters.lost.load(Ordering::Relaxed)
    }

    /// Blocks until readers of the files see the queued records.
    pub(super) fn flush(&self) -> io::Result<()> {
        self.wait_for(Message::Flush)
    }

    /// Blocks until the queued records are on disk.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.wait_for(Message::Sync)
    }

    fn wait_for(&self, message: fn(Sender<()>) -> Message) -> io::Result<()> {
        let (done, response) = mpsc::channel();
        // Without the thread, `done` is dropped here, and the wait fails at once.
        let _ = self.messages.send(message(done));
        let waited = response.recv_timeout(TIMEOUT);
        waited.map_err(|_| io::Error::other("the disk does not respond"))
    }
}

#[derive(Default)]
struct Counters {
    /// By [`Series`].
    queued: [AtomicUsize; Series::COUNT],
    lost: AtomicU64,
    warned: Mutex<Option<Instant>>,
}

impl Counters {
    /// Counts lost records, and logs the cause unless a warning was logged recently.
    fn fail(&self, records: u64, cause: &dyn Display) {
        let lost = self.lost.fetch_add(records, Ordering::Relaxed) + records;
        let mut warned = locked(&self.warned);
        if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned = Some(Instant::now());
            drop(warned);
            tracing::warn!(%cause, lost, "cannot write the audit log; check the disk of the data directory and its free space");
        }
    }
}

fn run(
    messages: &Receiver<Message>,
    mut appenders: [Appender; Series::COUNT],
    counters: &Counters,
) {
    let sync = |appenders: &mut [Appender; Series::COUNT]| {
        for appender in appenders {
            if let Err(error) = appender.sync() {
                counters.fail(0, &error);
            }
        }
    };
    let mut sync_at: Option<Instant> = None;
    let mut has_written = false;
    loop {
        if sync_at.take_if(|at| *at <= Instant::now()).is_some() {
            sync(&mut appenders);
        }
        let message = match (messages.try_recv(), sync_at) {
            (Ok(message), _) => Ok(message),
            _ if has_written => {
                has_written = false;
                thread::sleep(GATHER_TIME);
                continue;
            }
            (_, Some(at)) => messages.recv_timeout(at.saturating_duration_since(Instant::now())),
            (_, None) => messages.recv().map_err(RecvTimeoutError::from),
        };
        match message {
            Ok(Message::Record(record)) => {
                let series = Series::of(&record) as usize;
                if let Err(error) = appenders[series].append(&record) {
                    counters.fail(1, &error);
                }
                counters.queued[series].fetch_sub(1, Ordering::Relaxed);
                has_written = true;
                sync_at = sync_at.or_else(|| Some(Instant::now() + SYNC_DELAY));
            }
            Ok(Message::Flush(done)) => {
                let _ = done.send(());
            }
            Ok(Message::Sync(done)) => {
                sync(&mut appenders);
                let _ = done.send(());
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return sync(&mut appenders),
        }
    }
}

/// Appends to the latest file of a series.
struct Appender {
    segments: Segments,
    file: Option<File>,
    /// What may be written before the latest file is looked up again.
    room_bytes: u64,
    is_synced: bool,
}

impl Appender {
    fn new(segments: Segments) -> Self {
        Self {
            segments,
            file: None,
            room_bytes: 0,
            is_synced: true,
        }
    }

    fn append(&mut self, record: &AuditRecord) -> io::Result<()> {
        let mut line = serde_json::to_vec(record)?;
        line.push(b'\n');
        let file = match self.file.as_mut() {
            Some(file) if self.room_bytes > 0 => file,
            _ => {
                self.sync()?;
                let (file, room_bytes) = self.segments.open_latest()?;
                self.room_bytes = room_bytes;
                self.file.insert(file)
            }
        };
        let written = file.write_all(&line);
        self.is_synced = false;
        self.room_bytes = match written {
            Ok(()) => self.room_bytes.saturating_sub(line.len() as u64),
            // Opening the file again ends a partial line.
            Err(_) => 0,
        };
        written
    }

    fn sync(&mut self) -> io::Result<()> {
        let was_synced = std::mem::replace(&mut self.is_synced, true);
        match &self.file {
            Some(file) if !was_synced => file.sync_data(),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::api::AuditOutcome;

    use super::*;
    use crate::audit::tests::record;

    #[test]
    fn a_stuck_writer_blocks_nobody_and_denied_requests_leave_room_for_changes() {
        let (messages, received) = mpsc::channel();
        let counters = Arc::default();
        let queue = Queue { messages, counters };
        for _ in 0..MAX_QUEUED + 5 {
            queue.push(record(1, AuditOutcome::Denied));
        }
        queue.push(record(2, AuditOutcome::Succeeded));
        assert_eq!(queue.lost(), 5);
        assert_eq!(received.try_iter().count(), MAX_QUEUED + 1);
    }
}
