//! Arranges the help: `-h` is one screen with the common case, and `--help` has everything.
//!
//! clap can neither group subcommands nor limit the height, so this rewrites the help that it returns.

pub(super) mod completions;
#[cfg(test)]
mod documented;
mod habits;
mod layout;
pub(super) mod man_pages;
pub(super) mod names;
mod short;
pub(super) mod unused_options;

use std::ffi::OsString;
use std::io::Write;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command, CommandFactory};

use self::layout::{COMMON_OPTIONS, GROUPS};
use crate::cli::Cli;

/// The whole command line, with the common options first.
pub(super) fn program() -> Command {
    complete(Cli::command())
}

/// Constructs the deferred subcommands.
fn complete(mut program: Command) -> Command {
    program.build();
    order_options(program, "")
}

fn order_options(mut command: Command, path: &str) -> Command {
    // Options that are declared after the connection's inherit its heading.
    if command.get_arguments().any(is_misplaced) {
        command = command.mut_args(|option| match is_misplaced(&option) {
            true => option.help_heading(None::<&str>),
            false => option,
        });
    }
    let common = common_options(path);
    if !common.is_empty() {
        command = command.mut_args(|option| {
            let later = common.len() + option.get_display_order();
            match common
                .iter()
                .position(|long| option.get_long() == Some(*long))
            {
                Some(place) => option.help_heading(None::<&str>).display_order(place),
                None => option.display_order(later),
            }
        });
    }
    command.mut_subcommands(|inner| {
        let path = format!("{path} {}", inner.get_name());
        order_options(inner, path.trim_start())
    })
}

fn is_misplaced(option: &Arg) -> bool {
    option.get_help_heading() == Some("Daemon") && !option.is_global_set()
}

fn common_options(path: &str) -> Vec<&'static str> {
    let rows = COMMON_OPTIONS.iter().filter(|row| row[0] == path);
    rows.flat_map(|row| row[1].split(' ')).collect()
}

/// Parses the arguments of this process, or exits with the help or a usage error.
pub(super) fn matches_or_exit() -> (Command, ArgMatches) {
    let words = Vec::from_iter(std::env::args_os());
    let mut partial = Cli::command();
    if let Ok(matches) = partial.try_get_matches_from_mut(&words) {
        return (partial, matches);
    }
    // A deferred subcommand has no description and no aliases yet.
    let mut program = program();
    let error = match program.try_get_matches_from_mut(&words) {
        Ok(matches) => return (program, matches),
        Err(error) => habits::advise(&program, error, &words),
    };
    let Some(text) = rewrite(&program, &error, &words) else {
        error.exit()
    };
    // Like clap, ignore a reader that has closed the pipe.
    let _ = match error.use_stderr() {
        true => std::io::stderr().write_all(text.as_bytes()),
        false => std::io::stdout().write_all(text.as_bytes()),
    };
    std::process::exit(error.exit_code())
}

/// Returns a function that gives what a command line with `-h` or `--help` prints, or its usage error.
pub fn help_texts() -> impl FnMut(&str) -> String {
    let mut program = program();
    move |line| {
        let words = ["godwit"].into_iter().chain(line.split_whitespace());
        let words = Vec::from_iter(words.map(OsString::from));
        let error = program.try_get_matches_from_mut(&words).err();
        let text = error
            .map(|error| habits::advise(&program, error, &words))
            .map(|error| rewrite(&program, &error, &words).unwrap_or_else(|| error.to_string()));
        text.unwrap_or_default()
    }
}

