//! `proto <- {vmm, migration, control-plane} <- node <- chaos-tests`, the floors of `node`, and what each crate
//! must do without.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::code::{code_only, words};
use crate::sources::each;
use crate::{Violations, assert_none, tree};

/// Each crate by its folder, and the crates that it may use, separated by spaces; without a list, all crates above it here.
const ARROWS: &[(&str, Option<&str>)] = &[
    ("proto", Some("")),
    ("chaos-tests/testkit", Some("")),
    ("vmm/boot-files", Some("")),
    ("vmm/cpuid", Some("proto")),
    ("vmm/holes", Some("")),
    ("vmm/memory", Some("proto")),
    ("vmm/ovmf", Some("")),
    ("vmm/vcpu-interface", Some("proto")),
    ("vmm/emulator", Some("proto cpuid memory vcpu-interface")),
    ("vmm", None),
    ("migration/page-codec", Some("proto")),
    ("migration", Some("proto page-codec")),
    ("control-plane", Some("proto")),
    ("control-plane/raft", Some("proto control-plane")),
    ("control-plane/simulation", Some("proto control-plane")),
    ("node/system", Some("proto")),
    ("node/digests", Some("proto holes system")),
    ("node/client", Some("proto system")),
    ("node/rbd", Some("proto")),
    ("node/backup-crypto", Some("")),
    ("node/tls", Some("")),
    ("node/backup", Some("backup-crypto tls")),
    ("node/import", Some("")),
    ("node/image", Some("proto boot-files system")),
    (
        "node/storage",
        Some("proto control-plane system digests image rbd"),
    ),
    ("node/network", Some("proto system")),
    ("node/peers", Some("proto migration system")),
    (
        "node/mirror",
        Some("proto holes migration control-plane system digests"),
    ),
    (
        "node/guest",
        Some("proto mirror vmm migration control-plane system"),
    ),
    (
        "node/api",
        Some("proto migration control-plane system network peers backup image"),
    ),
    ("node/daemon", None),
    ("node/dashboard", Some("proto system image client api tls")),
    ("node/connect", Some("proto system client peers")),
    (
        "node/apply",
        Some("proto control-plane system client image network"),
    ),
    ("node/lab", Some("proto system client")),
    (
        "node/chaos",
        Some("proto control-plane system client guest lab mirror"),
    ),
    ("node/doctor", None),
    // After the libraries: a crate that uses it is rebuilt at every commit.
    ("node/commit", Some("")),
    ("node", None),
    (
        "deploy/opentofu",
        // `lab` is for its tests.
        Some("proto control-plane client connect apply lab"),
    ),
    ("chaos-tests", None),
    ("chaos-tests/bench", None),
];

/// What never becomes part of a crate, by whatever way.
const WITHOUT: [(&str, &[&str]); 4] = [
    // Bytes in, values out: no runtime, no sockets, no randomness.
    ("proto", &["tokio", "mio", "socket2", "libc", "rustix"]),
    // Threads, no async runtime; no other host.
    ("vmm", &["tokio", "quinn", "openraft"]),
    // Knows neither KVM nor Raft.
    ("migration", &["kvm-ioctls", "kvm-bindings", "openraft"]),
    // Never touches a guest, and never waits.
    (
        "control-plane",
        &["kvm-ioctls", "kvm-bindings", "vm-memory", "tokio"],
    ),
];

/// A crate's name without its prefix, from its folder.
fn name_in(folder: &'static str) -> &'static str {
    folder.rsplit('/').next().unwrap_or(folder)
}

/// Whether the crate at `index` of [`ARROWS`] may use the crate `name`.
fn may_use(index: usize, name: &str) -> bool {
    match ARROWS[index].1 {
        Some(allowed) => name == "testkit" || allowed.split_whitespace().any(|one| one == name),
        None => names().take(index).any(|lower| lower == name),
    }
}

fn names() -> impl Iterator<Item = &'static str> {
    ARROWS.iter().map(|(folder, _)| name_in(folder))
}

/// The index of the crate that a source belongs to.
fn crate_of(path: &str) -> Option<usize> {
    let holds = |folder: &str| {
        path.strip_prefix(folder)
            .is_some_and(|rest| rest.starts_with('/'))
    };
    let crates = ARROWS.iter().enumerate();
    let found = crates.filter(|(_, (folder, _))| holds(folder));
    let innermost = found.max_by_key(|(_, (folder, _))| folder.len())?;
    Some(innermost.0)
}

