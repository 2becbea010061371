//! `godwit completions`: what a shell needs to complete this program's command line.

use std::process::ExitCode;

use clap::{Args, CommandFactory};
use clap_complete::{Shell, generate};

use crate::cli::Cli;
use crate::cli::common::output::Output;
use crate::cli::common::session::print;

/// The generated scripts of bash and zsh define this function. It is renamed, and called where there are no names.
const FUNCTION: &str = "_godwit() {";

const BASH: &str = r#"_godwit() {
    COMPREPLY=()
    local name
    while read -r name; do
        COMPREPLY+=("$name")
    done < <("${COMP_WORDS[0]}" complete-names -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null)
    ((${#COMPREPLY[@]})) || _godwit_syntax "$@"
}

_godwit_syntax() {"#;

const ZSH: &str = r#"_godwit() {
    local -a names
    names=(${(f)"$("${(Q)words[1]}" complete-names -- "${(@Q)words[2,CURRENT-1]}" "$PREFIX" 2>/dev/null)"})
    if (( $#names )); then
        compset -P '--*='
        compadd -a names
    else
        _godwit_syntax "$@"
    fi
}

_godwit_syntax() {"#;

const FISH: &str = r#"
function __fish_godwit_has_names
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    set -l option (string match -r -- '^--[^=]*=' "$current")
    command -q -- $words[1]; or return
    set -g __fish_godwit_names "$option"(command $words[1] complete-names -- $words[2..] "$current" 2>/dev/null)
    set -q __fish_godwit_names[1]
end
"#;
const FISH_RULE: &str =
    "complete -c godwit -n __fish_godwit_has_names -f -a '$__fish_godwit_names'";

/// Generate a shell completion script
///
/// To enable completion in the current shell, run `source <(godwit completions bash)`. The Debian package installs
/// completions for bash, zsh and fish. In those shells, the names of VMs, nodes and images are completed too.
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
    let script = String::from_utf8(script).expect("names and help are text");
    match shell {
        Shell::Bash => script.replacen(FUNCTION, BASH, 1),
        Shell::Zsh => script.replacen(FUNCTION, ZSH, 1),
        Shell::Fish => {
            // A rule applies to the value of an option only if it names that.
            let options = Vec::from_iter(super::names::long_options(&program)).join(" -l ");
            format!("{script}{FISH}\n{FISH_RULE}\n{FISH_RULE} -r -l {options}\n")
        }
        _ => script,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shells_complete_the_commands_that_the_help_lists() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = script(shell);
            for listed in [
                "cluster",
                "migrate",
                "completions",
                "failover",
                "complete-names --",
            ] {
                assert!(script.contains(listed), "{shell} does not know {listed}");
            }
            for hidden in ["look-at-disk", "keep-memory", "man-pages"] {
                assert!(!script.contains(hidden), "{shell} offers {hidden}");
            }
        }
    }
}
