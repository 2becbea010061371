//! Documents: links lead somewhere, and decisions have a number, a title and a text.

use std::collections::{BTreeMap, BTreeSet};

use crate::tree::Source;
use crate::{Violations, assert_none, tree};

/// The page with all decisions.
const DECISIONS: &str = "docs/decisions.md";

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
        for (_, rest) in prose
            .match_indices("](")
            .map(|(at, mark)| prose.split_at(at + mark.len()))
        {
            if let Some((target, _)) = rest.split_once(')') {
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
    let text_of: BTreeMap<_, _> = documents
        .iter()
        .map(|d| (d.path.as_str(), d.text.as_str()))
        .collect();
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
                        .get(path.as_str())
                        .is_some_and(|t| anchors(t).contains(anchor))
            });
            if !found {
                violations.push(format!("{}:{line}: {target} leads nowhere", document.path));
            }
        }
    }
    violations
}

/// Decisions are sections `### N. Title` with a text, grouped under `## Subsystem` headings.
/// Their numbers are unique, in any order, and may have gaps.
fn check_decisions(page: &str) -> Violations {
    let mut violations = Vec::new();
    let sections: Vec<_> = page.split("\n### ").skip(1).collect();
    if sections.is_empty() {
        violations.push(format!("{DECISIONS} has no decisions"));
    }
    let mut numbers = BTreeSet::new();
    for section in sections {
        // The next subsystem's heading is not part of this decision.
        let (section, _) = section.split_once("\n## ").unwrap_or((section, ""));
        let (heading, text) = section.split_once('\n').unwrap_or((section, ""));
        let (number, title) = heading.split_once(". ").unwrap_or((heading, ""));
        let Ok(number) = number.parse::<u32>() else {
            violations.push(format!("{DECISIONS}: {heading:?} has no number"));
            continue;
        };
        if !numbers.insert(number) {
            violations.push(format!("{DECISIONS}: {number} is used more than once"));
        }
        if title.trim().is_empty() {
            violations.push(format!("{DECISIONS}: {number} has no title"));
        }
        if text.trim().is_empty() {
            violations.push(format!("{DECISIONS}: {number} has no text"));
        }
    }
    violations
}

#[test]
fn every_link_leads_somewhere() {
    assert_none(&check_links(
        &tree::sources(&["md"]),
        &tree::paths().into_iter().collect(),
    ));
}

#[test]
fn every_decision_has_a_number_a_title_and_a_text() {
    assert_none(&check_decisions(&tree::read(DECISIONS)));
}

fn document(path: &str, text: &str) -> Source {
    Source {
        path: path.into(),
        text: text.into(),
    }
}

#[test]
fn a_link_that_leads_nowhere_is_found() {
    let target = document("docs/b.md", "# The *one* thing\n");
    let paths: BTreeSet<_> = ["docs/a.md", "docs/b.md", "vmm/src/lib.rs"]
        .map(String::from)
        .into();
    for good in [
        "b.md",
        "../vmm",
        "../vmm/src/lib.rs",
        "b.md#the-one-thing",
        "https://example.org/x",
        "#me",
    ] {
        let documents = [
            document("docs/a.md", &format!("## Me\nsee [x]({good})")),
            document("docs/b.md", &target.text),
        ];
        assert_none(&check_links(&documents, &paths));
    }
    for bad in [
        "c.md",
        "../../b.md",
        "../vm",
        "b.md#other",
        "/docs/b.md",
        "#you",
    ] {
        let documents = [
            document("docs/a.md", &format!("## Me\nsee [x]({bad})")),
            document("docs/b.md", &target.text),
        ];
        assert_eq!(
            check_links(&documents, &paths),
            [format!("docs/a.md:2: {bad} leads nowhere")]
        );
    }
    assert!(links("`[x](no)`\n```\n[x](no)\n```\n").is_empty());
}

#[test]
fn a_decision_that_is_misnumbered_untitled_or_empty_is_found() {
    let good = "# Decisions\n\n## A\n\n### 3. Three\n\nText.\n\n## B\n\n### 1. One\n\nText.\n";
    assert_none(&check_decisions(good));
    for bad in [
        "# Decisions\n\n## A\n\nText.\n",
        "## A\n\n### One\n\nText.\n",
        "## A\n\n### 1. \n\nText.\n",
        "## A\n\n### 1. One\n\n### 2. Two\n\nText.\n",
        "## A\n\n### 1. One\n\n## B\n\n### 2. Two\n\nText.\n",
        "## A\n\n### 1. One\n",
        "## A\n\n### 1. One\n\nText.\n\n## B\n\n### 1. Again\n\nText.\n",
    ] {
        assert_eq!(check_decisions(bad).len(), 1, "{bad}");
    }
}
