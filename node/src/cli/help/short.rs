//! Renders `-h` for a terminal of the default size.

use clap::builder::StyledStr;
use clap::{Arg, Command};

use super::{common_options, groups};

const WIDTH: usize = 80;
const HEIGHT: usize = 24;
/// Where descriptions of options and lists of commands begin.
const COLUMN: usize = 26;

pub(super) fn render(command: &Command, path: &str, usage: &str) -> String {
    let mut lines = row("", 0, &about(command));
    lines.push(String::new());
    for (index, form) in usage.lines().enumerate() {
        lines.extend(row(if index == 0 { "Usage:" } else { "" }, 7, form));
    }
    lines.push(String::new());
    let name = format!("godwit {path}");
    let name = name.trim_end();
    let mut end = vec![String::new()];
    if command.has_subcommands() {
        lines.extend(subcommands(command, path));
    } else {
        end.extend(example(command, name));
    }
    let more = if path.is_empty() {
        "details and exit codes"
    } else {
        "details and all options"
    };
    end.push(format!("See `{name} --help` for {more}."));

    let common = common_options(path);
    let mut arguments =
        Vec::from_iter(
            command
                .get_arguments()
                .filter(|argument| match argument.get_long() {
                    _ if argument.is_hide_set() => false,
                    None => true,
                    Some(long) if !common.is_empty() => common.contains(&long),
                    Some("help") => false,
                    Some("output") => !command.has_subcommands(),
                    Some(_) => argument.get_help_heading() != Some("Daemon"),
                }),
        );
    arguments.sort_by_key(|argument| {
        let is_optional = !argument.is_required_set();
        (!argument.is_positional()).then(|| {
            (
                is_optional,
                argument.is_global_set(),
                argument.get_display_order(),
            )
        })
    });
    if command.has_subcommands() {
        lines.push(String::new());
    }
    let space = HEIGHT.saturating_sub(lines.len() + end.len());
    let names_all = common.is_empty() && !command.has_subcommands();
    lines.extend(options(&arguments, space, names_all));
    lines.extend(end);
    lines.dedup_by(|one, other| one.is_empty() && other.is_empty());
    lines.join("\n") + "\n"
}

/// Describes as many of `arguments` as fit in `space` lines. With `names_all`, it leaves space to name the others.
fn options(arguments: &[&Arg], space: usize, names_all: bool) -> Vec<String> {
    let render = |count: usize| {
        let (described, others) = arguments.split_at(count);
        let rows = described
            .iter()
            .flat_map(|argument| row(&label(argument), COLUMN, &summary(argument)));
        let mut lines = Vec::from_iter(rows);
        let names = Vec::from_iter(
            others
                .iter()
                .filter_map(|other| Some(format!("--{}", other.get_long()?))),
        );
        if names_all && !names.is_empty() {
            lines.extend(row("  Also:", 8, &names.join(", ")));
        }
        lines
    };
    let mut layouts = (0..=arguments.len()).rev().map(render);
    layouts
        .find(|lines| lines.len() <= space)
        .unwrap_or_default()
}

fn subcommands(command: &Command, path: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for (heading, members) in groups(command, path) {
        let names = Vec::from_iter(members.iter().map(|member| member.get_name()));
        if !lines.is_empty() {
            lines.extend(row(&heading, COLUMN, &names.join(", ")));
            continue;
        }
        lines.push(heading);
        let column = names.iter().map(|name| name.len()).max().unwrap_or(0) + 4;
        for (name, member) in names.iter().zip(members) {
            lines.extend(row(
                &format!("  {name}"),
                column,
                first_sentence(&about(member)),
            ));
        }
        lines.push(String::new());
    }
    lines
}

fn about(command: &Command) -> String {
    plain(command.get_about())
}

fn plain(text: Option<&StyledStr>) -> String {
    text.map(ToString::to_string).unwrap_or_default()
}

/// The first example of the long help that has arguments and fits in a line.
fn example(command: &Command, name: &str) -> Vec<String> {
    let text = plain(command.get_after_help());
    let start = format!("  {name} ");
    let found = text
        .lines()
        .find(|line| line.starts_with(&start) && line.len() <= WIDTH && !line.ends_with('\\'));
    found.map_or_else(Vec::new, |line| {
        vec!["Example:".into(), line.into(), String::new()]
    })
}

fn label(argument: &Arg) -> String {
    let short = argument
        .get_short()
        .map_or_else(String::new, |letter| format!("-{letter}, "));
    let label = format!("  {short}{argument}");
    // The long help has the optional settings of a device.
    match label.split_once("[,") {
        Some((start, _)) => format!("{start}> "),
        None => label + " ",
    }
}

/// The first sentence of an argument's help, its choices and its default.
fn summary(argument: &Arg) -> String {
    let help = plain(argument.get_help());
    let (text, default) = help.split_at(help.find(" [default: ").unwrap_or(help.len()));
    let mut text = first_sentence(text).replace(" (name or ID)", "");
    if argument.get_action().takes_values() {
        let choices = argument.get_possible_values();
        let choices = choices.iter().filter(|choice| !choice.is_hide_set());
        let choices = Vec::from_iter(choices.map(clap::builder::PossibleValue::get_name));
        if !choices.is_empty() {
            text += &format!(" ({})", choices.join(", "));
        }
        if let ([value], "") = (argument.get_default_values(), default) {
            text += &format!(" [default: {}]", value.to_string_lossy());
        }
    }
    text + default
}

fn first_sentence(text: &str) -> &str {
    text.split_once(". ").map_or(text, |(first, _)| first)
}

/// A label, and a text that is wrapped between `column` and the edge of the screen.
fn row(label: &str, column: usize, text: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = format!("{label:<column$}");
    if !label.is_empty() && label.len() >= column {
        line.push(' ');
    }
    for word in text.split_whitespace() {
        if line.len() + word.len() > WIDTH {
            lines.push(line.trim_end().to_owned());
            line = " ".repeat(column);
        }
        line = line + word + " ";
    }
    lines.push(line.trim_end().to_owned());
    lines
}
