//! The commands that kinds of resources share: `list`, `show` and `delete`.
//!
//! A kind implements [`Listed`] for its table. If it also implements [`Managed`], [`ResourceArgs`] is its whole command.

use std::fmt::Debug;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Args, FromArgMatches, Subcommand};
pub(crate) use godwit_apply::{DISCOVERY_TIMEOUT, await_files, await_nodes};
use godwit_client::{Call, parse};
use godwit_proto::api::{CreateRequest, Page, Resource};
use godwit_proto::codes::CodedError;
use serde_json::Value;

use super::allow_open::AllowOpen;
use super::by_name;
use super::confirm::Confirm;
use super::find::Purpose;
use super::session::{Reach, Session, print};
use super::table::{Facts, Table};

/// The name of the pool and of the network that a new cluster has.
pub(crate) const DEFAULT: &str = "default";

/// A kind of resource that is listed as a table.
pub(crate) trait Listed: Resource {
    const COLUMNS: &[&str];

    /// The cells for [`Self::COLUMNS`].
    fn row(&self) -> Vec<String>;

    /// Override this to add cells that need more requests, or to print warnings.
    fn rows(items: &[Self], _: &Session) -> Vec<Vec<String>> {
        items.iter().map(Self::row).collect()
    }
}

/// A kind of resource with the standard `list` and `delete` commands, and optionally `show`.
pub(crate) trait Managed: Listed + Debug {
    const HELP: Help;
    const SHOW: Option<Show<Self>> = None;
    /// Appended to the message after a deletion.
    const AFTER_DELETE: &str = "";
    /// Whether `delete` has `--allow-open`.
    const FILTERS_VMS: bool = false;

    /// The kind's other subcommands, such as `create`. They come first in the help.
    type Commands: Subcommand + Debug;

    fn run(command: &Self::Commands, session: &mut Session) -> Result<(), CodedError>;
}

/// The help texts of a kind.
pub(crate) struct Help {
    pub(crate) about: &'static str,
    pub(crate) list: &'static str,
    pub(crate) delete: &'static str,
    /// The placeholder of the argument that names an object.
    pub(crate) placeholder: &'static str,
    /// The help of that argument.
    pub(crate) name: &'static str,
}

/// The `show` command of a kind.
#[derive(Debug)]
pub(crate) struct Show<T> {
    pub(crate) help: &'static str,
    pub(crate) facts: fn(&T) -> Facts,
}

#[derive(Args, Debug)]
#[command(about = T::HELP.about, long_about = None)]
pub(crate) struct ResourceArgs<T: Managed> {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command<T>,
}

#[derive(Debug)]
enum Command<T: Managed> {
    Own(T::Commands),
    List,
    Show(String, Show<T>),
    Delete(String, Confirm, AllowOpen),
}

impl<T: Managed> ResourceArgs<T> {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            Command::Own(command) => T::run(command, session),
            Command::List => list(session, session.client.list::<T>()),
            Command::Show(name, show) => {
                let name = session.find::<T>(name, Purpose::Use)?;
                let text = |object: &T| (show.facts)(object).to_string();
                session.show(session.client.show(&name), text)
            }
            Command::Delete(name, confirm, open) => {
                let (kind, name) = (T::KIND, session.find::<T>(name, Purpose::End)?);
                confirm.ask(&format!("Delete {kind} {name}?"))?;
                // Scripts always pass --yes, so it does not state that a VM is meant to be open.
                let client = match confirm.yes && !open.allow_open {
                    true => session.client.allowing_open(true),
                    false => open.client(session),
                };
                let call = client.delete::<T>(&name);
                session.submit(call, &format!("deleted {kind} {name}{}", T::AFTER_DELETE))
            }
        })
    }
}

// Not derived, because the set of subcommands depends on the kind.
impl<T: Managed> Subcommand for Command<T> {
    fn augment_subcommands(parent: clap::Command) -> clap::Command {
        let name = Arg::new(T::KIND)
            .value_name(T::HELP.placeholder)
            .help(T::HELP.name)
            .required(true);
        let list = clap::Command::new("list").about(T::HELP.list);
        let show = T::SHOW.map(|show| {
            clap::Command::new("show")
                .about(show.help)
                .arg(name.clone())
        });
        let delete = Confirm::augment_args(clap::Command::new("delete").arg(name));
        let delete = if T::FILTERS_VMS {
            AllowOpen::augment_args(delete)
        } else {
            delete
        };
        T::Commands::augment_subcommands(parent)
            .subcommand(list.visible_alias("ls"))
            .subcommands(show)
            .subcommand(delete.about(T::HELP.delete).visible_alias("rm"))
    }

    fn augment_subcommands_for_update(parent: clap::Command) -> clap::Command {
        Self::augment_subcommands(parent)
    }

    fn has_subcommand(name: &str) -> bool {
        matches!(name, "list" | "delete")
            || name == "show" && T::SHOW.is_some()
            || T::Commands::has_subcommand(name)
    }
}

impl<T: Managed> FromArgMatches for Command<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let name = |matches: &ArgMatches| {
            let name = matches.get_one::<String>(T::KIND);
            name.cloned().unwrap_or_default()
        };
        Ok(match (matches.subcommand(), T::SHOW) {
            (Some(("list", _)), _) => Self::List,
            (Some(("show", matches)), Some(show)) => Self::Show(name(matches), show),
            (Some(("delete", matches)), _) => {
                let open = T::FILTERS_VMS
                    .then(|| AllowOpen::from_arg_matches(matches))
                    .transpose()?;
                Self::Delete(
                    name(matches),
                    Confirm::from_arg_matches(matches)?,
                    open.unwrap_or_default(),
                )
            }
            _ => Self::Own(T::Commands::from_arg_matches(matches)?),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Prints a list, sorted by name.
pub(crate) fn list<T: Listed>(session: &Session, call: Call<Page<T>>) -> Result<(), CodedError> {
    print_list::<T>(session, session.fetch(call.parse_as())?)
}

/// As [`list`], for a page that is already fetched.
pub(crate) fn print_list<T: Listed>(
    session: &Session,
    mut page: Page<Value>,
) -> Result<(), CodedError> {
    by_name::sort(&mut page.items);
    if !session.output.is_for_people() {
        return session.print(&page);
    }
    let items: Vec<T> = parse(Value::Array(page.items))?;
    let mut table = Table::new(T::COLUMNS);
    for row in T::rows(&items, session) {
        table.row(row);
    }
    if page.stale {
        session.say("this list may be out of date");
    }
    print(&table.to_string())
}

/// Creates an object, calls `settle`, and reports the object.
pub(crate) fn create<R: CreateRequest>(
    session: &Session,
    name: &str,
    request: &R,
    settle: impl FnOnce(),
) -> Result<(), CodedError> {
    let created = session.change(session.client.create(request))?;
    settle();
    let kind = <R::Resource as Resource>::KIND;
    session.done(&created, &format!("created {kind} {name}"))
}
