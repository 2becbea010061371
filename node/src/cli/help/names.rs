//! `godwit complete-names`: the names of VMs, nodes or images that a shell offers for the word at its cursor.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, Args, Command, FromArgMatches, ValueHint};
use godwit_proto::api::{Guest, Image, Named, Node, Page, Resource};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::CodedError;

use crate::cli::common::session::{Reach, Session, print};

/// A shell is frozen while it waits.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Print the names that complete the last word of a command line, for the scripts of `godwit completions`
#[derive(Args, Debug)]
pub(crate) struct CompleteNames {
    /// The words after `godwit`, up to the cursor
    #[arg(last = true)]
    words: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Vm,
    Node,
    Image,
}

/// What the cursor is at.
#[derive(Debug, PartialEq, Eq)]
struct Request {
    kind: Kind,
    prefix: String,
    /// The options of the line that choose the cluster and the project.
    connection: Vec<String>,
}

impl CompleteNames {
    /// Prints no errors, because they would land in the middle of the user's line.
    pub(crate) fn execute(&self) -> ExitCode {
        std::thread::spawn(|| {
            std::thread::sleep(TIMEOUT);
            std::process::exit(0);
        });
        if let Some(request) = Request::parse(&super::program(), &self.words)
            && let Some(reach) = request.reach()
        {
            reach.run_silently(|session| match request.kind {
                Kind::Vm => print_names::<Guest>(session, &request.prefix),
                Kind::Node => print_names::<Node>(session, &request.prefix),
                Kind::Image => print_names::<Image>(session, &request.prefix),
            });
        }
        ExitCode::SUCCESS
    }
}

/// The options of `command` and its subcommands that take a name, without their dashes.
pub(super) fn long_options(command: &Command) -> BTreeSet<&str> {
    let mut found = BTreeSet::from_iter(command.get_subcommands().flat_map(long_options));
    for option in command
        .get_arguments()
        .filter(|option| Kind::of(option).is_some())
    {
        found.extend(option.get_long_and_visible_aliases().unwrap_or_default());
    }
    found
}

impl Kind {
    fn of(argument: &Arg) -> Option<Self> {
        match argument.get_value_names()?.first()?.as_str() {
            // The image of `godwit run` is a file.
            _ if argument.get_value_hint() == ValueHint::AnyPath => None,
            "VM" => Some(Self::Vm),
            "NODE" | "NODE[,NODE...]" => Some(Self::Node),
            "IMAGE" | "IMAGE|FILE" => Some(Self::Image),
            _ => None,
        }
    }
}

impl Request {
    fn parse(program: &Command, words: &[String]) -> Option<Self> {
        let words = rejoin(words);
        let (current, before) = words.split_last()?;
        let (mut command, mut position, mut connection) = (program, 0, Vec::new());
        let mut awaited: Option<&Arg> = None;
        for word in before {
            if let Some(option) = awaited.take() {
                connection.extend(option.is_global_set().then(|| word.clone()));
            } else if word == "--" {
                return None;
            } else if word.starts_with('-') {
                let option = find_option(command, word)?;
                connection.extend(option.is_global_set().then(|| word.clone()));
                let needs_value = option
                    .get_num_args()
                    .is_some_and(|range| range.min_values() > 0);
                let has_value = word.contains('=') || !word.starts_with("--") && word.len() > 2;
                awaited = (needs_value && !has_value).then_some(option);
            } else if let Some(inner) = command.find_subcommand(word) {
                (command, position) = (inner, 0);
            } else {
                position += 1;
            }
        }
        let (argument, prefix) = match awaited {
            Some(option) => (option, current.as_str()),
            None if current.starts_with('-') => {
                (find_option(command, current)?, current.split_once('=')?.1)
            }
            None => {
                let repeated = command.get_positionals().last();
                let repeated =
                    repeated.filter(|last| matches!(last.get_action(), ArgAction::Append));
                (
                    command.get_positionals().nth(position).or(repeated)?,
                    current.as_str(),
                )
            }
        };
        let kind = Kind::of(argument)?;
        Some(Self {
            kind,
            prefix: prefix.into(),
            connection,
        })
    }

    fn reach(&self) -> Option<Reach> {
        let command = Reach::augment_args(Command::new("godwit").no_binary_name(true));
        Reach::from_arg_matches(&command.try_get_matches_from(&self.connection).ok()?).ok()
    }
}

/// Bash splits words at `=` and `:`.
fn rejoin(words: &[String]) -> Vec<String> {
    let (mut joined, mut is_open) = (Vec::<String>::new(), false);
    for word in words {
        let is_separator = word == "=" || word == ":";
        match joined.last_mut() {
            Some(last) if is_separator || is_open => last.push_str(word),
            _ => joined.push(word.clone()),
        }
        is_open = is_separator;
    }
    joined
}

fn find_option<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    let mut options = command.get_arguments();
    match word.split('=').next()?.strip_prefix("--") {
        Some(long) => options.find(|option| {
            option.get_long() == Some(long)
                || option
                    .get_all_aliases()
                    .is_some_and(|all| all.contains(&long))
        }),
        None => options.find(|option| {
            option
                .get_short()
                .is_some_and(|short| word[1..].starts_with(short))
        }),
    }
}

/// Reads the node's local state, which needs no quorum.
fn print_names<T: Resource>(session: &Session, prefix: &str) -> Result<(), CodedError> {
    let list = session.client.list::<T>().stale(true);
    let page: Page<Named> = list.parse_as().wait()?;
    let project = match page.items.iter().any(|item| item.name.contains('/')) {
        true => session.current_project()?,
        false => project_name::DEFAULT.into(),
    };
    // Shells insert the names without quotes.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-./_".contains(c);
    let mut names = Vec::from_iter(page.items.iter().map(|Named { name, .. }| {
        match project_name::project(name) == project && !prefix.contains('/') {
            true => project_name::local(name),
            false => name.as_str(),
        }
    }));
    names.retain(|name| name.starts_with(prefix) && name.chars().all(is_plain));
    names.sort_unstable();
    match names.is_empty() {
        true => Ok(()),
        false => print(&names.join("\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_argument_at_the_cursor_determines_the_names() {
        let program = crate::cli::help::program();
        let parse = |line: &str| {
            Request::parse(
                &program,
                &Vec::from_iter(line.split(' ').map(str::to_owned)),
            )
        };
        for (line, expected) in [
            ("vm start ", Some((Kind::Vm, ""))),
            ("vm rm -f --volumes db w", Some((Kind::Vm, "w"))),
            ("vm migrate web --to ", Some((Kind::Node, ""))),
            ("vm migrate web --to=a", Some((Kind::Node, "a"))),
            ("vm migrate web --to =", Some((Kind::Node, ""))),
            ("node drain ", Some((Kind::Node, ""))),
            (
                "vm create web --label a = b --image d",
                Some((Kind::Image, "d")),
            ),
            ("vm iso insert web ", Some((Kind::Image, ""))),
            ("image delete ", Some((Kind::Image, ""))),
            ("vm ", None),
            ("vm create ", None),
            ("vm rename web ", None),
            ("vm start --", None),
            ("vm start -l ", None),
            ("run ", None),
        ] {
            let request = parse(line);
            let found = request
                .as_ref()
                .map(|request| (request.kind, &*request.prefix));
            assert_eq!(found, expected, "{line}");
        }
        let request = parse("vm --project red stop --force --api https : //a : 1 ").unwrap();
        assert_eq!(
            request.connection,
            ["--project", "red", "--api", "https://a:1"]
        );
        assert!(request.reach().is_some());
    }
}
