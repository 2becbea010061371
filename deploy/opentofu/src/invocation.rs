//! What the user has asked OpenTofu for.
//!
//! Both `destroy` and `-replace` begin with an ordinary plan, which the protocol does not tell from any other. Only OpenTofu's
//! command line does. If that is unreadable, the provider is stricter, and never more destructive.

use std::collections::BTreeSet;
use std::os::unix::process::parent_id;

use crate::schema::Kind;

pub(crate) struct Invocation(Vec<String>);

impl Invocation {
    pub(crate) fn of_parent() -> Self {
        let line = std::fs::read(format!("/proc/{}/cmdline", parent_id())).unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&line))
    }

    fn parse(line: &str) -> Self {
        let words = line.split('\0').skip(1);
        let word = |word: &str| {
            word.strip_prefix("--")
                .map_or_else(|| word.to_owned(), |rest| format!("-{rest}"))
        };
        Self(words.map(word).collect())
    }

    pub(crate) fn is_command(&self, name: &str) -> bool {
        let command = self.0.iter().find(|word| !word.starts_with('-'));
        command.is_some_and(|command| command == name)
    }

    pub(crate) fn is_destroy(&self) -> bool {
        self.is_command("destroy") || self.0.iter().any(|word| word == "-destroy")
    }

    /// Whether the plan leaves resources out.
    pub(crate) fn is_partial(&self) -> bool {
        self.0
            .iter()
            .any(|word| word.starts_with("-target") || word.starts_with("-exclude"))
    }

    /// How many resources of this kind `-replace` names. The provider never learns which ones have those addresses.
    pub(crate) fn replacements(&self, kind: Kind) -> usize {
        let addresses = self.0.windows(2).filter_map(|pair| match pair[0].as_str() {
            "-replace" => Some(pair[1].as_str()),
            _ => pair[1].strip_prefix("-replace="),
        });
        let own =
            addresses.filter(|address| address.split('.').any(|part| part == kind.resource()));
        own.collect::<BTreeSet<_>>().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_and_options_count() {
        for (line, expected) in [
            ("", (false, false)),
            ("tofu -chdir=a destroy", (true, false)),
            ("tofu plan --destroy", (true, false)),
            ("tofu plan -out destroy -target godwit_vm.a", (false, false)),
            ("tofu plan -replace=godwit_volume.a", (false, false)),
            ("tofu apply -replace module.m.godwit_vm.a[0]", (false, true)),
        ] {
            let found = Invocation::parse(&line.replace(' ', "\0"));
            assert_eq!(
                (found.is_destroy(), found.replacements(Kind::Vm) == 1),
                expected,
                "{line}"
            );
        }
    }
}
