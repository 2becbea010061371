//! The target's end of a connection.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::records::{Record, Records};
use super::socket::Socket;
use crate::transport::TransportError;

/// The size of a receive buffer. It fits an L2 cache beside the previous one, which an incomplete batch may still hold.
const BUFFER_BYTES: usize = 256 << 10;
/// A buffer with less free space than this is replaced.
const MIN_READ_BYTES: usize = 32 << 10;

pub(in crate::transport) struct Reader {
    pub(super) socket: Arc<Socket>,
    records: Records,
    ciphertext: BytesMut,
    /// The unread part of the last record.
    plaintext: Bytes,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    Ended,
    Failed,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.socket.fmt(f)
    }
}

impl Reader {
    pub(super) fn new(socket: Arc<Socket>, records: Records) -> Self {
        Self {
            socket,
            records,
            ciphertext: BytesMut::new(),
            plaintext: Bytes::new(),
            state: State::Open,
        }
    }

    /// Fills `chunks` with the data that has arrived, up to `limit` bytes each. Returns how many, or 0 at the end of the
    /// stream. Dropping the future loses nothing.
    pub(in crate::transport) async fn read(
        &mut self,
        chunks: &mut [Bytes],
        limit: usize,
    ) -> Result<usize, TransportError> {
        assert!(!chunks.is_empty() && limit > 0, "a read takes some bytes");
        loop {
            self.socket.cable_intact().await;
            self.socket.check_link()?;
            match self.decrypt(chunks, limit) {
                Ok(0) if self.state == State::Open => {}
                Ok(count) => return Ok(count),
                Err(error) => {
                    self.state = State::Failed;
                    return Err(self.socket.fail(error).await);
                }
            }
            if self.ciphertext.capacity() - self.ciphertext.len() < MIN_READ_BYTES {
                let mut fresh = BytesMut::with_capacity(BUFFER_BYTES);
                fresh.extend_from_slice(&self.ciphertext);
                self.ciphertext = fresh;
            }
            self.socket.read(&mut self.ciphertext).await?;
        }
    }

    fn decrypt(&mut self, chunks: &mut [Bytes], limit: usize) -> io::Result<usize> {
        if self.state == State::Failed {
            return Err(io::Error::other("an earlier TLS record was invalid"));
        }
        let mut count = 0;
        while count < chunks.len() && self.state == State::Open {
            if !self.plaintext.is_empty() {
                chunks[count] = self.plaintext.split_to(limit.min(self.plaintext.len()));
                count += 1;
                continue;
            }
            match self.records.next(&mut self.ciphertext)? {
                Some(Record::Data(data)) => self.plaintext = data,
                Some(Record::End) => self.state = State::Ended,
                None => break,
            }
        }
        Ok(count)
    }
}
