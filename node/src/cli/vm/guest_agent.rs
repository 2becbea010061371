//! `godwit vm exec`, `vm password` and `vm ssh-key`.

use std::io::{self, IsTerminal, Read, Write};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use data_encoding::BASE64;
use godwit_proto::api::{AddGuestSshKeys, ExecInGuest, ExecResult, SetGuestPassword};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::copy::Copy;
use super::logs::Filter;
use super::name::Name;
use super::rescue::Rescue;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::{login, seed_args};

#[derive(Debug, Subcommand)]
pub(super) enum AccessCommand {
    Exec(Exec),
    #[command(visible_alias = "cp")]
    Copy(Copy),
    Password(Password),
    SshKey(SshKey),
    Rescue(Rescue),
}

/// Run a command in a VM through its guest agent, without a network
///
/// The command runs as root, without a shell or a terminal. Its output is shown when it has exited, up to 2 MiB of each
/// stream, and its exit code becomes that of godwit. The guest needs qemu-guest-agent.
#[derive(Args, Debug)]
pub(super) struct Exec {
    #[command(flatten)]
    guest: Name,
    /// The executable and its arguments, after --
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<String>,
    /// Pass standard input to the command, up to 32 KiB
    #[arg(long)]
    stdin: bool,
    /// Stop waiting after this time; the command is not killed
    #[arg(long, value_name = "SECONDS", default_value_t = ExecInGuest::DEFAULT_TIMEOUT_SECONDS)]
    timeout: u32,
    /// On a terminal, keep control characters and escape sequences, with which the guest can control it
    #[arg(long)]
    raw: bool,
}

/// Set the password of a user in a VM through its guest agent
#[derive(Args, Debug)]
pub(super) struct Password {
    #[command(flatten)]
    guest: Name,
    /// An existing user of the guest, such as root or debian
    #[arg(value_name = "USER")]
    user: String,
    /// Read the password from the first line of this file, or from stdin with - [default: prompt for it]
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

/// Authorize SSH keys for a user in a VM through its guest agent
#[derive(Args, Debug)]
pub(super) struct SshKey {
    #[command(flatten)]
    guest: Name,
    /// An existing user of the guest, such as root or debian
    #[arg(value_name = "USER")]
    user: String,
    /// Files with public keys
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Remove the user's other keys
    #[arg(long)]
    replace: bool,
}

impl AccessCommand {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        match self {
            Self::Exec(command) => command.run(session),
            Self::Copy(command) => command.run(session),
            Self::Password(command) => command.run(session),
            Self::SshKey(command) => command.run(session),
            Self::Rescue(command) => command.run(session),
        }
    }
}

impl Exec {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        // Not by a prefix: the command may destroy data.
        let guest = self.guest.lookup(session, Purpose::End)?;
        let request = ExecInGuest {
            command: self.command.clone(),
            input: self.stdin.then(input).transpose()?,
            timeout_seconds: Some(self.timeout),
        };
        let result = session.client.exec_in_guest(&guest.id, &request).wait()?;
        match session.output.is_for_people() {
            true => {
                self.show(&result.stdout, io::stdout())?;
                self.show(&result.stderr, io::stderr())?;
            }
            false => session.print(&result)?,
        }
        if result.truncated {
            session.output.warn("the output is truncated to 2 MiB; redirect it to a file in the guest, and use `godwit vm copy`");
        }
        self.outcome(&result)
    }

    /// A pipe gets the exact bytes.
    fn show(&self, output: &str, mut to: impl Write + IsTerminal) -> Result<(), CodedError> {
        let decoded = BASE64.decode(output.as_bytes());
        let mut bytes =
            decoded.map_err(|error| CodedError::from_error(ErrorCode::PeerProtocol, &error))?;
        if to.is_terminal() && !self.raw {
            bytes = Filter::printable(&bytes).into();
        }
        match to.write_all(&bytes).and_then(|()| to.flush()) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(CodedError::from_error(ErrorCode::Other, &error))
            }
            _ => Ok(()),
        }
    }

    fn outcome(&self, result: &ExecResult) -> Result<(), CodedError> {
        let (text, code) = match (result.exit_code, result.signal) {
            (Some(0), _) => return Ok(()),
            (Some(code), _) => (format!("the command exited with code {code}"), code),
            (None, Some(signal)) => (
                format!("the command was killed by signal {signal}"),
                signal.saturating_add(128),
            ),
            (None, None) => {
                let text = format!(
                    "the command is still running after {} s, as process {}",
                    self.timeout, result.pid
                );
                return Err(CodedError::new(ErrorCode::TimedOut, text)
                    .with_fix("allow more time with --timeout"));
            }
        };
        let code = u8::try_from(code)
            .ok()
            .filter(|code| *code != 0)
            .unwrap_or(1);
        Err(CodedError::new(ErrorCode::Other, text).with_number(code))
    }
}

fn input() -> Result<String, CodedError> {
    let mut bytes = Vec::new();
    let read = io::stdin()
        .take(ExecInGuest::MAX_INPUT_BYTES as u64 + 1)
        .read_to_end(&mut bytes);
    match read.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))? {
        0..=ExecInGuest::MAX_INPUT_BYTES => Ok(BASE64.encode(&bytes)),
        _ => Err(usage(
            "the input is larger than 32 KiB",
            "copy it into the guest with `godwit vm copy`",
        )),
    }
}

impl Password {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let guest = self.guest.lookup(session, Purpose::End)?;
        let password = self
            .password_file
            .as_deref()
            .map_or_else(login::typed, login::read_password)?;
        let request = SetGuestPassword {
            user: self.user.clone(),
            password,
        };
        let changed = session
            .client
            .set_guest_password(&guest.id, &request)
            .wait()?;
        session.done(
            &changed,
            &format!("set the password of {} in VM {}", self.user, guest.name),
        )
    }
}

impl SshKey {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let guest = self.guest.lookup(session, Purpose::End)?;
        let keys = self.files.iter().map(|path| seed_args::keys(path));
        let request = AddGuestSshKeys {
            user: self.user.clone(),
            // Checked here too, so that a private key never leaves this machine.
            keys: godwit_image::seed::public_keys(&keys.collect::<Result<Vec<_>, _>>()?)?,
            replace: self.replace,
        };
        let changed = session
            .client
            .add_guest_ssh_keys(&guest.id, &request)
            .wait()?;
        session.done(
            &changed,
            &format!("authorized the keys for {} in VM {}", self.user, guest.name),
        )
    }
}