/// The text to print instead of clap's, if any.
fn rewrite(program: &Command, error: &clap::Error, words: &[OsString]) -> Option<String> {
    let is_short = match error.kind() {
        ErrorKind::DisplayHelp => words.iter().any(|word| word == "-h"),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => true,
        _ => return None,
    };
    let text = error.render().to_string();
    // Only the usage tells which command the help is for.
    let usage = text
        .split("\n\n")
        .find_map(|part| part.strip_prefix("Usage: "))?;
    let (mut command, mut path) = (program, Vec::new());
    for word in usage.split_whitespace().skip(1) {
        let Some(inner) = command.find_subcommand(word) else {
            break;
        };
        command = inner;
        path.push(word);
    }
    let path = path.join(" ");
    if is_short {
        return Some(short::render(command, &path, usage));
    }
    let (before, rest) = text.split_once("\nCommands:\n")?;
    let (listed, after) = rest.split_once("\n\n")?;
    let mut lines = vec![before.to_owned()];
    for (heading, members) in groups(command, &path) {
        lines.push(heading);
        for member in members {
            let start = format!("  {} ", member.get_name());
            lines.push(
                listed
                    .lines()
                    .find(|line| line.starts_with(&start))?
                    .to_owned(),
            );
        }
        lines.push(String::new());
    }
    Some(format!("{}\n{after}", lines.join("\n")))
}

/// All visible subcommands, under their headings.
fn groups<'a>(command: &'a Command, path: &str) -> Vec<(String, Vec<&'a Command>)> {
    let mut rest = Vec::from_iter(command.get_subcommands());
    rest.retain(|inner| !inner.is_hide_set() && inner.get_name() != "help");
    let mut groups = Vec::new();
    for [_, heading, names] in GROUPS.iter().filter(|row| row[0] == path) {
        let members = names.split(' ').filter_map(|name| {
            let place = rest.iter().position(|inner| inner.get_name() == name)?;
            Some(rest.remove(place))
        });
        groups.push((format!("{heading} commands:"), members.collect()));
    }
    if !rest.is_empty() {
        let heading = if groups.is_empty() {
            "Commands:"
        } else {
            "Other commands:"
        };
        groups.push((heading.to_owned(), rest));
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_short_help_of_every_command_fits_on_one_screen_and_names_the_essentials() {
        let (tree, mut help) = (program(), help_texts());
        let (mut pending, mut wrong) = (vec![(&tree, String::new())], Vec::new());
        while let Some((command, path)) = pending.pop() {
            let text = help(&format!("{path} -h"));
            let mut expected =
                Vec::from_iter(common_options(&path).iter().map(|long| format!("--{long}")));
            if expected.is_empty() && !command.has_subcommands() {
                let own = command
                    .get_arguments()
                    .filter(|option| !option.is_global_set() && !option.is_hide_set());
                let own = own.filter_map(Arg::get_long).filter(|long| *long != "help");
                expected.extend(own.map(|long| format!("--{long}")));
            }
            let grouped = GROUPS.iter().filter(|row| row[0] == path);
            expected.extend(grouped.flat_map(|row| row[2].split(' ')).map(str::to_owned));
            for inner in command
                .get_subcommands()
                .filter(|inner| !inner.is_hide_set() && inner.get_name() != "help")
            {
                let name = inner.get_name();
                expected.push(name.to_owned());
                pending.push((inner, format!("{path} {name}").trim().to_owned()));
            }
            expected.retain(|name| {
                !text
                    .split([' ', ',', '\n', '[', '='])
                    .any(|word| word == name)
            });
            let is_wide = text.lines().any(|line| line.chars().count() > 80);
            if is_wide || text.lines().count() > 24 || !expected.is_empty() {
                wrong.push(format!(
                    "{path} is too large, or lacks {expected:?}:\n{text}"
                ));
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }

    #[test]
    fn the_long_help_has_everything_with_the_common_case_first() {
        let mut help = help_texts();
        for (line, parts) in [
            (
                "--help",
                [
                    "Common commands:\n  run ",
                    "Testing commands:",
                    "Exit codes:",
                ],
            ),
            ("help vm", ["Common commands:", "\n  explain ", "--socket"]),
            (
                "vm create --help",
                ["Options:\n      --image ", "--huge-pages", "--socket"],
            ),
            (
                "run --help",
                ["Options:\n      --memory ", "--follow-backing", "Examples:"],
            ),
        ] {
            let text = help(line);
            let places = parts.map(|part| text.find(part));
            assert!(places[0].is_some() && places.is_sorted(), "{text}");
        }
    }
}
