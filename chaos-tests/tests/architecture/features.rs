//! `cargo run` and `cargo test --workspace` enable the same features. One difference makes Cargo compile that crate,
//! and all that depend on it, a second time.

use std::collections::BTreeSet;

use crate::{Violations, assert_none, tree};

/// Compares two outputs of `cargo tree`, with a line for each crate and its features.
fn check(binary: &str, tests: &str) -> Violations {
    fn crates(tree: &str) -> BTreeSet<&str> {
        let lines = tree.lines();
        lines.map(|line| line.trim_end_matches(" (*)")).collect()
    }
    crates(binary)
        .difference(&crates(tests))
        .map(|line| {
            format!("{line}: the tests enable more features; enable them for the binary too")
        })
        .collect()
}

#[test]
fn the_tests_reuse_every_crate_that_the_binary_was_built_from() {
    let list = |selection| {
        tree::cargo(&format!(
            "tree --color never --prefix none --format {{p}}[{{f}}] {selection}"
        ))
    };
    let binary = list("--edges no-dev");
    assert!(binary.contains("\nrustix "), "{binary}");
    assert_none(&check(&binary, &list("--workspace")));
}

#[test]
fn a_feature_that_only_the_tests_enable_is_found() {
    assert_none(&check("a v1[fs]\na v1[fs] (*)", "a v1[fs]\nb v1[]"));
    assert_eq!(check("a v1[fs]", "a v1[fs,pty]").len(), 1);
}
