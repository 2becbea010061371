//! How sources are written: where `unsafe` is and what it says, how long files are, what does not
//! stay in the code.

use std::collections::BTreeSet;

use crate::code::{code_only, test_lines, test_modules, words};
use crate::documents::document as file;
use crate::tree::Source;
use crate::{Violations, assert_none, tree};

/// Where `unsafe` may be: system calls, guest memory, the kernel's names, and a guest that is on
/// its own on a machine.
const UNSAFE: [&str; 22] = [
    "chaos-tests/src/bin/misbehaving.rs",
    "node/lab/src/kernel.rs",
    "node/rbd/src/helper/ffi.rs",
    "node/src/host_names.rs",
    "node/system/src/ebpf.rs",
    "node/system/src/host_name.rs",
    "node/system/src/extents.rs",
    "node/system/src/kernel_clock.rs",
    "node/system/src/loop_device.rs",
    "node/system/src/memory_policy.rs",
    "node/system/src/packet_socket.rs",
    "node/system/src/process_ids.rs",
    "node/system/src/write_out.rs",
    "vmm/src/jail/helper.rs",
    "vmm/src/jail/processes.rs",
    "vmm/src/kvm/",
    "vmm/src/memory/",
    "vmm/memory/src/",
    "vmm/emulator/src/",
    "vmm/src/processor/vm.rs",
    "vmm/payload/src/",
    "vmm/userfaultfd-sys/src/",
];
/// From a `SAFETY:` to the `unsafe` it is about, in lines at most.
const SAFETY_LINES: usize = 10;

/// The longest file, in lines.
const MAX_LINES: usize = 700;
/// What an unfinished or careless program is known by, outside tests.
const NOT_FINISHED: [&str; 4] = ["todo", "unimplemented", "dbg", "unwrap"];

/// Places of the machine that somebody worked on, and hosts that packages come from: both are for
/// configuration. Written in pieces, as this file is searched too.
const PLACES: [&str; 6] = [
    concat!("/wo", "rk/"),
    concat!("/ro", "ot/"),
    concat!("/ho", "me/"),
    concat!("deb.debian", ".org"),
    concat!("index.crates", ".io"),
    concat!("static.crates", ".io"),
];

fn check_unsafe(path: &str, text: &str) -> Violations {
    if !text.contains("unsafe") {
        return Vec::new();
    }
    let code = code_only(text);
    let lines: BTreeSet<_> = words(&code)
        .filter(|(_, word)| *word == "unsafe")
        .map(|(line, _)| line)
        .collect();
    if !UNSAFE.iter().any(|place| path.starts_with(place)) {
        return lines
            .iter()
            .map(|line| format!("{path}:{}: unsafe", line + 1))
            .collect();
    }
    let (text, code): (Vec<_>, Vec<_>) = (text.lines().collect(), code.lines().collect());
    let unproven = |line: &&usize| {
        let tail = code[**line]
            .split_once("unsafe")
            .map_or("", |(_, tail)| tail.trim_start());
        // What a caller has to see to is in the function's documentation. An attribute, or a block
        // that declares foreign names, does nothing by itself.
        let is_foreign = tail.starts_with("extern");
        let is_function = tail.starts_with("fn") || is_foreign && tail.contains(" fn ");
        let word = match tail.starts_with('(') || is_foreign && !is_function {
            true => return false,
            false if is_function => "# Safety",
            false => "SAFETY:",
        };
        let before = &text[line.saturating_sub(SAFETY_LINES)..=**line];
        !before.iter().any(|line| line.contains(word))
    };
    let unproven = lines.iter().filter(unproven);
    unproven
        .map(|line| format!("{path}:{}: unsafe without a proof", line + 1))
        .collect()
}

fn check_length(path: &str, text: &str) -> Violations {
    match text.lines().count() {
        lines if lines > MAX_LINES => vec![format!("{path}: {lines} lines, at most {MAX_LINES}")],
        _ => Vec::new(),
    }
}

fn check_finished(path: &str, text: &str) -> Violations {
    let code = code_only(text);
    let tests = test_lines(&code);
    let mut violations = Vec::new();
    let present = Vec::from_iter(NOT_FINISHED.into_iter().filter(|word| code.contains(word)));
    for (line, text) in code.lines().enumerate() {
        let found = present.iter().filter(|word| match **word {
            "unwrap" => text.contains(".unwrap()"),
            word => {
                words(text).any(|(_, found)| found == word) && text.contains(&format!("{word}!"))
            }
        });
        if !tests.iter().any(|test| test.contains(&line)) {
            violations.extend(found.map(|word| format!("{path}:{}: {word}", line + 1)));
        }
    }
    violations
}

