//! The CLI has a folder per subject, and no import cycle between them.

use std::collections::{BTreeMap, BTreeSet};

use crate::tree::{self, Source};
use crate::{Violations, assert_none};

const ROOT: &str = "node/src/cli/";

fn check(sources: &[Source]) -> Violations {
    let mut violations = Violations::new();
    let mut imports: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for Source { path, text } in sources {
        let Some(relative) = path.strip_prefix(ROOT).filter(|name| *name != "mod.rs") else {
            continue;
        };
        let Some((subject, _)) = relative.split_once('/') else {
            violations.push(format!("{path} is not in the folder of a subject"));
            continue;
        };
        let depth = relative.trim_end_matches("/mod.rs").split('/').count();
        if text.contains(&format!("\nuse {}", "super::".repeat(depth))) {
            violations.push(format!("{path} must name other subjects with crate::cli"));
        }
        let used = text.split("crate::cli::").skip(1);
        let used = used.filter_map(|rest| rest.split([':', ';']).next());
        let others = used.filter(|other| *other != subject);
        imports.entry(subject).or_default().extend(others);
    }
    // What remains after removing the subjects that import none of the rest is in a cycle, or imports one.
    while let Some(leaf) = imports
        .iter()
        .find(|(_, used)| used.iter().all(|other| !imports.contains_key(other)))
        .map(|(subject, _)| *subject)
    {
        imports.remove(leaf);
    }
    if !imports.is_empty() {
        violations.push(format!("import cycle in {imports:?}"));
    }
    violations
}

#[test]
fn the_subjects_of_the_cli_form_no_cycle() {
    assert_none(&check(&tree::sources(&["rs"])));
}

#[test]
fn a_cycle_a_loose_file_and_a_hidden_import_are_found() {
    let source = |path: &str, text: &str| Source {
        path: format!("{ROOT}{path}"),
        text: text.into(),
    };
    let vm = || source("vm/mod.rs", "use crate::cli::node::drain;");
    assert_none(&check(&[vm(), source("node/drain.rs", "")]));
    for wrong in [
        source("node/drain.rs", "use crate::cli::vm;"),
        source("node/drain.rs", "\nuse super::super::vm;"),
        source("drain.rs", ""),
    ] {
        assert_eq!(check(&[vm(), wrong]).len(), 1);
    }
}
