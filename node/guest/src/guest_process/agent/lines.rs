//! Splits an agent's output into lines of a bounded size.

use std::collections::VecDeque;

use godwit_proto::process::AgentReply;

/// Enough for the two outputs of a command.
const MAX_LINE_BYTES: usize = 2 * AgentReply::MAX_STRING_BYTES + (64 << 10);
/// The most bytes outside of Base64 strings, which take many times their size once they are parsed.
const MAX_STRUCTURE_BYTES: usize = 256 << 10;
/// An agent has one response outstanding, so more lines are a flood. The last ones are kept.
const MAX_LINES: usize = 64;

#[derive(Default)]
pub(super) struct Lines {
    complete: VecDeque<Vec<u8>>,
    line: Vec<u8>,
    /// The length of the Base64 characters at the end of the line, including those that were dropped.
    run: usize,
    structure: usize,
}

impl Lines {
    pub(super) fn extend(&mut self, bytes: &[u8]) {
        let mut rest = bytes;
        loop {
            let mut length = 0;
            while length < rest.len()
                && matches!(rest[length], b'A'..=b'Z' | b'a'..=b'z' | b'/'..=b'9' | b'+' | b'=')
            {
                length += 1;
            }
            // The agent collects up to 16 MiB of each output, and its exit code may follow them.
            self.push(&rest[..length.min(AgentReply::MAX_STRING_BYTES.saturating_sub(self.run))]);
            self.run += length;
            let Some((&byte, after)) = rest[length..].split_first() else {
                return;
            };
            (rest, self.run, self.structure) = (after, 0, self.structure + 1);
            if let b'\n' | super::DELIMITER = byte {
                let line = std::mem::take(&mut self.line);
                if byte == b'\n' && line.trim_ascii_start().starts_with(b"{") {
                    if self.complete.len() == MAX_LINES {
                        self.complete.pop_front();
                    }
                    self.complete.push_back(line);
                }
                self.structure = 0;
            } else {
                self.push(&[byte]);
            }
        }
    }

    /// The next line that may be a response. One that was too large is left out.
    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        self.complete.pop_front()
    }

    fn push(&mut self, bytes: &[u8]) {
        if self.line.len() + bytes.len() > MAX_LINE_BYTES || self.structure > MAX_STRUCTURE_BYTES {
            (self.line, self.structure) = (Vec::new(), MAX_STRUCTURE_BYTES + 1);
        } else {
            self.line.extend_from_slice(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_outputs_are_truncated_and_floods_are_dropped() {
        let mut lines = Lines::default();
        let long = "A".repeat(AgentReply::MAX_STRING_BYTES + 4000);
        let short = &long[..AgentReply::MAX_STRING_BYTES];
        let line = |data| format!(r#"{{"out":"{data}","exitcode":3}}"#);
        for flood in [format!("{long}\"").repeat(3), "[1,".repeat(200_000)] {
            lines.extend(format!("{{\"{flood}").as_bytes());
            assert!(lines.line.is_empty());
            lines.extend(b"\nnoise\n");
        }
        lines.extend("{\n".repeat(1000).as_bytes());
        assert_eq!(std::iter::from_fn(|| lines.pop()).count(), MAX_LINES);
        for part in (line(&*long) + "\n").as_bytes().chunks(100_001) {
            lines.extend(part);
        }
        assert!(lines.pop() == Some(line(short).into()) && lines.pop().is_none());
    }
}