/// A borrow of what a watch holds is a read lock. Under a name it lives on, and whoever then asks for the same
/// again waits for ever, if somebody came in between who wants to write.
fn check_borrows(path: &str, text: &str) -> Violations {
    if !text.contains(".borrow") {
        return Vec::new();
    }
    let code = code_only(text);
    let tests = test_lines(&code);
    let lines = code.lines().enumerate().filter(|(line, text)| {
        let is_kept = text.ends_with(".borrow();") || text.ends_with(".borrow_and_update();");
        is_kept && text.contains("let ") && !tests.iter().any(|test| test.contains(line))
    });
    lines
        .map(|(line, _)| format!("{path}:{}: keeps a borrow", line + 1))
        .collect()
}

/// rustfmt silently skips macros, and any expression with a string that does not fit on a line.
fn check_indentation(path: &str, text: &str) -> Violations {
    let code = code_only(text);
    let (mut blocks, mut violations) = (Vec::new(), Vec::new());
    for (line, (text, code)) in text.lines().zip(code.lines()).enumerate() {
        let indent = text.bytes().take_while(|byte| *byte == b' ').count();
        let starts_with_code = code
            .as_bytes()
            .get(indent)
            .is_some_and(u8::is_ascii_alphabetic);
        if starts_with_code && blocks.last().is_some_and(|outer| indent < *outer) {
            violations.push(format!("{path}:{}: indent this by hand", line + 1));
        }
        for &byte in code.as_bytes() {
            if byte == b'{' {
                blocks.push(indent);
            } else if byte == b'}' {
                blocks.pop();
            }
        }
    }
    violations
}

fn check_places(path: &str, text: &str) -> Violations {
    let named = |(line, text): (usize, &str)| {
        let place = PLACES.iter().find(|place| text.contains(**place))?;
        Some(format!("{path}:{}: names {place}", line + 1))
    };
    text.lines().enumerate().filter_map(named).collect()
}

/// The files that hold nothing but tests.
fn test_files(sources: &[Source]) -> BTreeSet<String> {
    let mut declared = Vec::new();
    for source in sources {
        if !source.text.contains("#[cfg(test)]") {
            continue;
        }
        let folder = match source.path.rsplit_once('/') {
            Some((folder, "mod.rs" | "lib.rs" | "main.rs")) => folder,
            _ => source.path.trim_end_matches(".rs"),
        };
        for name in test_modules(&code_only(&source.text)) {
            declared.push(format!("{folder}/{name}.rs"));
            declared.push(format!("{folder}/{name}/"));
        }
    }
    let is_test = |path: &str| {
        path.contains("/tests/")
            || path.starts_with("control-plane/simulation/")
            || path.contains("/fuzz_targets/")
            || declared
                .iter()
                .any(|d| path == d || d.ends_with('/') && path.starts_with(d))
    };
    let paths = sources.iter().map(|source| source.path.clone());
    paths.filter(|path| is_test(path)).collect()
}

pub(crate) fn each(check: fn(&str, &str) -> Violations, sources: &[Source]) -> Violations {
    sources
        .iter()
        .flat_map(|source| check(&source.path, &source.text))
        .collect()
}

#[test]
fn unsafe_is_only_where_it_belongs_and_always_proven() {
    assert_none(&each(check_unsafe, &tree::sources(&["rs"])));
}

#[test]
fn no_file_grows_out_of_hand() {
    let sources = tree::sources(&["rs", "s", "sh"]);
    assert_none(&each(check_length, &sources));
}

#[test]
fn nothing_unfinished_is_left_outside_tests() {
    let mut sources = tree::sources(&["rs"]);
    let tests = test_files(&sources);
    assert!(
        tests.contains("vmm/src/devices/virtio/mock.rs"),
        "{tests:?}"
    );
    sources.retain(|source| !tests.contains(&source.path));
    assert_none(&each(check_finished, &sources));
}

#[test]
fn no_borrow_of_a_watch_is_kept() {
    assert_none(&each(check_borrows, &tree::sources(&["rs"])));
}