/// What the manifests say: every kind of dependency counts, those of tests and build scripts too.
fn check_manifests(metadata: &Value) -> Violations {
    let mut violations = Vec::new();
    let mut seen = BTreeSet::new();
    for package in members(metadata) {
        let name = package["name"].as_str().unwrap();
        let short = name.strip_prefix("godwit-").unwrap_or(name);
        let Some(index) = names().position(|known| known == short) else {
            violations.push(format!("crate {name} is not in the list of crates"));
            continue;
        };
        seen.insert(short);
        for dependency in package["dependencies"].as_array().unwrap() {
            let uses = dependency["name"].as_str().unwrap();
            if let Some(used) = uses.strip_prefix("godwit-")
                && !may_use(index, used)
            {
                violations.push(format!("{name} must not depend on {uses}"));
            }
        }
    }
    let missing = names().filter(|name| !seen.contains(name));
    violations.extend(missing.map(|name| format!("crate godwit-{name} is missing")));
    violations
}

/// What the sources name, in whatever way it got there.
fn check_names(path: &str, text: &str) -> Violations {
    let Some(index) = crate_of(path) else {
        return vec![format!("{path}: a source outside of every crate")];
    };
    let code = code_only(text);
    let named: BTreeSet<_> = code
        .lines()
        .filter(|line| line.contains("godwit_"))
        .flat_map(words)
        .filter_map(|(_, word)| word.strip_prefix("godwit_"))
        .map(|name| name.replace('_', "-"))
        .collect();
    named
        .into_iter()
        .filter(|name| names().any(|known| known == name))
        .filter(|name| name != name_in(ARROWS[index].0) && !may_use(index, name))
        .map(|name| format!("{path}: names godwit-{name}"))
        .collect()
}

/// What is linked into each crate in the end.
fn check_closure(metadata: &Value) -> Violations {
    let name_of: BTreeMap<_, _> = packages(metadata)
        .map(|package| (text(&package["id"]), text(&package["name"])))
        .collect();
    let nodes = list(&metadata["resolve"]["nodes"]);
    let uses = BTreeMap::from_iter(nodes.map(|node| (text(&node["id"]), linked(node))));
    let mut violations = Vec::new();
    for (folder, without) in WITHOUT {
        let package = format!("godwit-{folder}");
        let Some(start) = name_of.iter().find(|(_, name)| **name == package) else {
            violations.push(format!("crate {package} is missing"));
            continue;
        };
        let mut reached = BTreeSet::new();
        let mut open = vec![*start.0];
        while let Some(id) = open.pop() {
            if reached.insert(id) {
                open.extend(&uses[id]);
            }
        }
        let names: BTreeSet<_> = reached.into_iter().map(|id| name_of[id]).collect();
        let found = without.iter().filter(|name| names.contains(*name));
        violations.extend(found.map(|name| format!("{package} must do without {name}")));
    }
    violations
}

/// The packages that a package is linked with: not those of its tests or build script.
fn linked(node: &Value) -> Vec<&str> {
    list(&node["deps"])
        .filter(|dependency| list(&dependency["dep_kinds"]).any(|kind| kind["kind"].is_null()))
        .map(|dependency| text(&dependency["pkg"]))
        .collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().unwrap().iter()
}

fn packages(metadata: &Value) -> impl Iterator<Item = &Value> {
    list(&metadata["packages"])
}

fn members(metadata: &Value) -> impl Iterator<Item = &Value> {
    let members = metadata["workspace_members"].as_array().unwrap();
    packages(metadata).filter(|package| members.contains(&package["id"]))
}

#[test]
fn no_manifest_goes_against_the_arrows() {
    assert_none(&check_manifests(&tree::cargo_metadata()));
}

#[test]
fn no_source_goes_against_the_arrows() {
    assert_none(&each(check_names, &tree::sources(&["rs"])));
}

/// The Raft library stays behind the module that stands for it.
fn check_raft(path: &str, text: &str) -> Violations {
    let names_it =
        text.contains("openraft") && words(&code_only(text)).any(|(_, word)| word == "openraft");
    let is_outside = !path.starts_with("control-plane/raft/src/") || path.contains("/store/");
    let found = (names_it && is_outside).then(|| format!("{path}: names openraft"));
    found.into_iter().collect()
}

