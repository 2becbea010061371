//! Setting guests and targets up that move between processes.

use std::path::Path;
use std::process::Command;
use std::thread::{self, JoinHandle};

use godwit_guest::guest_process::client::{Client, ClientError, Moved};
use godwit_proto::codes::ErrorCode;
use godwit_proto::process::MigrateRequest;
use godwit_testkit::{Load, claim, until};
use serde_json::Value;

use crate::support::{Ended, GODWIT, Running, field, godwit, words};

/// A guest that finds every wrong page and register.
pub(crate) const CHECK: &str = "heartbeat=20 every=50 check=16M,rate:20000,verify:100000 regs";
/// The same with little memory, for tests in which the length of a migration does not matter.
pub(crate) const SMALL_CHECK: &str = "heartbeat=20 every=50 check=4M,rate:1000,verify:20000 regs";

/// More memory than [`CHECK`] without a vCPU that spins, for tests that wait for a link or a timeout.
pub(crate) const MEMORY_CHECK: &str = "heartbeat=100 every=50 check=48M,rate:500,verify:30000";

/// Keeps requests to its disk in flight all the time, and checks its memory on the other vCPU.
pub(crate) const BUSY_DISK: &str =
    "every=50 blk=size:8M,flush:7 check=8M,cpu:0,rate:5000,verify:20000";

/// A migration in the background.
pub(crate) type Mover = JoinHandle<Result<Moved, ClientError>>;

/// The number `key` of the next line that begins with `start` and has it.
pub(crate) fn report(guest: &mut Running, start: &str, key: &str) -> u64 {
    loop {
        let line = guest.line(start);
        if line.contains(&format!(" {key}=")) {
            return field(&line, key);
        }
    }
}

/// A guest of 128 MiB that can be moved.
pub(crate) fn run(dir: &Path, socket: &str, cpus: &str, cmdline: &str) -> Running {
    let options = format!("--memory 128M --cpus {cpus}");
    start(dir, socket, &options, cmdline)
}

/// As [`run`] with one vCPU, for a [`Hold`].
pub(crate) fn run_with_chaos(dir: &Path, socket: &str, cmdline: &str) -> Running {
    start(dir, socket, "--memory 128M --chaos", cmdline)
}

/// A guest whose vCPU mostly sleeps, for tests that wait for a timeout. It checks `mib` of its 128 MiB, and no registers.
pub(crate) fn run_idle(dir: &Path, socket: &str, mib: u32) -> Running {
    claim(Load::IDLE_VM);
    let cmdline = format!("heartbeat=500 tick=10000 every=50 check={mib}M,rate:500,verify:30000");
    let mut guest = launch(dir, socket, "--memory 128M", &cmdline);
    report(&mut guest, "check id=", "wrong");
    guest
}

/// A guest with these options of `godwit run`.
pub(crate) fn start(dir: &Path, socket: &str, options: &str, cmdline: &str) -> Running {
    let is_busy = cmdline.contains("regs") || cmdline.contains("dirty=");
    claim(if is_busy { Load::VM } else { Load::IDLE_VM });
    launch(dir, socket, options, cmdline)
}

/// As [`start`], for a test that claims its own load.
pub(crate) fn launch(dir: &Path, socket: &str, options: &str, cmdline: &str) -> Running {
    let run = format!("run --socket {socket} --cmdline '{cmdline}' {options}");
    let guest = Running::start(dir, &run);
    wait_for(&dir.join(socket));
    guest
}

/// A process that waits for a guest, and where and with which token it does.
pub(crate) fn receive(dir: &Path, name: &str, more: &str) -> (Running, String, String) {
    receive_by(dir, name, more, Command::new(GODWIT))
}

/// The same by way of `program`, which runs the arguments that it is given.
pub(crate) fn receive_by(
    dir: &Path,
    name: &str,
    more: &str,
    mut program: Command,
) -> (Running, String, String) {
    program.args(["receive", "--listen", "127.0.0.1:0", "--token-file", name]);
    let receiver = Running::spawn(dir, program.args(words(more)));
    wait_for(&dir.join(name));
    let text = std::fs::read_to_string(dir.join(name)).unwrap();
    let mut lines = text.lines().map(str::to_owned);
    (receiver, lines.next().unwrap(), lines.next().unwrap())
}

pub(crate) fn wait_for(path: &Path) {
    until(&format!("{} exists", path.display()), || path.exists());
}

/// `godwit migrate --json` with more options, to its end.
pub(crate) fn migrate(dir: &Path, socket: &str, to: &str, token: &str, options: &str) -> Ended {
    let migrate = format!("migrate --from {socket} --to {to} --token '{token}' --json");
    godwit(dir, &format!("{migrate} {options}"))
}

/// Migrates the guest at `a.sock` to a new process, with options for both ends. Returns that process and the result.
pub(crate) fn try_move(dir: &Path, receive_options: &str, options: &str) -> (Running, Ended) {
    let _ = std::fs::remove_file(dir.join("token"));
    let (target, to, token) = receive(dir, "token", receive_options);
    (target, migrate(dir, "a.sock", &to, &token, options))
}

/// As [`try_move`], for a migration without options that must succeed.
#[track_caller]
pub(crate) fn move_away(dir: &Path) -> Running {
    let (target, moved) = try_move(dir, "", "");
    moved.assert_success();
    target
}

