//! Connects a command to the daemon, and formats the responses.

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Once;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_client::{Address, Call, Client, Document, Endpoint, is_transient, parse};
use godwit_daemon::host::not_running;
use godwit_peers::identity::{ClientIdentity, KnownNodes};
use godwit_proto::api::{Resource, Written};
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::Transport;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::format::Format;
use super::output::Output;

/// Time between two checks of the progress.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long a command that watches progress tolerates a cluster without a leader, or a machine
/// without a daemon.
const LONGEST_INTERRUPTION: Duration = Duration::from_secs(30);

/// How to reach the daemon, and how to format its responses
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Daemon")]
pub(super) struct Reach {
    /// Daemon socket [default: $GODWIT_SOCKET if set, otherwise /run/godwit/godwit.sock for root and
    /// $XDG_RUNTIME_DIR/godwit/godwit.sock for other users]
    #[arg(long, value_name = "PATH", global = true)]
    socket: Option<PathBuf>,
    /// Connect to this node over TLS instead of the local daemon [default: $GODWIT_API]
    #[arg(
        long,
        value_name = "https://HOST:PORT",
        global = true,
        conflicts_with = "socket"
    )]
    api: Option<String>,
    /// Client identity file from `godwit cluster client` [default: $GODWIT_IDENTITY]
    #[arg(long, value_name = "FILE", global = true)]
    identity: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Table, global = true)]
    output: Format,
    /// Read this node's local state, which may be out of date; works without quorum
    #[arg(long, global = true)]
    stale: bool,
}

/// The connection of a command to the daemon, and its output.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) output: Output,
    pub(super) stale: bool,
}

impl Reach {
    /// Runs `act`, and reports its error.
    pub(super) fn run(&self, act: impl FnOnce(&mut Session) -> Result<(), CodedError>) -> ExitCode {
        let output = self.output();
        let client = self.client();
        let session = client.map(|client| Session {
            client,
            output,
            stale: self.stale,
        });
        match session.and_then(|mut session| act(&mut session)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => output.fail(&error),
        }
    }

    /// How to write results and messages.
    pub(super) fn output(&self) -> Output {
        let format = self.output;
        Output { format }
    }

    /// Another client of the same daemon, for a connection of its own.
    pub(super) fn client(&self) -> Result<Client, CodedError> {
        self.endpoint().map(Client::new)
    }

    /// The environment variables with which another `godwit` reaches the same daemon.
    pub(super) fn variables(&self) -> Vec<(&'static str, OsString)> {
        let mut variables = Vec::new();
        if let Some(api) = &self.api {
            variables.push(("GODWIT_API", api.into()));
        } else if self.socket.is_some() {
            variables.push(("GODWIT_API", OsString::new()));
            variables.push(("GODWIT_SOCKET", self.path().into()));
        }
        if let Some(identity) = &self.identity {
            variables.push(("GODWIT_IDENTITY", identity.into()));
        }
        variables
    }

    /// The address of the daemon. Options come before environment variables, and those before the
    /// default.
    fn endpoint(&self) -> Result<Endpoint, CodedError> {
        let api = self.api.clone();
        let api = api.or_else(|| {
            let named = std::env::var("GODWIT_API").ok();
            named.filter(|named| self.socket.is_none() && !named.is_empty())
        });
        let Some(api) = api else {
            return Ok(local_endpoint(self.path()));
        };
        let identity = self.identity().ok_or_else(|| {
            let text = format!("{api} requires a client certificate");
            CodedError::new(ErrorCode::Usage, text)
                .with_fix("use --identity with a file from `godwit cluster client` on a node")
        })?;
        remote_endpoint(api.parse()?, &identity)
    }

    /// The file with the identity of this client, if one is named.
    pub(super) fn identity(&self) -> Option<PathBuf> {
        let identity = self.identity.clone();
        identity.or_else(|| std::env::var_os("GODWIT_IDENTITY").map(PathBuf::from))
    }

    /// Whether `--socket` is not given and the default socket does not exist.
    pub(super) fn has_no_local_daemon(&self) -> bool {
        self.socket.is_none() && matches!(self.path().try_exists(), Ok(false))
    }

    /// The path of the daemon's socket.
    pub(super) fn path(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(default_socket)
    }
}

/// The path of the daemon's socket when no option names one.
pub(super) fn default_socket() -> PathBuf {
    let named = std::env::var_os("GODWIT_SOCKET").map(PathBuf::from);
    named.unwrap_or_else(|| {
        let own = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        let own = own.filter(|_| !rustix::process::geteuid().is_root());
        let base = own.unwrap_or_else(|| PathBuf::from("/run"));
        base.join("godwit/godwit.sock")
    })
}

/// The socket of a daemon. If the daemon failed to start, errors include the reason.
pub(super) fn local_endpoint(socket: PathBuf) -> Endpoint {
    Endpoint::socket(socket).with_diagnosis(not_running::reason)
}