#[test]
fn one_module_knows_the_raft_library() {
    assert_none(&each(check_raft, &tree::sources(&["rs"])));
    let text = "use openraft::Raft;";
    assert_eq!(check_raft("node/daemon/src/lib.rs", text).len(), 1);
    assert_none(&check_raft("control-plane/raft/src/log.rs", text));
}

#[test]
fn no_crate_is_linked_with_what_it_must_do_without() {
    assert_none(&check_closure(&tree::cargo_metadata()));
}

fn workspace(dependencies: &[(String, Vec<&str>)]) -> Value {
    let (mut packages, mut members, mut nodes) = (Vec::new(), Vec::new(), Vec::new());
    for (name, uses) in dependencies {
        let link = |name| json!({"name": name, "pkg": name, "dep_kinds": [{"kind": null}]});
        let uses = Vec::from_iter(uses.iter().map(link));
        packages.push(json!({"name": name, "id": name, "dependencies": uses}));
        members.push(name);
        nodes.push(json!({"id": name, "deps": uses}));
    }
    json!({"packages": packages, "workspace_members": members, "resolve": {"nodes": nodes}})
}

/// A workspace with all crates, none of which uses another.
fn good() -> Vec<(String, Vec<&'static str>)> {
    Vec::from_iter(names().map(|name| (format!("godwit-{name}"), Vec::new())))
}

/// As [`good`], and `name` uses `used`.
fn with(name: &str, used: &'static str) -> Vec<(String, Vec<&'static str>)> {
    let mut crates = good();
    let user = crates.iter_mut().find(|(found, _)| found == name);
    user.unwrap().1.push(used);
    crates
}

#[test]
fn a_manifest_against_the_arrows_is_found() {
    assert_none(&check_manifests(&workspace(&good())));
    for (name, used, is_allowed) in [
        ("godwit-proto", "godwit-vmm", false),
        ("godwit-vmm", "godwit-migration", false),
        ("godwit-migration", "godwit-control-plane", false),
        ("godwit-control-plane", "godwit-vmm", false),
        ("godwit-peers", "godwit-node", false),
        ("godwit-api", "godwit-guest", false),
        ("godwit-daemon", "godwit-node", false),
        ("godwit-node", "godwit-chaos-tests", false),
        ("godwit-vmm", "godwit-proto", true),
        ("godwit-node", "godwit-daemon", true),
        ("godwit-chaos-tests", "godwit-vmm", true),
    ] {
        let violations = check_manifests(&workspace(&with(name, used)));
        assert_eq!(violations.is_empty(), is_allowed, "{name} -> {used}");
    }
}

#[test]
fn a_crate_without_a_place_and_a_missing_crate_are_found() {
    let mut bad = good();
    bad.last_mut().unwrap().0 = "godwit-utils".into();
    assert_eq!(
        check_manifests(&workspace(&bad)),
        [
            "crate godwit-utils is not in the list of crates",
            "crate godwit-bench is missing"
        ]
    );
}

#[test]
fn a_source_that_names_a_crate_against_the_arrows_is_found() {
    let uses_vmm = "fn f() { godwit_vmm::guest::build(); }";
    for path in [
        "migration/src/a.rs",
        "control-plane/tests/b.rs",
        "proto/src/c.rs",
        "node/api/src/d.rs",
    ] {
        assert_eq!(
            check_names(path, uses_vmm),
            [format!("{path}: names godwit-vmm")]
        );
    }
    for path in [
        "vmm/tests/a.rs",
        "node/src/a.rs",
        "node/daemon/src/a.rs",
        "chaos-tests/src/a.rs",
    ] {
        assert_none(&check_names(path, uses_vmm));
    }
    assert_none(&check_names(
        "proto/src/a.rs",
        "// see godwit_vmm\nconst A: &str = \"godwit_vmm\";",
    ));
    assert_eq!(check_names("tools/a.rs", "").len(), 1);
}

#[test]
fn what_is_linked_by_a_detour_is_found() {
    let mut bad = with("godwit-vmm", "godwit-proto");
    bad[0].1.push("nice");
    bad.push(("nice".into(), vec!["tokio"]));
    bad.push(("tokio".into(), Vec::new()));
    assert_eq!(
        check_closure(&workspace(&bad)),
        [
            "godwit-proto must do without tokio",
            "godwit-vmm must do without tokio"
        ]
    );
}
