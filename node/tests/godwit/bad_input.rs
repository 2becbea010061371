//! Each wrong thing is one line on stderr with cause and fix, an exit code, and nothing left behind.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::reach::shell_succeeds;
use crate::support::{
    Ended, GODWIT, NOTICE, Running, assert_contains, assert_contains_all, assert_starts, godwit,
    names, ran, say_skipped, words,
};

fn refused(ended: &Ended, code: i32, what: &[&str]) {
    assert_eq!(ended.code, Some(code), "{ended:?}");
    assert!(ended.stdout.is_empty(), "{ended:?}");
    assert!(ended.stderr.starts_with("error: "), "{}", ended.stderr);
    assert_eq!(ended.stderr.lines().count(), 1, "{}", ended.stderr);
    assert_contains_all(&ended.stderr, what);
}

#[test]
fn a_guest_that_cannot_be_is_refused_with_its_code_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let elf = fs::read(GODWIT).unwrap();
    fs::write(dir.path().join("text"), "not a kernel").unwrap();
    fs::write(dir.path().join("empty"), "").unwrap();
    fs::write(dir.path().join("short"), &elf[..40]).unwrap();
    let sparse = fs::File::create(dir.path().join("big")).unwrap();
    sparse.set_len(8 << 30).unwrap();
    fs::write(
        dir.path().join("a b.vmdk"),
        [&b"KDMV"[..], &[0; 508]].concat(),
    )
    .unwrap();
    let before = names(dir.path());
    let cases: &[(&str, i32, &[&str])] = &[
        ("--kernel none", 11, &["none"]),
        ("--kernel text", 11, &["not an x86-64 ELF or bzImage"]),
        ("--kernel empty", 11, &["empty"]),
        ("--kernel short", 11, &[]),
        ("--kernel big", 11, &[]),
        ("--kernel .", 11, &["regular file"]),
        ("--initrd text", 10, &["kernel"]),
        ("--cpus 0", 10, &["1 to 64"]),
        ("--cpus 65", 10, &["1 to 64"]),
        ("--memory 0", 10, &[]),
        ("--memory 15M", 10, &[]),
        ("--memory 2T", 10, &[]),
        ("--name ''", 10, &["letters"]),
        ("--cpu-profile pentium", 10, &["pentium"]),
        ("--disk none", 13, &["none", "create"]),
        ("--disk empty", 13, &["size 0"]),
        (
            "--disk 'a b.vmdk'",
            13,
            &["VMDK", "qemu-img convert -O raw 'a b.vmdk' 'a b.raw'"],
        ),
        (
            "--net tap=a-name-longer-than-any",
            14,
            &["a-name-longer-than-any"],
        ),
        ("--serial file:no/such/file", 26, &["no/such/file"]),
        ("--serial socket:no/such/socket", 26, &["no/such/socket"]),
        ("--serial socket:text", 26, &["not a socket"]),
        ("--console stdio", 10, &["stdio"]),
        ("--socket no/such/socket", 1, &["no/such/socket"]),
    ];
    for (args, code, what) in cases {
        let files = match words(args)[0] {
            "--socket" => "--serial file:new.log",
            "--serial" | "--console" => "--socket g.sock",
            _ => "--socket g.sock --serial file:new.log",
        };
        let ended = godwit(dir.path(), &format!("run {files} {args}"));
        println!("{args:?}: {}", ended.stderr.trim_end());
        refused(&ended, *code, what);
        assert_eq!(names(dir.path()), before, "{args:?} left something behind");
    }
}

#[test]
fn what_is_not_an_option_is_refused_as_usage() {
    let dir = tempfile::tempdir().unwrap();
    for args in [
        "run --memory lots",
        "run --disk a,cache=none",
        "run --net mac=1",
        "run --serial pty",
        "run --no-such-option",
        "fly",
        "",
    ] {
        let ended = godwit(dir.path(), args);
        assert_eq!(ended.code, Some(2), "{args:?}: {ended:?}");
    }
}

#[test]
fn no_volume_is_made_of_an_image_that_is_not_raw() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("disk.qcow2"), b"QFI\xfb\0\0\0\x03").unwrap();
    let create = "volume create root --pool images --socket absent --from disk.qcow2";
    refused(&godwit(dir.path(), create), 13, &["qcow2", "convert"]);
    // It is asked for then.
    let as_it_is = format!("{create} --format raw");
    refused(&godwit(dir.path(), &as_it_is), 74, &["absent"]);
}

#[test]
fn a_node_is_made_only_at_an_address_that_others_can_use() {
    let dir = tempfile::tempdir().unwrap();
    let init = |more: &str| {
        let init = "cluster init --name a --data-dir node";
        godwit(dir.path(), &format!("{init} {more}"))
    };
    let listen = "--listen 127.0.0.1:7400 --advertise";
    for (advertise, what) in [
        ("node1.example.com", "use node1.example.com:7400"),
        ("https://node1:7400", "use node1:7400"),
        ("2001:db8::1", "use [2001:db8::1]:7400"),
        (" node1:7400 ", "use node1:7400"),
        ("0.0.0.0:7400", "is not a reachable address"),
        ("node1:0", "is not a reachable address"),
    ] {
        let ended = init(&format!("{listen} '{advertise}'"));
        refused(&ended, 2, &["--advertise", what]);
    }
    refused(&init("--listen 0.0.0.0:7400"), 2, &["--advertise"]);
    assert!(names(dir.path()).is_empty(), "something was made");
    let made = init(&format!("{listen} node1:7400"));
    assert_eq!(made.code, Some(0), "{made:?}");
}

