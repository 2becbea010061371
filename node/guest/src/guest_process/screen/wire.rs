//! A viewer's stream: raw bytes, or those of a session that can continue in another process.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;

use godwit_proto::process::ConsoleEvent;

pub(super) struct Wire<'a> {
    reader: BufReader<&'a UnixStream>,
    is_session: bool,
    read_bytes: u64,
    written_bytes: u64,
}

impl<'a> Wire<'a> {
    pub(super) fn new(stream: &'a UnixStream, is_session: bool) -> io::Result<Self> {
        let wire = Self {
            reader: BufReader::new(stream),
            is_session,
            read_bytes: 0,
            written_bytes: 0,
        };
        wire.send(ConsoleEvent::Started)?;
        Ok(wire)
    }

    pub(super) fn stream(&self) -> &'a UnixStream {
        self.reader.get_ref()
    }

    pub(super) fn has_input(&self) -> bool {
        !self.reader.buffer().is_empty()
    }

    /// Waits for input or for its end.
    pub(super) fn is_closed(&mut self) -> io::Result<bool> {
        Ok(self.reader.fill_buf()?.is_empty())
    }

    pub(super) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if !self.is_session {
            return self.stream().write_all(bytes);
        }
        for part in bytes.chunks(ConsoleEvent::MAX_BYTES) {
            self.send(ConsoleEvent::Output(self.written_bytes, part))?;
            self.written_bytes += part.len() as u64;
        }
        Ok(())
    }

    /// Ends the session here. The next process gets `state`, and the input that has not been read.
    pub(super) fn hand_over(&self, state: &[u8]) -> io::Result<()> {
        self.send(ConsoleEvent::Accepted(self.read_bytes))?;
        self.send(ConsoleEvent::HandedOver(state))
    }

    fn send(&self, event: ConsoleEvent<'_>) -> io::Result<()> {
        match self.is_session {
            true => self.stream().write_all(&event.encode()),
            false => Ok(()),
        }
    }
}

impl Read for Wire<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.read_bytes += count as u64;
        if !self.has_input() {
            self.send(ConsoleEvent::Accepted(self.read_bytes))?;
        }
        Ok(count)
    }
}
