//! The options that follow from the declarations of settings.

use std::marker::PhantomData;
use std::path::Path;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use godwit_proto::guest::Kernel;
use godwit_proto::settings::{Effect, Kind, Setting, Unit, Values};
use serde_json::{Value, json};

use super::args::{absolute, one_line, parse_queues};

/// The settings that a command has options for.
pub(crate) trait Declared {
    /// Whether it creates the object, so that defaults matter and nothing can be removed.
    const CREATES: bool = false;

    fn settings() -> impl Iterator<Item = &'static Setting>;
}

/// The values of the options that were given.
#[derive(Debug)]
pub(crate) struct SettingArgs<T> {
    pub(crate) values: Values,
    command: PhantomData<T>,
}

impl<T: Declared> Args for SettingArgs<T> {
    fn augment_args(command: Command) -> Command {
        T::settings().fold(command, |command, setting| {
            let removal = (setting.kind == Kind::Labels && !T::CREATES).then(|| {
                Arg::new(removal_option(setting))
                    .long(removal_option(setting))
                    .value_name("KEY")
                    .action(ArgAction::Append)
                    .help(format!(
                        "Remove what --{} has set; repeatable",
                        setting.option
                    ))
                    .help_heading(setting.group)
            });
            command.arg(option(setting, T::CREATES)).args(removal)
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<T: Declared> FromArgMatches for SettingArgs<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut values = Values::default();
        for setting in T::settings() {
            if setting.kind == Kind::Labels && !T::CREATES {
                let keys = matches.get_many::<String>(removal_option(setting));
                for key in keys.into_iter().flatten() {
                    values.merge(setting, json!({key: null}));
                }
            }
            for value in matches
                .get_many::<Value>(setting.option)
                .into_iter()
                .flatten()
            {
                values.merge(setting, value.clone());
            }
            if setting.kind == Kind::Failover
                && let Some(mut typed) = matches.get_raw(setting.option)
            {
                let has_standby = typed.any(|text| text.as_encoded_bytes().starts_with(b"standby"));
                values.insert("standby", has_standby.into());
            }
        }
        Ok(Self {
            values,
            command: PhantomData,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Clap needs names that live as long as the process.
fn removal_option(setting: &Setting) -> &'static str {
    format!("no-{}", setting.option).leak()
}

fn option(setting: &'static Setting, creates: bool) -> Arg {
    let mut help = setting.description();
    help += match setting.kind {
        Kind::Labels => "; repeatable",
        Kind::Failover => {
            ". Use never, restart[=PRIORITY], or standby[=PRIORITY] to also have a standby"
        }
        _ => "",
    };
    if creates && !setting.default.is_empty() {
        help += &format!(" [default: {}]", setting.default);
    } else if !creates && setting.effect != Effect::Now {
        help += &format!(". Takes effect {}", setting.effect.phrase());
    }
    let option = Arg::new(setting.option)
        .long(setting.option)
        .value_name(placeholder(setting))
        .help(help)
        .help_heading(setting.group)
        .visible_aliases((setting.name == "vcpus").then_some("cpus"))
        .allow_hyphen_values(setting.name == "boot.cmdline");
    match setting.kind {
        Kind::Choice { choices } => {
            let words = choices
                .iter()
                .map(|one| PossibleValue::new(one.word).help(one.help));
            option.value_parser(PossibleValuesParser::new(words).map(Value::from))
        }
        Kind::Labels => option
            .action(ArgAction::Append)
            .value_parser(|text: &str| parse(setting, text)),
        _ => option.value_parser(|text: &str| parse(setting, text)),
    }
}

fn placeholder(setting: &Setting) -> &'static str {
    match setting.kind {
        Kind::Switch => "on|off",
        Kind::Number { unit, .. } => match unit {
            Unit::Count | Unit::Thousandths => "N",
            Unit::Bytes | Unit::BytesPerSecond => "SIZE",
            Unit::Seconds => "DURATION",
        },
        Kind::Choice { .. } => "CHOICE",
        Kind::Text => "TEXT",
        Kind::Labels => "KEY=VALUE",
        Kind::Failover => "POLICY",
        Kind::Order => "IDS",
    }
}

/// The daemon checks ranges, except where released commands have reported a usage error.
fn parse(setting: &Setting, text: &str) -> Result<Value, String> {
    let is_word = match setting.name {
        "boot.kernel" => text == Kernel::FIRST_DISK && !Path::new(text).is_file(),
        "firmware" => matches!(text, "auto" | "bios"),
        _ => false,
    };
    Ok(match setting.name {
        "boot.kernel" | "boot.initrd" | "firmware" if !is_word && !text.is_empty() => {
            absolute(text).map_err(|error| error.message)?.into()
        }
        "boot.cmdline" => one_line(text).unwrap_or_default().into(),
        name if name.starts_with("overcommit.") && setting.kind.parse(text)? == 0 => {
            return Err("use a number such as 4 or 1.5".into());
        }
        "queues" => parse_queues(text)?.into(),
        "tuning.start_priority" => text.parse::<u8>().map_err(|_| "use 0 to 255")?.into(),
        "failover" => setting
            .kind
            .parse(&text.replacen("standby", "restart", 1))?,
        _ => setting.kind.parse(text)?,
    })
}

/// For a deferred command with headings, which inherits the daemon's options before it has its own.
pub(crate) trait GlobalOptions {
    /// Shows them at the end of the help.
    fn global_options_last(self) -> Self;
}

impl GlobalOptions for clap::Command {
    fn global_options_last(self) -> Self {
        let global = self.get_arguments().filter(|option| option.is_global_set());
        let ids = Vec::from_iter(global.map(|option| option.get_id().clone()));
        // `mut_arg` also moves an option to the end.
        ids.iter()
            .fold(self, |command, id| command.mut_arg(id, |option| option))
    }
}
