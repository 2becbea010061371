//! Asks before something is deleted.

use std::io::{self, BufRead, IsTerminal, Write};

use clap::Args;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::error::usage;

/// Whether to ask first.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Confirm {
    /// Skip the confirmation prompt. There is no prompt without a terminal
    #[arg(short, long)]
    pub(crate) yes: bool,
}

impl Confirm {
    /// Asks a person at a terminal.
    ///
    /// # Errors
    /// The answer is no.
    pub(crate) fn ask(self, question: &str) -> Result<(), CodedError> {
        if self.yes || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            return Ok(());
        }
        let question = question.replace(char::is_control, " ");
        let _ = write!(io::stderr(), "{question} [y/N] ");
        let mut answer = String::new();
        let read = io::stdin().lock().read_line(&mut answer);
        match read.is_ok() && is_yes(&answer) {
            true => Ok(()),
            false => Err(CodedError::new(
                ErrorCode::Cancelled,
                "canceled; nothing was changed",
            )),
        }
    }
}

/// Asks a person at a terminal about something optional. Without a terminal, the answer is no.
pub(crate) fn agrees(question: &str) -> bool {
    MustConfirm { yes: false }.ask(question).is_ok()
}

fn is_yes(answer: &str) -> bool {
    ["y", "yes"].contains(&&*answer.trim().to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_is_yes() {
        assert!(["y\n", "Yes\r\n", " YES "].into_iter().all(is_yes));
        assert!(!["", "\n", "n", "yeah", "yy"].into_iter().any(is_yes));
    }
}

/// Whether to ask before something that a script must confirm too.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct MustConfirm {
    /// Skip the confirmation prompt; required without a terminal
    #[arg(short, long)]
    pub(crate) yes: bool,
}

impl MustConfirm {
    /// Asks a person at a terminal, and fails without one.
    pub(crate) fn ask(self, question: &str) -> Result<(), CodedError> {
        if !self.yes && (!io::stdin().is_terminal() || !io::stderr().is_terminal()) {
            let text = format!("there is no terminal to ask: {question}");
            return Err(usage(text, "confirm with --yes"));
        }
        Confirm { yes: self.yes }.ask(question)
    }
}
