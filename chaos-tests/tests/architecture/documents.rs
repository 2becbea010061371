//! Documents: links lead somewhere, and decisions have a number, a title and a text.

use std::collections::{BTreeMap, BTreeSet};

use crate::tree::Source;
use crate::{Violations, assert_none, tree};

/// The directory with a page of decisions for each subsystem.
const DECISIONS: &str = "docs/decisions/";

/// The targets of a document's links, with their lines; code is not looked into.
fn links(text: &str) -> Vec<(usize, String)> {
    let mut links = Vec::new();
    let mut fenced = false;
    for (line, text) in text.lines().enumerate() {
        if text.trim_start().starts_with("```") {
            fenced = !fenced;
        }
        if fenced {
            continue;
        }
        // Code between backticks is every second part.
        let prose: String = text.split('`').step_by(2).collect::<Vec<_>>().join("_");
        for (at, mark) in prose.match_indices("](") {
            if let Some((target, _)) = prose[at + mark.len()..].split_once(')') {
                links.push((line + 1, target.to_owned()));
            }
        }
    }
    links
}

/// The anchors of a document: its headings as web pages of repositories name them.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter_map(|line| line.strip_prefix('#'));
    headings
        .map(|heading| {
            let heading = heading.trim_start_matches('#').trim().to_lowercase();
            let kept = heading
                .chars()
                .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
            kept.map(|c| if c == ' ' { '-' } else { c }).collect()
        })
        .collect()
}

/// `folder` and a relative path, without `.` and `..`; `None` when it leaves the repository.
fn resolve(folder: &str, relative: &str) -> Option<String> {
    let mut parts: Vec<&str> = folder.split('/').filter(|part| !part.is_empty()).collect();
    for part in relative.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

fn check_links(documents: &[Source], paths: &BTreeSet<String>) -> Violations {
    let text_of = BTreeMap::from_iter(documents.iter().map(|d| (&d.path, &d.text)));
    let exists = |path: &str| {
        let folder = format!("{path}/");
        paths.contains(path) || path.is_empty() || paths.iter().any(|p| p.starts_with(&folder))
    };
    let mut violations = Vec::new();
    for document in documents {
        let folder = document
            .path
            .rsplit_once('/')
            .map_or("", |(folder, _)| folder);
        for (line, target) in links(&document.text) {
            if target.contains("://") {
                continue;
            }
            let (relative, anchor) = target.split_once('#').unwrap_or((&target, ""));
            let path = match relative {
                "" => Some(document.path.clone()),
                relative => resolve(folder, relative),
            };
            let found = path.filter(|path| exists(path)).is_some_and(|path| {
                anchor.is_empty()
                    || text_of
                        .get(&path)
                        .is_some_and(|t| anchors(t).contains(anchor))
            });
            if !found {
                violations.push(format!("{}:{line}: {target} leads nowhere", document.path));
            }
        }
    }
    violations
}

/// Decisions are sections `## N. Title` with a text. Their numbers are unique across all pages, in
/// any order, and may have gaps.
fn check_decisions(pages: &[Source]) -> Violations {
    let mut violations = Vec::new();
    let mut numbers = BTreeSet::new();
    for Source { path, text } in pages {
        if !text.contains("\n## ") {
            violations.push(format!("{path} has no decisions"));
        }
        for section in text.split("\n## ").skip(1) {
            let (heading, body) = section.split_once('\n').unwrap_or((section, ""));
            let (number, title) = heading.split_once(". ").unwrap_or((heading, ""));
            let Ok(number) = number.parse::<u32>() else {
                violations.push(format!("{path}: {heading:?} has no number"));
                continue;
            };
            if !numbers.insert(number) {
                violations.push(format!("{path}: {number} is used more than once"));
            }
            if title.trim().is_empty() {
                violations.push(format!("{path}: {number} has no title"));
            }
            if body.trim().is_empty() {
                violations.push(format!("{path}: {number} has no text"));
            }
        }
    }
    violations
}

#[test]
fn every_link_leads_somewhere() {
    let paths = tree::paths().into_iter().collect();
    assert_none(&check_links(&tree::sources(&["md"]), &paths));
}

#[test]
fn every_decision_has_a_number_a_title_and_a_text() {
    let mut pages = tree::sources(&["md"]);
    pages.retain(|page| {
        page.path
            .strip_prefix(DECISIONS)
            .is_some_and(|name| name != "README.md")
    });
    assert!(!pages.is_empty(), "{DECISIONS} has no pages");
    assert_none(&check_decisions(&pages));
}

pub(crate) fn document(path: &str, text: &str) -> Source {
    Source {
        path: path.into(),
        text: text.into(),
    }
}

#[test]
fn a_link_that_leads_nowhere_is_found() {
    let paths: BTreeSet<_> = ["docs/a.md", "docs/b.md", "vmm/src/lib.rs"]
        .map(String::from)
        .into();
    let check = |link: &str| {
        let source = document("docs/a.md", &format!("## Me\nsee [x]({link})"));
        let target = document("docs/b.md", "# The *one* thing\n");
        check_links(&[source, target], &paths)
    };
    for good in [
        "b.md",
        "../vmm",
        "../vmm/src/lib.rs",
        "b.md#the-one-thing",
        "https://example.org/x",
        "#me",
    ] {
        assert_none(&check(good));
    }
    for bad in [
        "c.md",
        "../../b.md",
        "../vm",
        "b.md#other",
        "/docs/b.md",
        "#you",
    ] {
        assert_eq!(check(bad), [format!("docs/a.md:2: {bad} leads nowhere")]);
    }
    assert!(links("`[x](no)`\n```\n[x](no)\n```\n").is_empty());
}

#[test]
fn a_decision_that_is_misnumbered_untitled_or_empty_is_found() {
    let good = "# A\n\n## 5. Five\n\nText.\n\n## 3. Three\n\nText.\n";
    assert_none(&check_decisions(&[document("a.md", good)]));
    for bad in [
        "# B\n\nText.\n",
        "# B\n\n## One\n\nText.\n",
        "# B\n\n## 1. \n\nText.\n",
        "# B\n\n## 1. One\n\n## 2. Two\n\nText.\n",
        "# B\n\n## 1. One\n",
        "# B\n\n## 1. One\n\nText.\n\n## 1. Again\n\nText.\n",
        "# B\n\n## 3. On the other page too\n\nText.\n",
    ] {
        let pages = [document("a.md", good), document("b.md", bad)];
        assert_eq!(check_decisions(&pages).len(), 1, "{bad}");
    }
}
