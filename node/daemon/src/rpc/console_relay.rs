//! Joins the sessions of a VM's successive processes into one stream of raw bytes for an API client (API-47).
//!
//! Input is kept until a process has accepted it, and sent again to the next one. Output is told apart by its offset.

use std::collections::VecDeque;
use std::io;

use godwit_peers::peers::Duplex;
use godwit_proto::process::{ConsoleEvent, ConsoleKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, split};

use super::streams::Draining;

/// The most input that waits to be accepted.
const MAX_INPUT_BYTES: usize = 16 << 10;
/// The most output that waits for a slow client. It lets a source finish its handover, which may follow a whole picture.
const MAX_TEXT_BYTES: usize = 1 << 20;
const MAX_PICTURE_BYTES: usize = 16 << 20;

/// Why the connection to a process has ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The VM has left the process. The next one needs this state.
    HandedOver(Vec<u8>),
    /// The process or its daemon has exited, or is unreachable.
    Disconnected,
    /// The client has ended its input, and the process has accepted all of it.
    Finished,
}

pub(super) struct Relay {
    input: Vec<u8>,
    is_input_closed: bool,
    output: VecDeque<u8>,
    max_output_bytes: usize,
    /// How much of `input` this connection has carried; `None` before its first event.
    sent: Option<usize>,
    /// How much input the current process has accepted.
    accepted: u64,
    /// The offset of its next output; `None` before the first output of the first process.
    offset: Option<u64>,
    /// Whether a process that does not know the session may continue it. Otherwise that is another boot of the VM.
    may_start: bool,
}

impl Relay {
    pub(super) fn new(which: ConsoleKind) -> Self {
        Self {
            input: Vec::new(),
            is_input_closed: false,
            output: VecDeque::new(),
            max_output_bytes: match which {
                ConsoleKind::Screen => MAX_PICTURE_BYTES,
                _ => MAX_TEXT_BYTES,
            },
            sent: None,
            accepted: 0,
            offset: None,
            may_start: true,
        }
    }

    /// Copies between the client and one connection to a process.
    ///
    /// # Errors
    /// The client has failed, or the process cannot continue the session.
    pub(super) async fn carry(
        &mut self,
        client: &mut DuplexStream,
        process: Box<dyn Duplex>,
    ) -> io::Result<Interruption> {
        let (mut from_client, mut to_client) = split(client);
        let (mut from_process, mut to_process) = split(Draining(process));
        let (mut events, mut typed) = (Vec::with_capacity(4096), [0; 2048]);
        let mut is_shut_down = false;
        self.sent = None;
        loop {
            if self.is_input_closed && self.sent == Some(self.input.len()) && !is_shut_down {
                is_shut_down = true;
                to_process.shutdown().await?;
            }
            let unsent = &self.input[self.sent.unwrap_or(self.input.len())..];
            let wants_input = !self.is_input_closed && self.input.len() < MAX_INPUT_BYTES;
            tokio::select! {
                read = from_client.read(&mut typed), if wants_input => match read? {
                    0 => self.is_input_closed = true,
                    count => self.input.extend(&typed[..count]),
                },
                written = to_process.write(unsent), if !unsent.is_empty() => {
                    self.sent = Some(self.sent.unwrap_or(0) + written?);
                }
                written = to_client.write(self.output.as_slices().0), if !self.output.is_empty() => {
                    self.output.drain(..written?);
                }
                read = from_process.read_buf(&mut events), if self.output.len() < self.max_output_bytes => {
                    if read? == 0 {
                        return self.closed();
                    }
                    if let Some(state) = self.take_events(&mut events)? {
                        return Ok(Interruption::HandedOver(state));
                    }
                }
            }
        }
    }

    /// Writes the remaining output.
    pub(super) async fn finish(mut self, mut client: DuplexStream) {
        // The client may have left.
        let _ = client.write_all(self.output.make_contiguous()).await;
        let _ = client.shutdown().await;
        // A failed write of input would make the API drop the output that it has yet to pass on.
        let mut rest = client.take(MAX_TEXT_BYTES as u64);
        let _ = tokio::io::copy(&mut rest, &mut tokio::io::sink()).await;
    }

