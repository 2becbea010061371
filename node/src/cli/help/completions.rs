//! `godwit completions`: what a shell needs to complete this program's command line.

use std::process::ExitCode;

use clap::{Args, CommandFactory};
use clap_complete::{Shell, generate};

use crate::cli::Cli;
use crate::cli::common::output::Output;
use crate::cli::common::session::print;

/// Generate a shell completion script
///
/// To enable completion in the current shell, run `source <(godwit completions bash)`. The Debian package installs
/// completions for bash, zsh and fish.
#[derive(Args, Debug)]
pub(crate) struct Completions {
    /// Shell to generate the script for
    shell: Shell,
}

impl Completions {
    pub(crate) fn execute(&self) -> ExitCode {
        Output::default().finish(print(&script(self.shell)))
    }
}

fn script(shell: Shell) -> String {
    let program = Cli::command();
    // Generators also offer hidden commands.
    let visible = program
        .get_subcommands()
        .filter(|command| !command.is_hide_set());
    let mut program = clap::Command::new("godwit")
        .version(env!("CARGO_PKG_VERSION"))
        .subcommands(visible.cloned());
    let mut script = Vec::new();
    generate(shell, &mut program, "godwit", &mut script);
    String::from_utf8(script).expect("names and help are text")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shells_complete_the_commands_that_the_help_lists() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = script(shell);
            for listed in ["cluster", "migrate", "completions", "failover"] {
                assert!(script.contains(listed), "{shell} does not know {listed}");
            }
            for hidden in ["look-at-disk", "keep-memory", "man-pages"] {
                assert!(!script.contains(hidden), "{shell} offers {hidden}");
            }
        }
    }
}
