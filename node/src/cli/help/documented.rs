//! Tests that the commands in the documents are commands of this program.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Parser;
use clap::error::ErrorKind;

use crate::cli::Cli;

/// Words that end a shell command or redirect its output.
const ENDS: [&str; 9] = ["|", "||", "&&", ";", "&", ">", ">>", "2>", "<"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The documents below `directory`.
fn documents(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let found = paths.flat_map(|path| match path.is_dir() {
        true => documents(&path),
        false => vec![path],
    });
    found
        .filter(|path| path.extension().is_some_and(|end| end == "md"))
        .collect()
}

/// The lines of the shell examples in `text`, without output. Continued lines are joined.
fn shell_lines(text: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut block: Option<&str> = None;
    let mut begun = String::new();
    for line in text.lines() {
        if let Some(language) = line.trim_start().strip_prefix("```") {
            block = block.is_none().then_some(language.trim());
            continue;
        }
        let typed = match block {
            Some("sh" | "bash") => Some(line),
            Some("console") if begun.is_empty() => line.strip_prefix("$ "),
            Some("console") => Some(line),
            _ => None,
        };
        let Some(typed) = typed else { continue };
        match typed.strip_suffix('\\') {
            Some(part) => begun.push_str(part),
            None => lines.push(std::mem::take(&mut begun) + typed),
        }
    }
    lines
}

/// The arguments of each call of this program in a line, the program's name first.
fn calls(line: &str) -> Vec<Vec<String>> {
    let words = shlex::split(line).unwrap_or_else(|| panic!("a quote is open: {line}"));
    let commands = words.split(|word| ENDS.contains(&word.as_str()));
    let calls = commands.filter_map(|command| {
        let is_before = |word: &&String| *word == "sudo" || word.contains('=');
        let before = command.iter().take_while(is_before).count();
        let command = &command[before..];
        match command.first()?.as_str() {
            "godwit" => Some(command.to_vec()),
            "cargo" if command.get(1)? == "run" && !command.contains(&"--bin".to_owned()) => {
                let at = command.iter().position(|word| word == "--")?;
                let arguments = command[at + 1..].iter().cloned();
                Some(
                    std::iter::once("godwit".to_owned())
                        .chain(arguments)
                        .collect(),
                )
            }
            _ => None,
        }
    });
    calls.collect()
}

#[test]
fn every_command_in_the_documents_is_understood() {
    let mut paths = vec![root().join("README.md"), root().join("deploy/README.md")];
    paths.extend(documents(&root().join("docs")));
    let mut count = 0;
    let mut wrong = Vec::new();
    for path in paths {
        let text = fs::read_to_string(&path).unwrap();
        for call in shell_lines(&text).iter().flat_map(|line| calls(line)) {
            count += 1;
            match Cli::try_parse_from(&call) {
                Err(error)
                    if !matches!(
                        error.kind(),
                        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion
                    ) =>
                {
                    wrong.push(format!("{}: {}\n{error}", path.display(), call.join(" ")));
                }
                _ => {}
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count > 20, "only {count} commands were found");
}

#[test]
fn commands_are_found_wherever_a_line_has_them() {
    let text = "```sh\nA=b sudo godwit vm list \\\n  --json | jq . # all\ncargo run -- demo\n```\n\
                ```console\n$ godwit node list\ngodwit is no command here\n```\n```\ngodwit x\n```";
    let found: Vec<_> = shell_lines(text)
        .iter()
        .flat_map(|line| calls(line))
        .collect();
    let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let wanted = ["godwit vm list --json", "godwit demo", "godwit node list"];
    assert_eq!(found, wanted.map(words));
}
