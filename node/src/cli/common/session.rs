//! Connects a command to the daemon, and formats the responses.

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use godwit_client::{Call, Client, Document, Endpoint, Follower, parse};
pub(crate) use godwit_connect::default_socket;
use godwit_connect::{Connection, Settings};
use godwit_control_plane::feature_level::unsupported_daemon;
use godwit_daemon::host::not_running;
use godwit_proto::api::{Resource, Usage, Written};
use godwit_proto::cluster::{FeatureLevel, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::Transport;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::format::Format;
use super::output::Output;

/// Time between two checks of the progress.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(200);

/// How to reach the daemon, and how to format its responses
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Daemon")]
pub(crate) struct Reach {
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
    /// Client certificate file from `godwit identity create --certificate` or `godwit cluster client`
    /// [default: $GODWIT_IDENTITY]
    #[arg(long, value_name = "FILE", global = true)]
    identity: Option<PathBuf>,
    /// File with an API token from `godwit identity create` [default: the token in $GODWIT_TOKEN, or $GODWIT_TOKEN_FILE]
    #[arg(long, value_name = "FILE", global = true, conflicts_with = "identity")]
    token_file: Option<PathBuf>,
    /// Work only in this project; commands for nodes and the cluster ignore it [default: $GODWIT_PROJECT]
    #[arg(long, value_name = "PROJECT", global = true, value_parser = NonEmptyStringValueParser::new())]
    project: Option<String>,
    /// Use the address, credential and project saved by `godwit context set` [default: $GODWIT_CONTEXT, or the current
    /// context]
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Table, global = true)]
    output: Format,
    /// Read this node's local state, which may be out of date; works without quorum
    #[arg(long, global = true)]
    stale: bool,
    #[arg(skip)]
    ignores_project: bool,
    #[arg(skip)]
    ignores_current_context: bool,
    /// Chosen once, so that `godwit context use` does not redirect a command that is still running.
    #[arg(skip)]
    connection: Arc<OnceLock<Result<Connection, CodedError>>>,
}

/// The connection of a command to the daemon, and its output.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) output: Output,
    pub(crate) stale: bool,
    /// The project that an option, the environment or a context has chosen.
    pub(crate) project: Option<String>,
    /// The VMs that the command has yet to act on, after the current one.
    pub(crate) remaining_vms: Vec<String>,
}

impl Reach {
    /// Runs `act`, and reports its error.
    pub(crate) fn run(&self, act: impl FnOnce(&mut Session) -> Result<(), CodedError>) -> ExitCode {
        let run = |mut session| act(&mut session).map_err(|error| session.explain(error));
        self.output().finish(self.session().and_then(run))
    }

    /// Runs `act`, and discards any error.
    pub(crate) fn run_silently(&self, act: impl FnOnce(&Session) -> Result<(), CodedError>) {
        let _ = self.session().and_then(|session| act(&session));
    }

    /// For a command about the whole cluster, which must see the VMs and volumes of all projects.
    pub(crate) fn without_project(&self) -> Self {
        Self {
            ignores_project: true,
            connection: Arc::default(),
            ..self.clone()
        }
    }

    /// For a command about this host. The current context may be another node, or another cluster.
    pub(crate) fn for_this_host(&self) -> Self {
        Self {
            ignores_current_context: true,
            ..self.without_project()
        }
    }

    /// How to write results and messages.
    pub(crate) fn output(&self) -> Output {
        let format = self.output;
        Output { format }
    }

    /// Another client of the same daemon, for a connection of its own.
    pub(crate) fn client(&self) -> Result<Client, CodedError> {
        self.connection()?.client_with(local_endpoint)
    }

    /// The environment variables with which another `godwit` reaches the same daemon, as the same caller and in the same
    /// project. One of them may be a token.
    pub(crate) fn variables(&self) -> Vec<(&'static str, OsString)> {
        let variables = self.connection().map(Connection::variables);
        variables.unwrap_or_default()
    }

    fn session(&self) -> Result<Session, CodedError> {
        let connection = self.connection()?;
        let session = Session {
            client: connection.client_with(local_endpoint)?,
            output: self.output(),
            stale: self.stale,
            project: connection.project.clone(),
            remaining_vms: Vec::new(),
        };
        // An unsupported release would ignore the project and the token, and act on `default` with all rights.
        let project = session.project.as_deref();
        let is_limited = project.is_some_and(|project| project != project_name::DEFAULT)
            || connection.has_local_token();
        if is_limited {
            session.caller().map_err(|error| session.explain(error))?;
        }
        Ok(session)
    }

