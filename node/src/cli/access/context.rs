//! `godwit context`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use godwit_client::Address;
use godwit_connect::context_file::{ContextFile, no_address, not_found};
use godwit_connect::{Settings, needs_credential, read_token};
use godwit_peers::identity::ClientIdentity;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;

use crate::cli::common::error::usage;
use crate::cli::common::format::Format;
use crate::cli::common::output::Output;
use crate::cli::common::session::print;
use crate::cli::common::table::Table;

/// Save the address, credential and project of clusters, and switch between them
///
/// Contexts are stored in $XDG_CONFIG_HOME/godwit/contexts.json. Options and environment variables override the current
/// context; if they give an address, the context is not used at all. Commands that act on this host, such as
/// `godwit cluster leave` and `godwit doctor`, ignore the current context.
#[derive(Args, Debug)]
pub(crate) struct ContextArgs {
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Table, global = true)]
    output: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Set(Set),
    /// Choose the context that commands use by default
    Use {
        /// Context name
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no context, so that commands connect to the local daemon
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List contexts
    #[command(visible_alias = "ls")]
    List,
    /// Delete a context; the file of its credential is kept
    #[command(visible_alias = "rm")]
    Delete {
        /// Context name
        name: String,
    },
}

/// Create or change a context; with a new address, give the credential again
#[derive(Args, Debug)]
struct Set {
    /// Context name
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Address of a node's API
    #[arg(long, value_name = "https://HOST:PORT", conflicts_with = "socket")]
    api: Option<String>,
    /// Socket of a daemon on this machine
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// File with an API token
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// File with a client certificate
    #[arg(long, value_name = "FILE", conflicts_with = "token_file")]
    identity: Option<PathBuf>,
    /// Project to work in
    #[arg(long, value_name = "PROJECT", value_parser = NonEmptyStringValueParser::new())]
    project: Option<String>,
    /// Remove the context's project
    #[arg(long, conflicts_with = "project")]
    no_project: bool,
}

impl ContextArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        let format = self.output;
        let printed = self.command.run().and_then(|text| {
            print(&match format.is_for_people() {
                true => text,
                false => {
                    let file = ContextFile::load()?;
                    format.document(&json!({"current": file.selected(), "contexts": file.contexts}))
                }
            })
        });
        Output { format }.finish(printed)
    }
}

impl Command {
    /// Returns the output for people.
    fn run(&self) -> Result<String, CodedError> {
        match self {
            Self::Set(set) => {
                let name = &set.name;
                ContextFile::update(|file| {
                    set.apply(file.contexts.entry(name.clone()).or_default())
                })?;
                Ok(format!(
                    "saved context {name}; select it with `godwit context use {name}`"
                ))
            }
            Self::Use { name, .. } => {
                ContextFile::update(|file| {
                    if let Some(name) = name {
                        file.named(name)?;
                    }
                    file.current.clone_from(name);
                    Ok(())
                })?;
                Ok(match name {
                    Some(name) => format!("the current context is {name}"),
                    None => "there is no current context".into(),
                })
            }
            Self::List => Ok(table(&ContextFile::load()?)),
            Self::Delete { name } => {
                ContextFile::update(|file| {
                    file.contexts.remove(name).ok_or_else(|| not_found(name))?;
                    if file.current.as_ref() == Some(name) {
                        file.current = None;
                    }
                    Ok(())
                })?;
                Ok(format!("deleted context {name}"))
            }
        }
    }
}

impl Set {
    fn apply(&self, context: &mut Settings) -> Result<(), CodedError> {
        let api = self.api.as_deref().map(str::parse::<Address>).transpose()?;
        let api = api.map(|address| format!("https://{}", address.as_str()));
        let socket = absolute(self.socket.as_deref())?;
        let is_given = api.is_some() || socket.is_some();
        if is_given && (api != context.api || socket != context.socket) {
            // The credential was meant for the old address.
            *context = Settings {
                api,
                socket,
                project: context.project.take(),
                ..Settings::default()
            };
        }
        if let Some(path) = &self.token_file {
            read_token(path)?;
        }
        if let Some(path) = &self.identity {
            ClientIdentity::load(path).map_err(|error| error.coded())?;
        }
        if self.token_file.is_some() || self.identity.is_some() {
            context.token_file = absolute(self.token_file.as_deref())?;
            context.identity = absolute(self.identity.as_deref())?;
        }
        if self.project.is_some() || self.no_project {
            context.project.clone_from(&self.project);
        }
        match (&context.api, &context.identity, &context.token_file) {
            _ if !context.has_address() => Err(no_address(&self.name)),
            (Some(api), None, None) => Err(needs_credential(api)),
            (None, Some(_), _) => Err(usage(
                "a client certificate has no effect on a socket",
                "use --api, or --token-file",
            )),
            _ => Ok(()),
        }
    }
}

/// The context is used in other directories too.
fn absolute(path: Option<&Path>) -> Result<Option<PathBuf>, CodedError> {
    let absolute = path.map(std::path::absolute).transpose();
    absolute.map_err(|error| CodedError::from_error(ErrorCode::Usage, &error))
}

fn table(file: &ContextFile) -> String {
    let shown =
        |path: Option<&PathBuf>| path.map_or_else(String::new, |path| path.display().to_string());
    let selected = file.selected();
    let mut table = Table::new(&["NAME", "CURRENT", "ADDRESS", "CREDENTIAL", "PROJECT"]);
    for (name, context) in &file.contexts {
        let is_current = selected.as_ref() == Some(name);
        table.row(vec![
            name.clone(),
            if is_current { "yes" } else { "" }.into(),
            context
                .api
                .clone()
                .unwrap_or_else(|| shown(context.socket.as_ref())),
            shown(context.token_file.as_ref().or(context.identity.as_ref())),
            context.project.clone().unwrap_or_default(),
        ]);
    }
    table.to_string()
}
