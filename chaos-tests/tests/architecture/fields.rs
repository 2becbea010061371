//! The names of added fields are unique. Two fields with one name would read each other's stored values.

use std::collections::BTreeSet;

use crate::{Violations, assert_none, tree};

fn check_names<'a>(texts: impl Iterator<Item = &'a str>) -> Violations {
    let attributes = texts
        .flat_map(str::lines)
        .filter(|line| line.trim_start().starts_with("#[rkyv("));
    let names = attributes.filter_map(|line| line.split_once("name(\"")?.1.split('"').next());
    let mut seen = BTreeSet::new();
    let repeated = names.filter(|name| !seen.insert(*name));
    repeated
        .map(|name| format!("two added fields are named {name}"))
        .collect()
}

#[test]
fn no_two_added_fields_have_the_same_name() {
    let sources = tree::sources(&["rs"]);
    assert_none(&check_names(
        sources.iter().map(|source| source.text.as_str()),
    ));
}

#[test]
fn a_repeated_field_name_is_found() {
    let field = r#"    #[rkyv(with = Optional<{ field::name("a.b") }>)]"#;
    assert_eq!(check_names([field, field].into_iter()).len(), 1);
}