    fn connection(&self) -> Result<&Connection, CodedError> {
        let choose = || -> Result<Connection, CodedError> {
            let options = Settings {
                api: self.api.clone(),
                socket: self.socket.clone(),
                identity: self.identity.clone(),
                token_file: self.token_file.clone(),
                token: None,
                project: self.project.clone(),
            };
            let context = self.context.as_deref();
            let mut chosen = Connection::choose(options, context, !self.ignores_current_context)?;
            if self.ignores_project {
                chosen.project = None;
            }
            Ok(chosen)
        };
        let chosen = self.connection.get_or_init(choose);
        chosen.as_ref().map_err(CodedError::clone)
    }

    /// The file with the identity of this client, if one is named.
    pub(crate) fn identity(&self) -> Option<PathBuf> {
        let identity = self.identity.clone();
        let named = std::env::var_os("GODWIT_IDENTITY").filter(|path| !path.is_empty());
        identity.or(named.map(PathBuf::from))
    }

    /// Whether `--socket` is not given and the default socket does not exist.
    pub(crate) fn has_no_local_daemon(&self) -> bool {
        self.socket.is_none() && matches!(self.path().try_exists(), Ok(false))
    }

    /// The path of the daemon's socket.
    pub(crate) fn path(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(default_socket)
    }
}

/// The socket of a daemon. If the daemon failed to start, errors include the reason.
pub(crate) fn local_endpoint(socket: PathBuf) -> Endpoint {
    Endpoint::socket(socket).with_diagnosis(not_running::reason)
}

impl Session {
    /// Sends a read, which may return stale data if the user allows that.
    pub(crate) fn fetch<T: DeserializeOwned>(&self, call: Call<T>) -> Result<T, CodedError> {
        let call = if self.stale { call.stale(true) } else { call };
        Ok(call.wait()?)
    }

    /// Runs `act` in a dry run, in which nothing really changes. Warns if the daemon offers none.
    pub(crate) fn rehearse(
        &self,
        act: impl FnOnce(&mut Self) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let applier = godwit_apply::Applier::new(self.client.clone(), None, &|_| {});
        let Some(dry_run) = applier.stale(self.stale).dry_run()? else {
            self.warn(&["this node cannot check permissions and quotas in advance".into()]);
            return Ok(());
        };
        act(&mut Self {
            remaining_vms: Vec::new(),
            client: dry_run.client().clone(),
            output: self.output,
            stale: false,
            project: self.project.clone(),
        })
    }

    /// Fetches an object by name or ID.
    pub(crate) fn get<T: Resource>(&self, name: &str) -> Result<T, CodedError> {
        self.fetch(self.client.show(name))
    }

    /// The cluster's feature level.
    pub(crate) fn feature_level(&self) -> Result<FeatureLevel, CodedError> {
        let status = self.client.cluster_status().wait()?;
        let level = status.feature_level.map(FeatureLevel);
        level.ok_or_else(|| unsupported_daemon(&status.node.name))
    }

    /// Names the likely cause if a daemon of an unsupported release has rejected a route or a field.
    fn explain(&self, error: CodedError) -> CodedError {
        if matches!(
            error.code(),
            ErrorCode::NotFound | ErrorCode::RequestInvalid
        ) && let Ok(status) = self.client.with_project(None).cluster_status().wait()
            && status.feature_level.is_none()
        {
            let mut explained = unsupported_daemon(&status.node.name);
            explained.causes.push(error.message);
            return explained;
        }
        explain_unknown_field(error)
    }

    /// Whether to request an urgent migration.
    pub(crate) fn urgency(&self, requested: bool) -> Result<bool, CodedError> {
        if requested && self.feature_level()? < FeatureLevel::COMMITTED {
            self.output
                .say("ignoring --urgent: it requires feature level 3; upgrade all nodes to use it");
            return Ok(false);
        }
        Ok(requested)
    }

    /// The transport to request for a migration.
    pub(crate) fn transport(
        &self,
        requested: Option<Transport>,
    ) -> Result<Option<Transport>, CodedError> {
        if requested == Some(Transport::Quic) && self.feature_level()? < FeatureLevel::OPERATIONS {
            // No setting can have changed the default.
            return Ok(None);
        }
        if requested.is_some() && self.feature_level()? < FeatureLevel::COMMITTED {
            self.output.say(
                "ignoring --transport: it requires feature level 3; upgrade all nodes to use it",
            );
            return Ok(None);
        }
        Ok(requested)
    }