/// As [`receive`], for a process with the socket of the turn after `turn`.
pub(crate) fn receive_next(dir: &Path, turn: usize, more: &str) -> (Running, String, String) {
    let options = format!("--socket {}.sock {more}", turn + 1);
    receive(dir, &format!("token{turn}"), &options)
}

/// Migrates the guest at `TURN.sock` to a new process at the next turn's socket. Returns that process and the receipt.
#[track_caller]
pub(crate) fn move_on(
    dir: &Path,
    turn: usize,
    receive_options: &str,
    migrate_options: &str,
) -> (Running, Value) {
    println!("turn {turn}: {receive_options} {migrate_options}");
    let (target, to, token) = receive_next(dir, turn, receive_options);
    let moved = migrate(dir, &format!("{turn}.sock"), &to, &token, migrate_options);
    (target, moved.document())
}

/// The bytes of all kinds of pages that a migration has sent.
pub(crate) fn page_bytes(receipt: &Value) -> f64 {
    let kinds = receipt["bytes"].as_object().unwrap();
    kinds.values().map(|bytes| bytes.as_f64().unwrap()).sum()
}

/// A move without wishes.
pub(crate) fn request(to: &str, token: &str) -> MigrateRequest {
    MigrateRequest {
        to: to.into(),
        token: token.into(),
        asked_by: "a test".into(),
        why: "to see".into(),
        ..MigrateRequest::default()
    }
}

/// The guest goes on, and finds itself whole.
pub(crate) fn assert_healthy(guest: &mut Running) {
    for _ in 0..2 {
        assert_eq!(report(guest, "check id=", "wrong"), 0);
        assert_eq!(report(guest, "regs id=", "wrong"), 0);
    }
}

/// The guest goes on, and finds no wrong page among the next 5,000 that it checks.
pub(crate) fn assert_memory_intact(guest: &mut Running) {
    guest.lines_so_far();
    let end = report(guest, "check id=", "checked") + 5_000;
    while report(guest, "check id=", "checked") < end {}
    assert_eq!(report(guest, "check id=", "wrong"), 0);
}

/// As [`assert_memory_intact`], for more pages than [`MEMORY_CHECK`] has.
pub(crate) fn assert_all_memory_intact(guest: &mut Running) {
    (0..3).for_each(|_| assert_memory_intact(guest));
}

/// The guest continues, and its next three reports have no lost, repeated or failed write.
#[track_caller]
pub(crate) fn assert_disk_intact(guest: &mut Running) {
    for _ in 0..3 {
        let line = guest.line("blk writes=");
        for counter in ["lost", "repeated", "errors"] {
            assert_eq!(field(&line, counter), 0, "{line}");
        }
    }
}

/// A guest of 64 MiB with the disk `disk`.
pub(crate) fn with_disk(dir: &Path, socket: &str, cmdline: &str) -> Running {
    std::fs::File::create(dir.join("disk"))
        .unwrap()
        .set_len(64 << 20)
        .unwrap();
    claim(Load::VM);
    launch(dir, socket, "--memory 64M --cpus 2 --disk disk", cmdline)
}

/// A move so slow that it is under way until something is done about it.
pub(crate) fn move_slowly(dir: &Path, socket: &str, to: &str, token: &str) -> Mover {
    let mut slow = request(to, token);
    slow.terms.bandwidth_cap = Some(1 << 20);
    let mover = mover(dir, socket, slow);
    until_progress(dir, socket, |_| true);
    mover
}

/// Keeps the next migration of a process with `--chaos` from going beyond its first round, until this is dropped.
#[must_use]
pub(crate) struct Hold(Client);

impl Hold {
    pub(crate) fn before_handover(socket: &Path) -> Self {
        let mut client = Client::connect(socket).unwrap();
        let hold = "source:collect-dirty=hold".into();
        client.inject_faults(&[hold]).unwrap();
        Self(client)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // The test may have ended the process.
        let _ = self.0.inject_faults(&[]);
    }
}

/// Moves a guest, in the background.
pub(crate) fn mover(dir: &Path, socket: &str, request: MigrateRequest) -> Mover {
    let socket = dir.join(socket);
    thread::spawn(move || Client::connect(&socket).unwrap().migrate(request))
}

/// Waits for the end of a background migration, checks whether it has moved the guest, and returns its receipt.
#[track_caller]
pub(crate) fn receipt_of(mover: Mover, has_moved: bool) -> Value {
    let Moved { moved, receipt, .. } = mover.join().unwrap().unwrap();
    assert_eq!(moved, has_moved, "{receipt}");
    serde_json::from_str(&receipt).unwrap()
}

/// Checks that a VM process has refused a request with `code`.
#[track_caller]
pub(crate) fn assert_refused<T: std::fmt::Debug>(result: Result<T, ClientError>, code: ErrorCode) {
    match result {
        Err(ClientError::Refused(error)) => assert_eq!(error.code(), code, "{error}"),
        other => panic!("{other:?} in place of {code:?}"),
    }
}

/// Waits until a migration reports progress that `is_reached` accepts, and returns that report.
#[track_caller]
pub(crate) fn until_progress(
    dir: &Path,
    socket: &str,
    is_reached: impl Fn(&Value) -> bool,
) -> Value {
    let mut client = Client::connect(&dir.join(socket)).unwrap();
    until("the migration reaches the step", || {
        let progress = client.migration_progress().unwrap().ok_or("no migration")?;
        let report = serde_json::from_str(&progress).unwrap();
        is_reached(&report).then_some(report).ok_or(progress)
    })
}
