//! `godwit run` and `godwit restore`.

use std::path::Path;

use rustix::process::Signal;

use crate::support::{
    GODWIT, NOTICE, Running, assert_contains, assert_grown, cli, field, godwit, names, words,
};

/// A guest of 32 MiB, with more options of `godwit run`.
fn small(dir: &Path, options: &str) -> Running {
    Running::start(dir, &format!("run --memory 32M {options}"))
}

#[test]
fn the_built_in_guest_beats_until_the_user_leaves() {
    let dir = tempfile::tempdir().unwrap();
    let mut guest = small(dir.path(), "--socket g.sock");
    guest.line("heartbeat seq=3 ");
    assert_eq!(names(dir.path()), ["g.sock"]);
    let ended = guest.quit();
    assert_eq!(ended.stderr, "godwit: VM stopped on request\n");
    assert!(names(dir.path()).is_empty(), "the socket is gone");
}

#[test]
fn the_end_of_input_does_not_end_the_guest_and_a_signal_does() {
    let dir = tempfile::tempdir().unwrap();
    for signal in [Signal::TERM, Signal::INT] {
        let mut guest = small(dir.path(), "");
        guest.close_stdin();
        guest.line("heartbeat seq=5 ");
        guest.signal(signal);
        guest.end().assert_success();
    }
}

#[test]
fn a_user_chooses_the_processor_and_is_told_of_one_that_was_not_chosen() {
    let run = |processor: &str| {
        let mut command = cli("run --memory 32M --cmdline end=poweroff --processor");
        let ended = command.arg(processor).output().unwrap();
        let said = String::from_utf8(ended.stderr).unwrap();
        (ended.status.code(), said)
    };
    let has_kvm = std::fs::exists("/dev/kvm").unwrap();
    let (code, said) = run("software");
    assert_eq!((code, said.contains(NOTICE)), (Some(0), false), "{said}");
    let (code, said) = run("auto");
    assert_eq!((code, said.contains(NOTICE)), (Some(0), !has_kvm), "{said}");
    let (code, said) = run("kvm");
    assert_eq!(code, Some(if has_kvm { 0 } else { 15 }), "{said}");
    assert!(has_kvm || said.contains("kvm-intel or kvm-amd"), "{said}");
    let (code, said) = run("fast");
    assert!(
        code == Some(2) && said.contains("auto, kvm or software"),
        "{said}"
    );
}

#[test]
fn each_end_of_a_guest_has_its_exit_code() {
    let dir = tempfile::tempdir().unwrap();
    for (end, code, said) in [
        ("end=poweroff", 0, "godwit: guest powered off"),
        ("end=reset", 0, "godwit: guest requested a reset"),
        ("end=triple-fault", 20, "error: guest crashed: triple fault"),
        ("end=kvm-error", 21, "error: VM failed on vCPU"),
    ] {
        let args = format!("run --memory 32M --no-reboot --cmdline '{end}'");
        let ended = godwit(dir.path(), &args);
        assert_eq!(ended.code, Some(code), "{end}: {ended:?}");
        assert!(ended.stderr.starts_with(said), "{end}: {}", ended.stderr);
        assert_eq!(ended.stderr.contains("rip="), code != 0, "{}", ended.stderr);
    }
}

#[test]
fn a_guest_that_resets_itself_boots_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut guest = small(dir.path(), "--cmdline 'heartbeat for=300 end=reset'");
    for _ in 0..3 {
        guest.line("heartbeat seq=1 ");
    }
    guest.quit();
}

#[test]
fn a_guest_that_sleeps_for_ever_can_be_left() {
    let dir = tempfile::tempdir().unwrap();
    for end in ["end=halt", "end=fault"] {
        let mut guest = small(dir.path(), &format!("--cpus 2 --cmdline {end}"));
        guest.line("end how=");
        guest.quit();
    }
}

#[test]
fn a_reset_by_key_boots_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut guest = small(dir.path(), "");
    guest.line("heartbeat seq=4 ");
    guest.type_keys(b"\x01r");
    guest.line("heartbeat seq=1 ");
    guest.quit();
}

#[test]
fn a_restored_guest_goes_on_where_its_snapshot_was_taken() {
    let dir = tempfile::tempdir().unwrap();
    let mut guest = small(dir.path(), "--snapshot-dir snaps");
    let before = guest.line("heartbeat seq=5 ");
    guest.type_keys(b"\x01s");
    while !dir.path().join("snaps/0001").exists() {
        guest.line("heartbeat");
    }
    let ended = guest.quit();
    assert_contains(&ended.stderr, "snapshot written to snaps/0001");
    assert_eq!(names(&dir.path().join("snaps")), ["0001"]);

    for how in ["--lazy", "--eager"] {
        let mut guest = Running::start(dir.path(), &format!("restore snaps/0001 {how}"));
        let first = guest.line("heartbeat");
        let second = guest.line("heartbeat");
        guest.quit();
        assert_grown("seq", &before, &first);
        assert_eq!(field(&second, "seq"), field(&first, "seq") + 1, "{how}");
        assert_grown("time_ns", &before, &first);
        assert_grown("time_ns", &first, &second);
    }
    let shown = godwit(dir.path(), "snapshot inspect snaps/0001");
    assert_eq!(shown.code, Some(0));
    assert!(
        shown.stdout.contains(&"memory   32 MiB".to_owned()),
        "{shown:?}"
    );
}

#[test]
fn a_snapshot_without_a_place_is_refused_and_the_guest_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let mut guest = small(dir.path(), "");
    guest.line("heartbeat seq=1 ");
    guest.type_keys(b"\x01s");
    guest.line("heartbeat seq=4 ");
    let ended = guest.quit();
    assert!(ended.stderr.contains("--snapshot-dir"), "{}", ended.stderr);
}

#[test]
fn the_loss_of_its_reader_ends_the_guest() {
    let script = format!("set -o pipefail; '{GODWIT}' run --memory 32M </dev/null | head -1");
    let status = std::process::Command::new("bash")
        .args(["-c", &script])
        .status()
        .unwrap();
    assert_eq!(status.code(), Some(26));
}

/// The second vCPU writes to a page in which the first one spins.
#[test]
fn emulated_vcpus_that_share_a_core_do_not_starve_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let core = rustix::thread::sched_getcpu().to_string();
    let mut command = std::process::Command::new("taskset");
    command.args(["--cpu-list", &core, GODWIT]);
    command.args(words("run --memory 32M --processor software --cpus 2"));
    let mut guest = Running::spawn(dir.path(), &mut command);
    assert_eq!(field(&guest.line("smp online="), "online"), 2);
}