#[test]
fn an_initrd_that_does_not_fit_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("kernel"), godwit_vmm::payload::ELF).unwrap();
    let initrd = fs::File::create(dir.path().join("initrd")).unwrap();
    initrd.set_len(64 << 20).unwrap();
    for initrd in ["initrd", "none"] {
        let run = format!("run --memory 32M --kernel kernel --initrd {initrd}");
        refused(&godwit(dir.path(), &run), 12, &[initrd]);
    }
}

#[test]
fn a_disk_of_another_guest_is_refused_until_that_guest_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let disk = fs::File::create(dir.path().join("disk")).unwrap();
    disk.set_len(1 << 20).unwrap();
    let args = "run --memory 32M --disk disk";
    let mut first = Running::start(dir.path(), args);
    first.line("heartbeat seq=1 ");
    refused(&godwit(dir.path(), args), 13, &["disk"]);
    first.quit();
    let mut second = Running::start(dir.path(), args);
    second.line("heartbeat seq=1 ");
    second.quit();
}

/// In a network namespace of its own: no tap of this machine is touched.
#[test]
fn a_tap_of_another_guest_is_refused() {
    if !shell_succeeds("unshare -n true") {
        return say_skipped("no permission for a network namespace");
    }
    let script = r#"
        run() { exec "$0" run --memory 32M --serial null --net tap=gwtap0 </dev/null; }
        run & first=$!
        for _ in $(seq 500); do grep -q gwtap0 /proc/self/net/dev && break; sleep 0.02; done
        (run); code=$?
        kill $first; wait $first
        exit $code"#;
    let ended = ran(Command::new("unshare").args(["-n", "bash", "-c", script, GODWIT]));
    let mut lines = ended
        .stderr
        .lines()
        .filter(|line| !line.starts_with(NOTICE));
    let stderr = lines.next().unwrap();
    assert_eq!(ended.code, 14, "{stderr}");
    assert_starts(stderr, "error: ");
    assert_contains(stderr, "gwtap0");
}

#[test]
fn a_host_whose_name_is_no_nodes_is_told_to_name_the_node() {
    let script = r#"echo "(none)" >/proc/sys/kernel/hostname && exec "$0" "$@""#;
    let dir = tempfile::tempdir().unwrap();
    if !shell_succeeds(&format!("unshare -u sh -c '{script}' true")) {
        return say_skipped("no permission to set the hostname in a UTS namespace");
    }
    let ended = ran(Command::new("unshare")
        .args(["-u", "sh", "-c", script, GODWIT])
        .args(words("cluster init --listen 127.0.0.1:0 --data-dir"))
        .arg(dir.path().join("node")));
    ended.assert_ended(2, "\"(none)\"");
    ended.assert_ended(2, "--name");
}

/// A snapshot of the built-in guest, in `dir/snap/0001`.
fn snapshot(dir: &Path) {
    let mut guest = Running::start(dir, "run --memory 32M --snapshot-dir snap");
    guest.line("heartbeat seq=2 ");
    guest.type_keys(b"\x01s");
    while !dir.join("snap/0001").exists() {
        guest.line("heartbeat");
    }
    guest.quit();
}

#[test]
fn a_damaged_snapshot_is_refused_and_a_whole_one_is_not() {
    let dir = tempfile::tempdir().unwrap();
    snapshot(dir.path());
    let state = dir.path().join("snap/0001/state");
    let memory = dir.path().join("snap/0001/memory");
    let (good_state, good_memory) = (fs::read(&state).unwrap(), fs::read(&memory).unwrap());
    let restore = |more: &str| godwit(dir.path(), &format!("restore snap/0001 {more}"));

    for length in [0, 7, 100, good_state.len() / 2, good_state.len() - 1] {
        fs::write(&state, &good_state[..length]).unwrap();
        refused(&restore(""), 17, &[]);
    }
    for at in [8, 30, good_state.len() / 3, good_state.len() - 3] {
        let mut bytes = good_state.clone();
        bytes[at] ^= 0x10;
        fs::write(&state, bytes).unwrap();
        let ended = restore("");
        // A flipped version may also look newer.
        let code = if ended.code == Some(18) { 18 } else { 17 };
        refused(&ended, code, &[]);
    }
    let mut newer = good_state.clone();
    newer[6] += 1; // the version of the sequence
    fs::write(&state, newer).unwrap();
    refused(&restore(""), 18, &["format 2"]);
    fs::write(&state, &good_state).unwrap();

    fs::write(&memory, &good_memory[..good_memory.len() - 4096]).unwrap();
    refused(&restore(""), 17, &["memory"]);
    let mut flipped = good_memory.clone();
    let at = flipped.iter().position(|&byte| byte != 0).unwrap();
    flipped[at] ^= 1;
    fs::write(&memory, flipped).unwrap();
    refused(&restore("--eager"), 17, &["corrupt"]);
    fs::remove_file(&memory).unwrap();
    refused(&restore(""), 17, &["memory"]);
    refused(&godwit(dir.path(), "restore nowhere"), 17, &["nowhere"]);

    fs::write(&memory, good_memory).unwrap();
    let overrides = restore("--disk root=nothing");
    refused(&overrides, 17, &["root"]);
    let mut guest = Running::start(dir.path(), "restore snap/0001 --eager");
    guest.line("heartbeat");
    guest.quit();
}
