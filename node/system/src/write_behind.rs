//! Output that a hanging disk cannot block (HLT-15), such as a log in a node's data directory.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The name of the thread that makes the calls.
pub const THREAD: &str = "write-behind";

/// How long a caller waits. While the disk works, a process that is killed therefore loses no line.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long single bytes are collected. A serial port writes those, and a wakeup for each would slow the guest down.
const LINGER_TIME: Duration = Duration::from_millis(10);
/// Further output is dropped.
const MAX_QUEUED_BYTES: usize = 4 << 20;

/// Writes on a separate thread, and waits for that only briefly.
#[derive(Debug)]
pub struct WriteBehind(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    has_work: Condvar,
    has_written: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    bytes: Vec<u8>,
    /// Whether a caller waits for `bytes`.
    is_due: bool,
    /// When the call in progress began.
    writing_since: Option<Instant>,
    /// The error that no caller has seen.
    error: Option<io::Error>,
    is_closed: bool,
}

impl WriteBehind {
    /// # Errors
    /// The thread cannot be created.
    pub fn new(out: impl Write + Send + 'static) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let (own, mut out) = (shared.clone(), Box::new(out) as Box<dyn Write + Send>);
        let builder = thread::Builder::new().name(THREAD.into());
        builder.spawn(move || own.run(&mut out))?;
        Ok(Self(shared))
    }

    /// Queues `bytes`, and waits for them unless they are a single byte within a line.
    ///
    /// # Errors
    /// The queue is full, or this or an earlier write has failed.
    pub fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut queue = self.0.queue();
        if queue.bytes.len() >= MAX_QUEUED_BYTES {
            let text = "the disk does not respond";
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        queue.bytes.extend_from_slice(bytes);
        if bytes.len() > 1 || bytes == b"\n" {
            queue = self.0.drain(queue, WRITE_TIMEOUT);
        } else if queue.bytes.len() == 1 {
            self.0.has_work.notify_one();
        }
        queue.error.take().map_or(Ok(()), Err)
    }

    /// Waits for the single bytes too.
    pub fn flush(&self) {
        drop(self.0.drain(self.0.queue(), WRITE_TIMEOUT));
    }

    /// Writes the whole content of a file.
    ///
    /// # Errors
    /// The write has failed. One that hangs continues in the background.
    pub fn write_once(out: impl Write + Send + 'static, bytes: &[u8]) -> io::Result<()> {
        let writer = Self::new(out)?;
        let mut queue = writer.0.queue();
        queue.bytes.extend_from_slice(bytes);
        let error = writer.0.drain(queue, CLOSE_TIMEOUT).error.take();
        error.map_or(Ok(()), Err)
    }
}

impl Drop for WriteBehind {
    fn drop(&mut self) {
        let mut queue = self.0.queue();
        queue.is_closed = true;
        drop(self.0.drain(queue, CLOSE_TIMEOUT));
    }
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until all is written. The timeout counts from the start of the call in progress, so a hang costs it only once.
    fn drain<'a>(
        &self,
        mut queue: MutexGuard<'a, Queue>,
        timeout: Duration,
    ) -> MutexGuard<'a, Queue> {
        queue.is_due = !queue.bytes.is_empty();
        self.has_work.notify_one();
        let spent = queue
            .writing_since
            .map_or(Duration::ZERO, |at| at.elapsed());
        let is_busy = |queue: &mut Queue| !queue.bytes.is_empty() || queue.writing_since.is_some();
        self.has_written
            .wait_timeout_while(queue, timeout.saturating_sub(spent), is_busy)
            .unwrap_or_else(PoisonError::into_inner)
            .0
    }

    fn run(&self, out: &mut dyn Write) {
        let mut queue = self.queue();
        loop {
            queue = self
                .has_work
                .wait_while(queue, |queue| queue.bytes.is_empty() && !queue.is_closed)
                .unwrap_or_else(PoisonError::into_inner);
            if queue.bytes.is_empty() {
                return;
            }
            (queue, _) = self
                .has_work
                .wait_timeout_while(queue, LINGER_TIME, |queue| !queue.is_due)
                .unwrap_or_else(PoisonError::into_inner);
            let bytes = std::mem::take(&mut queue.bytes);
            (queue.is_due, queue.writing_since) = (false, Some(Instant::now()));
            drop(queue);
            let result = out.write_all(&bytes);
            queue = self.queue();
            queue.writing_since = None;
            queue.error = result.err().or(queue.error.take());
            self.has_written.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn output_that_is_not_taken_blocks_nobody_and_arrives_later_up_to_a_limit() {
        let (mut reader, pipe) = io::pipe().unwrap();
        let writer = WriteBehind::new(pipe).unwrap();
        let line = |number: usize| format!("{number:1023}\n");
        let is_queued = |number: &usize| writer.append(line(*number).as_bytes()).is_ok();
        let count = (0..20_000).take_while(is_queued).count();
        assert!((4096..5000).contains(&count), "{count}");
        // Backdates the hanging call, so that the timeout for closing has already expired.
        if let Some(since) = &mut writer.0.queue().writing_since {
            *since = since.checked_sub(CLOSE_TIMEOUT).unwrap();
        }
        drop(writer);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert!(text == (0..count).map(line).collect::<String>());
    }

    #[test]
    fn an_incomplete_line_arrives_by_itself_and_an_error_is_reported() {
        let (mut reader, pipe) = io::pipe().unwrap();
        let writer = WriteBehind::new(pipe).unwrap();
        for byte in b"login: " {
            writer.append(&[*byte]).unwrap();
        }
        let mut prompt = [0; 7];
        reader.read_exact(&mut prompt).unwrap();
        assert_eq!(&prompt, b"login: ");
        let full = std::fs::File::options().write(true).open("/dev/full");
        let error = WriteBehind::write_once(full.unwrap(), b"{}").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}
