//! Warns about options that have no effect in their combination, and about sizes that seem to lack a unit.
//! Rejecting them would break scripts for earlier releases.

use std::collections::BTreeMap;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, FromArgMatches};

use crate::cli::common::format::Format;
use crate::cli::common::output::Output;
use crate::cli::{Cli, help};

/// A command, some of its options, and the options `with` one of which, or `without` all of which, those have no effect.
#[rustfmt::skip]
const UNUSED: [[&str; 4]; 8] = [
    ["vm create", "force timeout", "with", "no-start"],
    ["vm import", "timeout detach", "without", "start"],
    ["vm set", "migrate force", "without", "vcpus memory queues"],
    ["vm migrate", "throttle-start throttle-step throttle-max downtime-limit bandwidth", "with", "dry-run"],
    ["node drain", "parallel bandwidth retain timeout wait", "with", "plan pause resume abort"],
    ["cluster rebalance", "strategy force", "with", "pause resume abort history"],
    ["cluster roll", "run by reboots settle force", "with", "abort"],
    ["apply", "stale", "without", "dry-run"],
];

/// Parses the command line, and prints the warnings.
pub(crate) fn parse() -> Cli {
    let (mut program, matches) = help::matches_or_exit();
    let used = Used::of(&program, &matches);
    let format = match used.is_given("json") {
        true => Some(&Format::Json),
        false => used.matches.try_get_one("output").ok().flatten(),
    };
    let output = Output {
        format: format.copied().unwrap_or_default(),
    };
    for text in used.warnings() {
        output.warn(&text);
    }
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut program).exit())
}

/// The subcommand that runs.
struct Used<'a> {
    name: String,
    command: &'a Command,
    matches: &'a ArgMatches,
}

impl<'a> Used<'a> {
    fn of(mut command: &'a Command, mut matches: &'a ArgMatches) -> Self {
        let mut words = Vec::new();
        while let Some((word, inner)) = matches.subcommand()
            && let Some(found) = command.find_subcommand(word)
        {
            words.push(word);
            (command, matches) = (found, inner);
        }
        Self {
            name: words.join(" "),
            command,
            matches,
        }
    }

    fn warnings(&self) -> Vec<String> {
        let mut rows = Vec::from_iter(UNUSED.into_iter().filter(|row| row[0] == self.name));
        // A migration's timeout limits the migration, and not the wait for it.
        if self.name != "vm migrate" {
            rows.push(["", "timeout", "with", "detach"]);
        }
        let mut warnings = Vec::new();
        for [_, options, relation, others] in rows {
            let other = others.split(' ').find(|other| self.is_given(other));
            let cause = match (relation, other) {
                ("with", Some(other)) => other.to_owned(),
                ("without", None) => others.replace(' ', " or --"),
                _ => continue,
            };
            let given = options.split(' ').filter(|option| self.is_given(option));
            warnings.extend(
                given.map(|option| format!("--{option} has no effect {relation} --{cause}")),
            );
        }
        for option in self.command.get_arguments() {
            if let Some(number) = self.size_without_unit(option) {
                let name = option
                    .get_long()
                    .map_or_else(|| "size".into(), |long| format!("--{long}"));
                warnings.push(format!(
                    "{name} {number} means {number} bytes; for more, add a unit, as in {number}M or {number}G"
                ));
            }
            if let (Some(long), Some(key)) = (option.get_long(), self.repeated_key(option)) {
                warnings.push(format!(
                    "--{long} has several values for {key}, but only one can apply"
                ));
            }
        }
        let labels = self.values("label");
        for (key, _) in labels.iter().filter_map(|label| label.split_once('=')) {
            if self.values("no-label").contains(&key) {
                warnings.push(format!(
                    "--label and --no-label both name {key}, but only one can apply"
                ));
            }
            if key == "stop-grace" && self.is_given(key) {
                warnings.push(format!("--{key} overrides the label {key}"));
            }
        }
        warnings
    }

