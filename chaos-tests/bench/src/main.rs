//! `bench SUBJECT [--quick] [--runs N] [--json] [--only PART] [--baseline BINARY]`: see `docs/benchmarks.md`.

use std::path::PathBuf;
use std::process::ExitCode;

use godwit_bench::{Bench, Subject, control};

const USAGE: &str = "\
usage: bench SUBJECT [--quick] [--runs N] [--json] [--only PART] [--baseline BINARY]
  --quick     run fewer repetitions; finishes in minutes
  --runs      the number of runs of a comparison, at full size
  --json      print the results as one JSON document
  --only      run only the parts whose name contains PART
  --baseline  an earlier version's godwit, for the parts `virtio-blk`, `no gain`, `idle` of `disks`, and `mesh`
GODWIT_BIN names a godwit binary to measure instead of a new release build.";

/// How it is used, with the subjects and their parts.
fn usage() -> String {
    let mut text = format!("{USAGE}\nsubjects and their parts:\n");
    for (name, subject) in Subject::ALL {
        text += &format!("  {name}: {}\n", subject.parts().join("; "));
    }
    text
}

/// Translates former part names, so that `--only` still accepts them.
fn current_name(part: &str) -> String {
    part.replace("blackout", "downtime")
        .replace("loop", "worker")
        .replace("move", "migration")
}

/// A wrong command line.
const USAGE_ERROR: u8 = 2;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // Not for use by hand: a voter of the subject `control`.
    if let [first, rest @ ..] = arguments.as_slice()
        && first == "voter"
    {
        return match control::run_voter(rest) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("bench voter: {error}");
                ExitCode::FAILURE
            }
        };
    }
    let (mut subject, mut quick, mut json, mut only) = (None, false, false, String::new());
    let (mut baseline, mut turns) = (None, None);
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        match (argument.as_str(), Subject::named(&argument)) {
            ("--quick", _) => quick = true,
            ("--runs", _) => {
                turns = arguments.next().and_then(|text| text.parse().ok());
                if turns.is_none() {
                    eprintln!("bench: --runs needs a positive number");
                    return ExitCode::from(USAGE_ERROR);
                }
            }
            ("--json", _) => json = true,
            ("--only", _) => only = current_name(&arguments.next().unwrap_or_default()),
            ("--baseline", _) => {
                baseline = Some(PathBuf::from(arguments.next().unwrap_or_default()));
            }
            ("--help" | "-h", _) => {
                print!("{}", usage());
                return ExitCode::SUCCESS;
            }
            (_, Some(named)) if subject.is_none() => subject = Some(named),
            _ => {
                eprintln!("bench: unknown argument {argument:?}\n{}", usage());
                return ExitCode::from(USAGE_ERROR);
            }
        }
    }
    let Some(subject) = subject else {
        eprint!("{}", usage());
        return ExitCode::from(USAGE_ERROR);
    };
    if !subject.parts().iter().any(|part| part.contains(&only)) {
        let parts = subject.parts().join(", ");
        eprintln!("bench: no part matches {only:?}; available parts: {parts}");
        return ExitCode::from(USAGE_ERROR);
    }
    if let Some(path) = baseline.as_ref().filter(|path| !path.is_file()) {
        eprintln!("bench: --baseline {path:?} is not a file");
        return ExitCode::from(USAGE_ERROR);
    }
    let mut bench = match Bench::prepare(subject, quick, &only) {
        Ok(bench) => bench,
        Err(error) => {
            eprintln!("bench: {error}");
            return ExitCode::FAILURE;
        }
    };
    (bench.baseline, bench.turns) = (baseline, turns);
    let document = bench.measure(subject);
    if json {
        match serde_json::to_string_pretty(&document) {
            Ok(text) => println!("{text}"),
            Err(error) => {
                eprintln!("bench: {error}");
                return ExitCode::FAILURE;
            }
        }
    } else {
        print!("{}", document.table());
    }
    // A missed aim is a result; only what was not measured is a failure.
    if document.failures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
