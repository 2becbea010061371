//! Destinations of a guest's output.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Accepts the guest's output. Called on vCPU threads.
pub trait Sink: Send {
    /// Accepts all of `bytes`. Bytes that cannot be delivered are dropped, and counted if the sink
    /// has a counter.
    fn write(&mut self, bytes: &[u8]);

    /// Delivers what the sink has buffered. Called when the guest pauses.
    fn flush(&mut self) {}
}

/// Drops everything.
#[derive(Clone, Copy, Debug, Default)]
pub struct NullSink;

impl Default for Box<dyn Sink> {
    fn default() -> Self {
        Box::new(NullSink)
    }
}

impl Sink for NullSink {
    fn write(&mut self, _bytes: &[u8]) {}
}

/// Writes synchronously to stdout or a file: the guest waits for each write.
#[derive(Debug)]
pub struct WriteSink<W> {
    out: W,
    lost: Arc<AtomicU64>,
}

impl<W: Write + Send> WriteSink<W> {
    /// Writes to `out`.
    pub fn new(out: W) -> Self {
        Self {
            out,
            lost: Arc::default(),
        }
    }

    /// The counter of bytes that could not be written, readable from any thread.
    pub fn lost(&self) -> Arc<AtomicU64> {
        self.lost.clone()
    }
}

impl<W: Write + Send> Sink for WriteSink<W> {
    fn write(&mut self, bytes: &[u8]) {
        if let Err(error) = self.out.write_all(bytes).and_then(|()| self.out.flush()) {
            let before = self.lost.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            if before == 0 {
                tracing::warn!(%error, "cannot write serial output; output is being dropped");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    #[test]
    fn what_cannot_be_written_is_counted() {
        let mut sink = WriteSink::new(io::Cursor::new([0_u8; 0]));
        let lost = sink.lost();
        sink.write(b"abc");
        sink.write(b"d");
        assert_eq!(lost.load(Ordering::Relaxed), 4);
        NullSink.write(b"abc");
    }
}
