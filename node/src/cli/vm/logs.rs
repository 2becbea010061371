//! `godwit vm logs`.

use std::io::{ErrorKind, Write};
use std::thread::sleep;

use clap::Args;
use godwit_proto::api::{Guest, Intent, SerialLog};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::name::Name;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::{LOOK_EVERY, Session, print};

/// After a part of this size, more output is probably waiting.
const BACKLOG_BYTES: usize = 64 << 10;

/// Show the last 256 KiB of a VM's serial output
///
/// The log begins again when the VM starts or migrates. For a VM that has stopped or crashed, it is that of its last run.
#[derive(Args, Debug)]
pub(super) struct Logs {
    #[command(flatten)]
    guest: Name,
    /// Keep showing new output until the VM stops, also through reboots and migrations
    #[arg(short, long)]
    follow: bool,
    /// Show the log from before the VM's last start or migration, as after a crash and a restart
    #[arg(long, conflicts_with = "follow")]
    previous: bool,
    /// Keep control characters and escape sequences, with which the guest can control your terminal
    #[arg(long)]
    raw: bool,
}

/// Removes control characters and escape sequences (ECMA-48, sections 5.3 to 5.6), which may span parts of the log. Output
/// to a pipe is filtered too, because it often ends on a terminal.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Filter {
    #[default]
    Text,
    Escape,
    ControlSequence,
    ControlString,
}

impl Logs {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let guest = self.guest.lookup(session, Purpose::Use)?;
        let mut part = match self.previous {
            true => session.client.previous_serial_log(&guest.id).wait()?,
            false => session.client.serial_log(&guest.id, None).wait()?,
        };
        if let Some(ended) = part.ended {
            session.say(&format!("this log ended at {}", ended.readable()));
        }
        let mut filter = Filter::default();
        loop {
            let is_behind = part.text.len() >= BACKLOG_BYTES;
            if !self.raw {
                part.text.retain(|next| filter.keeps(next));
            }
            if !self.write(session, &part)? || !self.follow {
                return Ok(());
            }
            if !is_behind {
                sleep(LOOK_EVERY);
            }
            let Some(next) = next_part(session, &guest.id, &part)? else {
                session.say(&format!("VM {} has stopped", guest.name));
                return Ok(());
            };
            part = next;
        }
    }

    /// Returns whether stdout still has a reader.
    fn write(&self, session: &Session, part: &SerialLog) -> Result<bool, CodedError> {
        if !session.output.is_for_people() {
            if !self.follow {
                session.print(part)?;
            } else if !part.text.is_empty() {
                print(&session.output.format.one_of_many(part))?;
            }
            return Ok(true);
        }
        let mut stdout = std::io::stdout();
        match stdout
            .write_all(part.text.as_bytes())
            .and_then(|()| stdout.flush())
        {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
            Err(error) => Err(CodedError::from_error(ErrorCode::Other, &error)),
        }
    }
}

/// The output `after` a part, or `None` if the VM has stopped. A VM that restarts or migrates has no log for a moment.
fn next_part(
    session: &Session,
    id: &str,
    after: &SerialLog,
) -> Result<Option<SerialLog>, CodedError> {
    loop {
        match session.client.serial_log(id, Some(after)).wait() {
            Ok(part) => return Ok(Some(part)),
            Err(error) if error.code() == ErrorCode::Console => return Err(error.into()),
            // This fails too if the VM is deleted, or the cluster stays unavailable.
            Err(_) => {
                let guest = session.poll(&session.client.show::<Guest>(id))?;
                if guest.intent == Intent::Stopped && guest.node.is_none() {
                    return Ok(None);
                }
            }
        }
        sleep(LOOK_EVERY);
    }
}

impl Filter {
    /// `bytes` as text that cannot control a terminal.
    pub(super) fn printable(bytes: &[u8]) -> String {
        let (mut text, mut filter) = (String::from_utf8_lossy(bytes).into_owned(), Self::default());
        text.retain(|next| filter.keeps(next));
        text
    }

    pub(super) fn keeps(&mut self, next: char) -> bool {
        let is_text = matches!(self, Self::Text) && (next == '\t' || !next.is_control());
        *self = match (*self, next) {
            // A sequence that never ends must not hide the rest of the log.
            (_, '\n') => Self::Text,
            (_, '\x1b') | (Self::Escape, ' '..='/') => Self::Escape,
            (Self::Escape, '[') => Self::ControlSequence,
            (Self::Escape, ']' | 'P' | 'X' | '^' | '_') => Self::ControlString,
            (Self::Escape, _)
            | (Self::ControlSequence, '@'..='~')
            | (Self::ControlString, '\x07') => Self::Text,
            (state, _) => state,
        };
        is_text || next == '\n'
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_tabs_and_newlines_pass() {
        for (output, shown) in [
            ("[\x1b[0;32m  OK  \x1b[0m] é\tx\r\n", "[  OK  ] é\tx\n"),
            ("a\x1b]0;title\x07b\x1b]52;c;eA==\x1b\\c", "abc"),
            ("a\x1bcb\x1b(Bc\x08\x7f\u{9b}2J", "abc2J"),
            ("a\x1bPendless\nb", "a\nb"),
        ] {
            let (mut text, mut filter) = (output.to_owned(), Filter::default());
            text.retain(|next| filter.keeps(next));
            assert_eq!(text, shown);
        }
    }
}
