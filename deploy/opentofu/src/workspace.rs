//! What OpenTofu's working directory shows and the protocol does not: the whole state, and `create_before_destroy`.
//!
//! These hints only choose between an error and a warning in a plan. They never permit a change.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use crate::schema::Kind;
use crate::value::{items, text};

/// The text of the local state that has `object`. A remote or an encrypted state is out of reach.
pub(crate) fn state_with(object: &Value) -> Option<String> {
    let selected =
        std::env::var("TF_WORKSPACE").or_else(|_| fs::read_to_string(".terraform/environment"));
    let path = match selected.as_deref().map(str::trim) {
        Ok("" | "default") | Err(_) => "terraform.tfstate".into(),
        Ok(name) => format!("terraform.tfstate.d/{name}/terraform.tfstate"),
    };
    fs::read_to_string(path)
        .ok()
        .filter(|state| manages(state, object))
}

/// Whether a resource of `state` has the ID of `object`. A reference to it does not count.
pub(crate) fn manages(state: &str, object: &Value) -> bool {
    ["", " "]
        .iter()
        .any(|space| state.contains(&format!("\"id\":{space}{}", object["id"])))
}

/// The file in which a resource that can have this name sets `create_before_destroy`.
pub(crate) fn creates_first(kind: Kind, name: &str) -> Option<PathBuf> {
    let modules = fs::read(".terraform/modules/modules.json").unwrap_or_default();
    let modules: Value = serde_json::from_slice(&modules).unwrap_or_default();
    let directories = items(&modules["Modules"])
        .iter()
        .map(|module| text(&module["Dir"]));
    directories
        .chain(["."])
        .flat_map(entries)
        .filter(|file| {
            file.extension()
                .is_some_and(|end| end == "tf" || end == "tofu")
        })
        .find(|file| fs::read_to_string(file).is_ok_and(|source| declares(&source, kind, name)))
}

fn entries(directory: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

fn declares(source: &str, kind: Kind, name: &str) -> bool {
    let mut parts = source.split("/*");
    let mut code = format!("\n{}", parts.next().unwrap_or_default());
    code.extend(parts.map(|part| part.split_once("*/").map_or(part, |(_, rest)| rest)));
    code.retain(|c| !matches!(c, ' ' | '\t'));
    let header = format!("{}\"", kind.resource());
    let mut blocks = code
        .split("\nresource\"")
        .filter(|block| block.starts_with(&header));
    blocks.any(|block| {
        let value = |key: &str| {
            block
                .lines()
                .find_map(|line| line.trim_start_matches("lifecycle{").strip_prefix(key))
        };
        let quoted = value("name=")
            .and_then(|value| value.strip_prefix('"'))
            .unwrap_or_default();
        let (literal, rest) = quoted.split_at(quoted.find(['"', '$', '%']).unwrap_or(0));
        let can_be_meant = if rest.starts_with('"') {
            literal == name
        } else {
            // Nothing is destroyed ahead of a VM, so a doubt about one needs only a warning.
            kind != Kind::Vm && !literal.is_empty() && name.starts_with(literal)
        };
        can_be_meant && value("create_before_destroy=true").is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_resource_that_can_have_the_name_counts() {
        let set = "lifecycle { create_before_destroy = true }";
        for (name, rest, expected) in [
            ("\"d0\"", set.to_owned(), true),
            ("\"d${count.index}\"", set.replace('{', "{\n"), true),
            ("var.name", set.to_owned(), false),
            ("\"d\"", set.to_owned(), false),
            ("\"e${count.index}\"", set.to_owned(), false),
            ("\"d0\"", set.replace("true", "false"), false),
            ("\"d0\"", format!("# {set}"), false),
            ("\"d0\"", format!("/*\n{set}\n*/"), false),
            (
                "\"d0\"",
                format!("}}\nresource \"a\" \"b\" {{\n{set}"),
                false,
            ),
        ] {
            let source =
                format!("resource \"godwit_volume\" \"d\" {{\n name = {name}\n {rest}\n}}");
            assert_eq!(declares(&source, Kind::Volume, "d0"), expected, "{source}");
        }
    }
}