fn remote_endpoint(address: Address, identity: &Path) -> Result<Endpoint, CodedError> {
    let invalid = |error: &dyn std::error::Error| {
        CodedError::from_error(ErrorCode::CertificateInvalid, error).with_fix(
            "check this machine's clock, or create a new identity with `godwit cluster client` \
             on a node",
        )
    };
    let known = KnownNodes::beside(identity, address.as_str(), |text| {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| eprintln!("warning: {text}"));
    });
    let identity = ClientIdentity::load(identity).map_err(|error| error.coded())?;
    identity.check().map_err(|error| invalid(&error))?;
    let config = identity
        .to_pinned_tls(known)
        .map_err(|error| invalid(&error))?;
    Ok(Endpoint::tls(address, config))
}

impl Session {
    /// Sends a read, which may return stale data if the user allows that.
    pub(super) fn fetch<T: DeserializeOwned>(&self, call: Call<T>) -> Result<T, CodedError> {
        let call = if self.stale { call.stale(true) } else { call };
        Ok(call.wait()?)
    }

    /// Fetches an object by name or ID.
    pub(super) fn get<T: Resource>(&self, name: &str) -> Result<T, CodedError> {
        self.fetch(self.client.show(name))
    }

    /// The cluster's feature level. Released versions do not report one.
    pub(super) fn feature_level(&self) -> Result<FeatureLevel, CodedError> {
        let level = self.client.cluster_status().wait()?.feature_level;
        Ok(level.map_or(FeatureLevel::INITIAL, FeatureLevel))
    }

    /// Whether to request an urgent migration. Older daemons would reject the option.
    pub(super) fn urgency(&self, requested: bool) -> Result<bool, CodedError> {
        if requested && self.feature_level()? < FeatureLevel::COMMITTED {
            self.output
                .say("ignoring --urgent: it requires feature level 3; upgrade all nodes to use it");
            return Ok(false);
        }
        Ok(requested)
    }

    /// The transport to request for a migration. Older daemons would reject the option.
    pub(super) fn transport(
        &self,
        requested: Option<Transport>,
    ) -> Result<Option<Transport>, CodedError> {
        if requested.is_some() && self.feature_level()? < FeatureLevel::COMMITTED {
            self.output.say(
                "ignoring --transport: it requires feature level 3; upgrade all nodes to use it",
            );
            return Ok(None);
        }
        Ok(requested)
    }

    /// Sends a write, prints its warnings, and returns the response as JSON.
    pub(super) fn change<T>(&self, call: Call<Written<T>>) -> Result<Value, CodedError> {
        let changed = call.parse_as::<Document<Written<Value>>>().wait()?;
        self.warn(&changed.warnings);
        Ok(changed.raw().clone())
    }

    pub(super) fn warn(&self, warnings: &[String]) {
        for text in warnings {
            self.output.say(&format!("warning: {text}"));
        }
    }

    /// The object after a write. The response lacks it if the responding node has not applied the write yet.
    pub(super) fn object<T: Resource>(
        &self,
        written: &Written<Value>,
    ) -> Result<Document<T>, CodedError> {
        match &written.object {
            Some(object) => Ok(parse(object.clone())?),
            None => self.fetch(self.client.show::<T>(&written.id).document()),
        }
    }

    /// Reads the progress of an operation. The operation continues during an election or a daemon restart, so for a while
    /// neither is an error; `interrupted` is called before the first one is reported.
    pub(super) fn poll<T: DeserializeOwned>(
        &self,
        call: &Call<T>,
        interrupted: impl FnOnce(),
    ) -> Result<T, CodedError> {
        let deadline = Instant::now() + LONGEST_INTERRUPTION;
        let mut interrupted = Some(interrupted);
        loop {
            let error = match self.fetch(call.clone()) {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            if !is_transient(&error) || Instant::now() >= deadline {
                return Err(error);
            }
            if let Some(interrupted) = interrupted.take() {
                interrupted();
                self.output.say(&format!(
                    "{}; the operation continues, and this command keeps trying",
                    error.message
                ));
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Fetches and prints a document.
    pub(super) fn show<T: DeserializeOwned>(
        &self,
        call: Call<T>,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), CodedError> {
        self.write(self.fetch(call.raw())?, text)
    }

    /// Writes a document for programs.
    pub(super) fn print<T: Serialize>(&self, document: &T) -> Result<(), CodedError> {
        print(&self.output.format.document(document))
    }

    /// Writes a document for programs, or as text.
    pub(super) fn write<T: DeserializeOwned>(
        &self,
        document: Value,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), CodedError> {
        match self.output.is_for_people() {
            true => print(&text(&parse(document)?)),
            false => self.print(&document),
        }
    }

    /// Writes a document for programs, or a line for people.
    pub(super) fn done<T: Serialize>(&self, document: &T, line: &str) -> Result<(), CodedError> {
        match self.output.is_for_people() {
            true => print(line),
            false => self.print(document),
        }
    }
}

/// Writes lines to stdout. Ends the program if the reader has closed stdout, as `head` does.
pub(super) fn print(text: &str) -> Result<(), CodedError> {
    let written = writeln!(std::io::stdout(), "{}", text.trim_end());
    if let Err(error) = &written
        && error.kind() == std::io::ErrorKind::BrokenPipe
    {
        std::process::exit(0);
    }
    written.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
}