    /// A bare number that is too small to be meant as bytes.
    fn size_without_unit(&self, option: &Arg) -> Option<&'a str> {
        let forms = option.get_value_names()?;
        forms.first().filter(|form| form.starts_with("SIZE"))?;
        let mut values = self.matches.get_raw(option.get_id().as_str())?;
        let text = values.next()?.to_str()?;
        let size: u64 = text.parse().ok()?;
        (1..1 << 20).contains(&size).then_some(text)
    }

    fn repeated_key(&self, option: &Arg) -> Option<String> {
        let form = option.get_value_names()?.first()?.as_str();
        let mut values = self.values(option.get_long()?).into_iter();
        let pair = |text: &'a str| {
            text.split_once('=')
                .map(|(key, value)| (key.to_owned(), value))
        };
        if ["KEY=", "ID=", "OLD=", "STORAGE=", "[SOURCE="]
            .iter()
            .any(|start| form.starts_with(start))
        {
            conflict(values.filter_map(pair))
        } else if form.contains("[,") {
            // Each value is a device with its settings.
            values.find_map(|device| conflict(device.split(',').filter_map(pair)))
        } else if option.get_long() == Some("publish") {
            let ports = Vec::from_iter(values.filter_map(|text| {
                let port = text
                    .parse::<godwit_proto::cluster::PortMapping>()
                    .ok()?
                    .as_label()?;
                Some((
                    format!("{}/{}", port.host_port, port.protocol.name()),
                    port.guest_port.to_string(),
                ))
            }));
            conflict(
                ports
                    .iter()
                    .map(|(host, guest)| (host.clone(), guest.as_str())),
            )
        } else {
            None
        }
    }

    /// The ID of an option, if it is on the command line.
    fn given(&self, long: &str) -> Option<&'a str> {
        let mut options = self.command.get_arguments();
        let option = options.find(|option| option.get_long() == Some(long))?;
        Some(option.get_id().as_str())
            .filter(|id| self.matches.value_source(id) == Some(ValueSource::CommandLine))
    }

    fn is_given(&self, long: &str) -> bool {
        self.given(long).is_some()
    }

    fn values(&self, long: &str) -> Vec<&'a str> {
        let values = self.given(long).and_then(|id| self.matches.get_raw(id));
        let values = values.into_iter().flatten();
        values.filter_map(std::ffi::OsStr::to_str).collect()
    }
}

/// A key that has two different values.
fn conflict<'a>(mut pairs: impl Iterator<Item = (String, &'a str)>) -> Option<String> {
    let mut seen = BTreeMap::new();
    let found = pairs.find(|(key, value)| {
        seen.insert(key.clone(), *value)
            .is_some_and(|first| first != *value)
    });
    found.map(|(key, _)| key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_without_an_effect_are_named() {
        let mut program = help::program();
        for [name, options, _, others] in UNUSED {
            let command = name
                .split(' ')
                .try_fold(&program, |command, word| command.find_subcommand(word))
                .unwrap();
            for long in options.split(' ').chain(others.split(' ')) {
                let mut known = command.get_arguments().map(Arg::get_long);
                assert!(known.any(|one| one == Some(long)), "{name} --{long}");
            }
        }
        for (line, expected) in [
            (
                "vm create v --label a=1 --label a=1 --net n,id=a --net n,id=b --publish 53 --publish 53/udp",
                "",
            ),
            ("vm migrate v --detach --timeout 9", ""),
            ("node drain a --pause", ""),
            (
                "vm set v --memory 1073741824 --min-memory 0 --net-limit 512B",
                "",
            ),
            ("volume create v --size 512", "--size 512 means 512 bytes"),
            ("pool create p --size 20", "--size 20 means 20 bytes"),
            (
                "vm start v --detach --timeout 9",
                "--timeout has no effect with --detach",
            ),
            (
                "node drain a --resume --parallel 2",
                "--parallel has no effect with --resume",
            ),
            (
                "vm set v --label a=1 --migrate",
                "--migrate has no effect without --vcpus or",
            ),
            (
                "vm create v --label a=1 --label a=2",
                "--label has several values for a",
            ),
            ("vm stop -l a=1,a=2", "--selector has several values for a"),
            (
                "security-group create g --guests a=1 --guests a=2",
                "--guests has several",
            ),
            (
                "vm create v --net n,id=a,id=b",
                "--net has several values for id",
            ),
            (
                "vm create v --publish 80 --publish 80:81/tcp",
                "--publish has several values for 80/tcp",
            ),
            ("vm import f --disk a=/x --disk a=/y", "--disk has several"),
            (
                "vm set v --label a=1 --no-label a",
                "--label and --no-label",
            ),
        ] {
            let matches = program
                .try_get_matches_from_mut(format!("godwit {line}").split(' '))
                .unwrap();
            let found = Used::of(&program, &matches).warnings().concat();
            assert!(
                found.starts_with(expected) && found.is_empty() == expected.is_empty(),
                "{line}: {found}"
            );
        }
    }
}