    /// Sends a write, prints its warnings, and returns the response as JSON.
    pub(crate) fn change<T>(&self, call: Call<Written<T>>) -> Result<Value, CodedError> {
        let changed = call.parse_as::<Document<Written<Value>>>().wait()?;
        self.warn(&changed.warnings);
        Ok(changed.raw().clone())
    }

    /// As [`change`](Self::change), for a command that reads the response.
    pub(crate) fn written<T>(&self, call: Call<Written<T>>) -> Result<Written<Value>, CodedError> {
        Ok(parse(self.change(call)?)?)
    }

    /// Sends a write that completes a command. Prints its response for programs, or `line` for people.
    pub(crate) fn submit<T>(&self, call: Call<Written<T>>, line: &str) -> Result<(), CodedError> {
        self.done(&self.change(call)?, line)
    }

    /// What the nodes report now. A stale read gets nothing, because it must not wait for them.
    pub(crate) fn live_usage(&self) -> Option<Usage> {
        (!self.stale).then(|| self.client.usage().wait().ok())?
    }

    /// Prints a message.
    pub(crate) fn say(&self, text: &str) {
        self.output.say(text);
    }

    pub(crate) fn warn(&self, warnings: &[String]) {
        for text in warnings {
            self.output.warn(text);
        }
    }

    /// The object after a write. The response lacks it if the responding node has not applied the write yet.
    pub(crate) fn object<T: Resource>(
        &self,
        written: &Written<Value>,
    ) -> Result<Document<T>, CodedError> {
        match &written.object {
            Some(object) => Ok(parse(object.clone())?),
            None => self.fetch(self.client.show::<T>(&written.id).document()),
        }
    }

    /// Waits for the cluster, and reports elections and daemon restarts, which do not stop its work.
    pub(crate) fn follower(&self) -> Follower {
        let output = self.output;
        let follower = self.client.follower().stale(self.stale);
        follower.on_interruption(move |error| {
            output.progress("");
            output.say(&format!(
                "{}; the operation continues, and this command keeps trying",
                error.message
            ));
        })
    }

    /// As [`fetch`](Self::fetch), but an election or a daemon restart is no error for a while.
    pub(crate) fn poll<T: DeserializeOwned>(&self, call: &Call<T>) -> Result<T, CodedError> {
        self.follower().read(call)
    }

    /// Fetches and prints a document.
    pub(crate) fn show<T: DeserializeOwned>(
        &self,
        call: Call<T>,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), CodedError> {
        self.write(self.fetch(call.raw())?, text)
    }

    /// Writes a document for programs.
    pub(crate) fn print<T: Serialize>(&self, document: &T) -> Result<(), CodedError> {
        print(&self.output.format.document(document))
    }

    /// Writes a document for programs, or as text.
    pub(crate) fn write<T: DeserializeOwned>(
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
    pub(crate) fn done<T: Serialize>(&self, document: &T, line: &str) -> Result<(), CodedError> {
        match self.output.is_for_people() {
            true => print(line),
            false => self.print(document),
        }
    }
}

/// Writes lines to stdout. Ends the program if the reader has closed stdout, as `head` does.
pub(crate) fn print(text: &str) -> Result<(), CodedError> {
    let written = writeln!(std::io::stdout(), "{}", text.trim_end());
    if let Err(error) = &written
        && error.kind() == std::io::ErrorKind::BrokenPipe
    {
        std::process::exit(0);
    }
    written.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
}

/// The CLI sends only fields of its own version, so a daemon that does not know one is older.
fn explain_unknown_field(error: CodedError) -> CodedError {
    let field = error.causes.iter().find_map(|cause| {
        let (_, rest) = cause.split_once("unknown field `")?;
        Some(rest.split_once('`')?.0)
    });
    match field {
        Some(field) if error.message == "invalid request body" => {
            let text = format!("this node's version does not support {field}");
            CodedError::new(ErrorCode::FeatureLevel, text)
                .with_fix("upgrade it with `godwit cluster upgrade`")
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_field_that_the_daemon_does_not_know_asks_for_an_upgrade() {
        let explain = |cause: &str| {
            let error = CodedError::new(ErrorCode::RequestInvalid, cause);
            explain_unknown_field(error.causing("invalid request body"))
        };
        let old =
            explain("description: unknown field `description`, expected one of `name`, `vcpus`");
        assert_eq!(old.code(), ErrorCode::FeatureLevel);
        assert!(
            old.message.ends_with("does not support description"),
            "{old}"
        );
        assert_eq!(
            explain("missing field `name`").code(),
            ErrorCode::RequestInvalid
        );
    }
}