    fn closed(&self) -> io::Result<Interruption> {
        match self.sent {
            None => Err(io::Error::other(
                "the VM has exited, or has too many console clients",
            )),
            Some(_) if self.is_input_closed && self.input.is_empty() => Ok(Interruption::Finished),
            Some(_) => Ok(Interruption::Disconnected),
        }
    }

    /// Applies the complete events, and returns the state of a handover.
    fn take_events(&mut self, events: &mut Vec<u8>) -> io::Result<Option<Vec<u8>>> {
        let mut rest = &events[..];
        while let Some(event) = ConsoleEvent::decode(&mut rest).map_err(io::Error::other)? {
            match event {
                ConsoleEvent::Started if self.may_start => {
                    (self.accepted, self.offset) = (0, self.offset.and(Some(0)));
                    self.accept(0)?;
                }
                ConsoleEvent::Started => return Err(io::Error::other("the VM has restarted")),
                ConsoleEvent::Accepted(total) => self.accept(total)?,
                ConsoleEvent::Output(offset, bytes) => self.queue(offset, bytes),
                ConsoleEvent::HandedOver(state) => {
                    self.may_start = true;
                    return Ok(Some(state.to_vec()));
                }
            }
        }
        let used = events.len() - rest.len();
        events.drain(..used);
        Ok(None)
    }

    fn accept(&mut self, total: u64) -> io::Result<()> {
        let count = total.checked_sub(self.accepted).map(|count| count as usize);
        let count = count.filter(|count| *count <= self.sent.unwrap_or(self.input.len()));
        let count = count
            .ok_or_else(|| io::Error::other("the VM process accepted input that was not sent"))?;
        self.input.drain(..count);
        self.sent = Some(self.sent.map_or(0, |sent| sent - count));
        (self.accepted, self.may_start) = (total, false);
        Ok(())
    }

    fn queue(&mut self, offset: u64, bytes: &[u8]) {
        let expected = self.offset.unwrap_or(offset);
        if offset > expected {
            let notice = format!(
                "\r\n[godwit: {} bytes of output were skipped]\r\n",
                offset - expected
            );
            self.output.extend(notice.as_bytes());
        }
        let known = expected.saturating_sub(offset) as usize;
        self.output.extend(bytes.get(known..).unwrap_or_default());
        self.offset = Some(expected.max(offset.saturating_add(bytes.len() as u64)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ConsoleEvent::{Accepted, HandedOver, Output, Started};

    /// A process that sends the first event, expects `input`, sends the other events and closes.
    fn process(input: &'static [u8], events: &'static [ConsoleEvent<'static>]) -> Box<dyn Duplex> {
        let (near, mut far) = tokio::io::duplex(5);
        tokio::spawn(async move {
            far.write_all(&events[0].encode()).await.unwrap();
            let mut received = vec![0; input.len()];
            far.read_exact(&mut received).await.unwrap();
            assert_eq!(received, input);
            for event in &events[1..] {
                far.write_all(&event.encode()).await.unwrap();
            }
        });
        Box::new(near)
    }

    #[tokio::test]
    async fn no_byte_is_lost_or_repeated_and_none_reaches_another_boot() {
        let (mut user, mut client) = tokio::io::duplex(256);
        let mut relay = Relay::new(ConsoleKind::Serial);
        user.write_all(b"abcde").await.unwrap();
        let source = process(
            b"abcde",
            &[Started, Output(9, b"12"), Accepted(2), HandedOver(b"s")],
        );
        let target = process(b"cde", &[Started, Output(0, b"34")]);
        let again = process(b"de", &[Accepted(1), Output(0, b"345"), Output(7, b"6")]);
        for (process, end) in [
            (source, Some(Interruption::HandedOver(b"s".into()))),
            (target, Some(Interruption::Disconnected)),
            (again, Some(Interruption::Disconnected)),
            (process(b"", &[Started]), None),
            (process(b"", &[Accepted(99)]), None),
        ] {
            assert_eq!(relay.carry(&mut client, process).await.ok(), end);
        }
        tokio::spawn(relay.finish(client));
        let mut shown = String::new();
        user.read_to_string(&mut shown).await.unwrap();
        assert_eq!(
            shown,
            "12345\r\n[godwit: 4 bytes of output were skipped]\r\n6"
        );
    }
}