#[test]
fn code_that_rustfmt_skips_is_indented() {
    assert_none(&each(check_indentation, &tree::sources(&["rs"])));
    let text = "fn f() {\n    match a {\nA => \"\ntext\",\n    }\n}\n";
    assert_eq!(
        check_indentation("a.rs", text),
        ["a.rs:3: indent this by hand"]
    );
}

#[test]
fn nobody_s_machine_and_no_package_host_is_named() {
    let texts = ["rs", "s", "sh", "md", "toml", "ld", "json", "yml", "yaml"];
    let mut sources = tree::sources(&texts);
    let path = ".ci/run".to_owned();
    let text = tree::read(&path);
    sources.push(Source { path, text });
    assert_none(&each(check_places, &sources));
}

#[test]
fn unsafe_elsewhere_or_without_a_proof_is_found() {
    let bare = "fn f() {\n    unsafe { g() }\n}\n";
    let proven = "fn f() {\n    // SAFETY: g is harmless.\n    unsafe { g() }\n}\n";
    let elsewhere = check_unsafe("node/src/a.rs", proven);
    assert_eq!(elsewhere, ["node/src/a.rs:3: unsafe"]);
    let unproven = check_unsafe("vmm/src/kvm/a.rs", bare);
    assert_eq!(unproven, ["vmm/src/kvm/a.rs:2: unsafe without a proof"]);
    let documented = "/// # Safety\n/// Call once.\nunsafe fn f() {}";
    for (path, text, count) in [
        ("vmm/src/kvm/a.rs", proven, 0),
        ("vmm/src/memory/a.rs", "unsafe impl Send for A {}", 1),
        ("vmm/src/memory/a.rs", "unsafe fn f() {}", 1),
        ("vmm/src/memory/a.rs", documented, 0),
        ("vmm/src/bus.rs", "#![forbid(unsafe_code)] // unsafe", 0),
    ] {
        assert_eq!(check_unsafe(path, text).len(), count, "{text}");
    }
}

#[test]
fn a_file_that_is_too_long_is_found() {
    let text = "\n".repeat(MAX_LINES + 1);
    assert_eq!(check_length("vmm/src/a.rs", &text).len(), 1);
    assert_none(&check_length("vmm/src/a.rs", &text[1..]));
}

#[test]
fn unfinished_code_is_found_outside_tests_only() {
    for line in ["todo!()", "unimplemented!(\"x\")", "dbg!(1)", "a.unwrap()"] {
        let text = format!("fn f() {{\n    {line}\n}}\n");
        assert_eq!(check_finished("a.rs", &text).len(), 1, "{line}");
        let module = format!("#[cfg(test)]\nmod tests {{\n{text}}}\n");
        assert_none(&check_finished("a.rs", &module));
        assert_none(&check_finished("a.rs", &format!("#[test]\n{text}")));
        assert_none(&check_finished("a.rs", &format!("// {line}\n")));
    }
    assert_none(&check_finished("a.rs", "a.unwrap_or(0)"));

    let tests = test_files(&[
        file("a/src/b/mod.rs", "#[cfg(test)]\nmod mock;\nmod real;"),
        file("a/src/b/mock.rs", ""),
        file("a/src/b/mock/deep.rs", ""),
        file("a/src/b/real.rs", ""),
        file("a/tests/c.rs", ""),
    ]);
    let expected = ["a/src/b/mock.rs", "a/src/b/mock/deep.rs", "a/tests/c.rs"];
    assert_eq!(tests, expected.map(String::from).into());
}

#[test]
fn a_borrow_that_is_kept_is_found() {
    let text = "fn f() {\n    let role = self.role.borrow();\n}\n";
    assert_eq!(check_borrows("a.rs", text), ["a.rs:2: keeps a borrow"]);
    assert_none(&check_borrows("a.rs", &text.replace(";", ".clone();")));
    assert_none(&check_borrows("a.rs", &format!("#[test]\n{text}")));
}

#[test]
fn places_of_a_machine_are_found() {
    for place in PLACES {
        let text = format!("first\nsee {place}x");
        assert_eq!(
            check_places("a.md", &text),
            [format!("a.md:2: names {place}")]
        );
    }
    assert_none(&check_places("a.md", "see docs/ARCHITECTURE.md"));
}
