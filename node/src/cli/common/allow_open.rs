//! `--allow-open`.

use std::io::{self, IsTerminal};

use clap::Args;
use godwit_client::Client;

use super::session::Session;

/// The option of the commands that can take a VM out of its groups.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct AllowOpen {
    /// Confirm that a VM may be without a security group, and accept all traffic. Otherwise, taking its last group fails at a
    /// terminal, and is listed as a problem in a script
    #[arg(long)]
    pub(crate) allow_open: bool,
}

impl AllowOpen {
    pub(crate) fn client(self, session: &Session) -> Client {
        // Scripts for earlier releases lack the option. They get a warning.
        let is_script = !io::stdin().is_terminal() || !io::stderr().is_terminal();
        match self.allow_open {
            true => session.client.confirming_open(),
            false => session.client.allowing_open(is_script),
        }
    }
}
