//! Stock Debian guests under Godwit: on this machine, in namespaces of their own, with its KVM or the software
//! processor; or, when asked for, on an emulated host with a real `/dev/kvm`.
//!
//! Two Debian cloud kernels, a static busybox and stress-ng are fetched through apt into `target/nested`; nothing is
//! installed. Guests with one processor have Linux 6.1, those with two Linux 6.12; in the emulated host both have 6.1.
//! For each number of processors there is one host, in which every step runs. Each step starts its own guest and
//! stands alone.
//!
//! The emulated host is an order of magnitude slower than hardware: tests there assert that results are right, never
//! how fast they come. It is for changes to `vmm/src/kvm`, and it [fails now and then](godwit_chaos_tests::nested::host).
//!
//! Run the tests with `--ignored slow_`. Variables:
//!
//! - `GODWIT_NESTED_HOST=emulated`: in the emulated host.
//! - `GODWIT_NESTED_TESTS=WORDS`, with `--ignored own_tests`: run the tests of `godwit` whose names contain one of the words in the emulated host.
//!   Its time passes with the instructions that it executes, so leases and elections hold however slow it is.
//! - `GODWIT_NESTED_ONLY`: run the steps whose name contains this, as in `2 CPUs moves`, or `CPUs` for every
//!   step with one and with two processors. The usual run has each step once.
//! - `GODWIT_NESTED_MOVES`: how often a guest under load moves in each mode: once here, and in the emulated host
//!   only when it is set. 0 is the same load without a move.
//! - `GODWIT_NESTED_REPEAT`: how often each step is run, once unless said otherwise.
//! - `GODWIT_NESTED_HOST_CPUS`: the emulated host's processors, one unless said otherwise.
//! - `GODWIT_NESTED_VMM=qemu`: run the steps under the QEMU that is carried in, to
//!   tell a fault of the harness from one of Godwit.
//! - `GODWIT_NESTED=required`: fail instead of skipping when something that the test needs cannot be had.
//! - `GODWIT_BIN`: the program to carry in, instead of building it.

mod examples;
mod hosts;
mod hyperv;
mod load;
mod numa;
mod own_tests;
mod scripts;
mod vhost;

use std::error::Error;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use godwit_chaos_tests::chain;
use godwit_chaos_tests::nested::vmm::{self, GODWIT};
use godwit_chaos_tests::nested::{
    Assets, AssetsError, Carried, Guest, GuestSpec, Host, HostError, HostSpec, Load, Place,
    StressNg, Vmm, Work, external,
};
use serde_json::Value;

const BOOT: Duration = Duration::from_secs(120);
const STEP: Duration = Duration::from_secs(90);
const QUERY: Duration = Duration::from_secs(20);
const BUILD: Duration = Duration::from_secs(1800);

/// What is wrong is an error and no panic, so that the other steps still run.
type StepResult<T = ()> = Result<T, Box<dyn Error>>;
type Step = fn(&Host, Vmm, u32) -> StepResult;

/// Each with the processors that its guest has in the usual run.
const STEPS: [(&str, Step, u32); 5] = [
    ("does disk and network I/O and powers off", does_io, 1),
    ("answers a shell on its console", answers_a_shell, 2),
    ("reboots inside the same process", reboots, 2),
    ("goes on after snapshot and restore", survives_a_snapshot, 2),
    (
        "moves to another process and goes on",
        moves_to_another_process,
        1,
    ),
];
/// A step of the host alone.
const CLOCKS: &str = "has clocks that go on together";
const VHOST: &str = "passes the vhost-net tests";

/// Where the host has the unit tests of the VMM.
const VMM_TESTS: &str = "/opt/godwit/vmm-tests";

#[test]
#[ignore = "slow"]
fn slow_a_stock_debian_guest_runs_reboots_moves_and_survives_a_snapshot() {
    run_guests_with(1);
}

#[test]
#[ignore = "slow"]
fn slow_a_stock_debian_guest_of_two_cpus_runs_reboots_moves_and_survives_a_snapshot() {
    run_guests_with(2);
}

fn run_guests_with(cpus: u32) {
    let steps = chosen_steps(cpus);
    if steps.is_empty() {
        return godwit_testkit::skipped!("GODWIT_NESTED_ONLY selects none of its steps");
    }
    let place = place();
    if place == Place::Here && !may_have_namespaces() {
        return skipped("this user may not make namespaces");
    }
    let under_load = load::moves().is_some();
    let fetched = Assets::fetch().and_then(|assets| {
        // Each of the two kernels with one kind of guest. The emulated host has the same as its guests.
        let assets = match (place, cpus) {
            (Place::Here, 2..) => assets.with_newer_kernel()?,
            _ => assets,
        };
        let stress = under_load.then(StressNg::fetch).transpose()?;
        Ok((assets, stress))
    });
    let Some((assets, stress)) = available(fetched) else {
        return;
    };
    let vmm = match std::env::var("GODWIT_NESTED_VMM").as_deref() {
        Ok("qemu") => Vmm::Qemu,
        Ok(other) if other != "godwit" => panic!("GODWIT_NESTED_VMM: no VMM `{other}`"),
        _ => Vmm::Godwit,
    };
    let mut spec = HostSpec::new(&format!("debian-with-{cpus}-cpus"));
    spec.place = place;
    spec.cpus = if under_load {
        // One that busy guests leave to the program that moves them.
        3
    } else {
        // With more, the emulator fails every other guest of two CPUs (see `nested::host`).
        number_in("GODWIT_NESTED_HOST_CPUS")
    };
    spec.lifetime = (spec.lifetime + load::longest()) * number_in("GODWIT_NESTED_REPEAT");
    spec.content.load = stress.map(|stress| Load {
        stress,
        numbered: env!("CARGO_BIN_EXE_numbered").into(),
    });
    match vmm {
        Vmm::Qemu => spec.content.qemu = true,
        Vmm::Godwit => {
            let mut carry = |from, to: &str| {
                let to = to.to_owned();
                spec.content.programs.push(Carried { from, to });
            };
            carry(godwit_binary(), GODWIT);
            if steps.iter().any(|step| [CLOCKS, VHOST].contains(&step.0)) {
                carry(vmm_tests(), VMM_TESTS);
                if let Some(ip) = own_tests::installed("ip") {
                    carry(ip, "/usr/sbin/ip");
                }
            }
        }
    }
    let started = Instant::now();
    let failures = run_steps(cpus, steps, &assets, &spec, vmm);
    say(&format!(
        "nested: all steps of guests with {cpus} CPUs in {:?}",
        started.elapsed()
    ));
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Runs each step once, and returns the failures. A lost host fails its step, because Godwit may be the cause.
fn run_steps(
    cpus: u32,
    steps: Vec<(&'static str, Step)>,
    assets: &Assets,
    spec: &HostSpec,
    vmm: Vmm,
) -> Vec<String> {
    let (mut failures, mut host) = (Vec::new(), None);
    for (name, step) in steps {
        let booted = match host.take().map_or_else(|| boot(assets, spec), Ok) {
            Ok(booted) => booted,
            Err(error) => {
                failures.push(chain(&error));
                break;
            }
        };
        let started = Instant::now();
        let result = step(&booted, vmm, cpus);
        let took = started.elapsed().as_secs_f64();
        let verdict = if result.is_ok() { "ok" } else { "FAILED" };
        say(&format!(
            "nested: {vmm} guest with {cpus} CPUs {name}: {verdict} ({took:.1} s)"
        ));
        if let Err(error) = result {
            failures.push(format!("{cpus} CPUs, {name}: {}", chain(&*error)));
            if error.downcast_ref().is_some_and(HostError::is_host_lost) {
                continue;
            }
        }
        host = Some(booted);
    }
    failures
}

/// What guests with `cpus` processors are to do.
fn chosen_steps(cpus: u32) -> Vec<(&'static str, Step)> {
    let only = std::env::var("GODWIT_NESTED_ONLY").ok();
    let chosen = |cpus| {
        let usual = STEPS.iter().filter(|step| only.is_some() || step.2 == cpus);
        let usual = usual.map(|(name, step, _)| (*name, *step));
        // The host's clocks are no matter of a guest's processors.
        let clocks = cpus == 1 && place() == Place::Emulated;
        let vhost = clocks.then_some((VHOST, passes_vhost_tests as Step));
        let clocks = clocks.then_some((CLOCKS, has_clocks_that_go_on_together as Step));
        // In the usual run guests with one processor move by half of the modes, and those with two by the others.
        let share =
            |at: usize| only.is_some() || place() == Place::Emulated || at % 2 == cpus as usize % 2;
        let loaded = load::STEPS.iter().enumerate();
        let loaded = loaded.filter(|(at, _)| load::moves().is_some() && share(*at));
        let loaded = loaded.map(|(_, step)| step);
        let steps: Vec<_> = clocks
            .into_iter()
            .chain(vhost)
            .chain((cpus == 1).then_some(vhost::STEP))
            .chain(usual)
            .chain(loaded.copied())
            .collect();
        let only = only.as_deref().unwrap_or_default();
        let is_asked = move |name: &str| format!("{cpus} CPUs {name}").contains(only);
        steps.into_iter().filter(move |(name, _)| is_asked(name))
    };
    assert!(
        [1, 2].into_iter().flat_map(chosen).next().is_some(),
        "GODWIT_NESTED_ONLY: no such step"
    );
    let repeated = |step| (0..number_in("GODWIT_NESTED_REPEAT")).map(move |_| step);
    chosen(cpus).flat_map(repeated).collect()
}

/// Where guests run.
fn place() -> Place {
    match std::env::var("GODWIT_NESTED_HOST").as_deref() {
        Ok("emulated") => Place::Emulated,
        Ok(other) => panic!("GODWIT_NESTED_HOST: no host `{other}`; say emulated"),
        // QEMU is the peer where there is KVM.
        Err(_) if std::env::var_os("GODWIT_NESTED_VMM").is_some() => Place::Emulated,
        Err(_) => Place::Here,
    }
}

fn may_have_namespaces() -> bool {
    let mut unshare = std::process::Command::new("unshare");
    unshare.args(["--mount", "--net", "--uts", "--pid", "--fork", "true"]);
    unshare.status().is_ok_and(|status| status.success())
}

fn boot(assets: &Assets, spec: &HostSpec) -> Result<Host, HostError> {
    let host = Host::boot(assets, spec)?;
    say(&format!("nested: host up in {:?}", host.boot_time()));
    vmm::start_peer_services(&host)?;
    Ok(host)
}

/// The machine that runs this test may have a KVM that does not let the offset of a TSC be set; the host's
/// does, so the VMM's own tests of clocks run there.
fn has_clocks_that_go_on_together(host: &Host, vmm: Vmm, _cpus: u32) -> StepResult {
    if vmm != Vmm::Godwit {
        return Ok(());
    }
    let said = host.check(&format!("{VMM_TESTS} --nocapture kvm::tsc"), STEP)?;
    let done = all_passed(&said);
    ensure(done, || format!("not all of them ran: {said}"))
}

/// The machine that runs this test may lack `/dev/vhost-net`.
fn passes_vhost_tests(host: &Host, vmm: Vmm, _cpus: u32) -> StepResult {
    if vmm != Vmm::Godwit {
        return Ok(());
    }
    let output = host.check(
        &format!("PATH=/usr/sbin:$PATH {VMM_TESTS} --nocapture vhost"),
        STEP,
    )?;
    let done = all_passed(&output);
    ensure(done, || format!("not all of them ran: {output}"))
}

/// A test binary also succeeds if its filter matches nothing, or if tests skip themselves.
fn all_passed(output: &str) -> bool {
    output.contains("test result: ok")
        && !output.contains(" 0 passed")
        && !output.contains("SKIPPED")
}

fn does_io(host: &Host, vmm: Vmm, cpus: u32) -> StepResult {
    let spec = GuestSpec::new("io", cpus, Work::Io);
    let mut guest = start(host, vmm, &spec)?;
    io_is_right(host, &spec, &mut guest)?;
    ends_well(&mut guest)
}

fn answers_a_shell(host: &Host, vmm: Vmm, cpus: u32) -> StepResult {
    let spec = GuestSpec::new("shell", cpus, Work::Shell);
    let mut guest = start(host, vmm, &spec)?;
    guest.console.await_line("L2-SHELL", STEP)?;
    // The echo of what is typed cannot be taken for the answer.
    guest.console.type_text("echo answer=$((6 * 7))\n")?;
    guest.console.await_line("answer=42", STEP)?;
    guest
        .console
        .type_text("grep -c ^processor /proc/cpuinfo | sed s/^/seen-cpus=/\n")?;
    guest
        .console
        .await_line(&format!("seen-cpus={cpus}"), STEP)?;
    guest.console.type_text("exit\n")?;
    ends_well(&mut guest)
}

fn reboots(host: &Host, vmm: Vmm, cpus: u32) -> StepResult {
    let spec = GuestSpec::new("reboot", cpus, Work::Reboot);
    let mut guest = start(host, vmm, &spec)?;
    let pid = guest.console.pid()?;
    guest.console.await_line("L2-REBOOTING", STEP)?;
    guest.console.await_line("L2-READY", BOOT)?;
    guest.console.await_line("L2-REBOOTED", STEP)?;
    ensure(guest.console.pid()? == pid, || {
        "another process runs it now".to_owned()
    })?;
    ends_well(&mut guest)
}

fn survives_a_snapshot(host: &Host, vmm: Vmm, cpus: u32) -> StepResult {
    let folder = format!("/scratch/snapshot-{cpus}");
    let spec = GuestSpec::new("counter", cpus, Work::Counter);
    let mut guest = start(host, vmm, &spec)?;
    guest.console.await_line("L2-COUNT 5 ", STEP)?;
    guest.snapshot_and_quit(&folder)?;
    let before = counts(&guest.console.output());
    let last = *before.last().ok_or("nothing was counted")?;
    drop(guest);

    let mut guest = vmm.restore(host, &spec, &folder)?;
    guest
        .console
        .await_line(&format!("L2-COUNT {} ", last.number + 10), STEP)?;
    let after = counts(&guest.console.output());
    let first = *after.first().ok_or("nothing was counted")?;
    // A line that was under way at the snapshot may end up on either side.
    ensure(
        (last.number..=last.number + 2).contains(&first.number),
        || format!("restored at {first:?} after {last:?}"),
    )?;
    time_went_forward(&before, &after)?;
    for pair in after.windows(2) {
        ensure(pair[0].number + 1 == pair[1].number, || {
            format!("miscounted: {pair:?}")
        })?;
    }
    ends_with_its_memory_right(host, &spec, &mut guest)?;
    host.check(&format!("rm -r {folder}"), QUERY)?;
    Ok(())
}

fn moves_to_another_process(host: &Host, vmm: Vmm, cpus: u32) -> StepResult {
    if vmm != Vmm::Godwit {
        return Ok(());
    }
    let spec = GuestSpec::new("mover", cpus, Work::Counter);
    let mut guest = start(host, vmm, &spec)?;
    guest.console.await_line("L2-COUNT 5 ", STEP)?;
    let (source, mut guest, receipt) = guest.migrate("hybrid", "")?;
    ensure(receipt.contains("\"completed\""), || receipt.clone())?;
    let before = counts(&source.console.output());
    let last = *before.last().ok_or("nothing was counted")?;
    guest
        .console
        .await_line(&format!("L2-COUNT {} ", last.number + 10), STEP)?;
    let after = counts(&guest.console.output());
    // A line that was under way may end up cut in two.
    let first = *after.first().ok_or("nothing was counted")?;
    ensure(
        (last.number + 1..=last.number + 2).contains(&first.number),
        || format!("moved at {first:?} after {last:?}"),
    )?;
    time_went_forward(&before, &after)?;
    ends_with_its_memory_right(host, &spec, &mut guest)
}

/// Starts `spec` on a fresh disk and waits for its userspace.
fn start<'host>(host: &'host Host, vmm: Vmm, spec: &GuestSpec) -> StepResult<Guest<'host>> {
    vmm::prepare(host, spec)?;
    let mut guest = vmm.start(host, spec)?;
    let ready = guest.console.await_line("L2-READY", BOOT)?;
    let cpus = format!("cpus={} ", spec.cpus);
    ensure(ready.contains(&cpus), || format!("wanted {cpus}: {ready}"))?;
    let devices = guest.console.await_line("L2-DEVICES", STEP)?;
    for driver in ["virtio_blk", "virtio_net", "virtio_rng"] {
        ensure(devices.contains(driver), || {
            format!("no device has the driver {driver}: {devices}")
        })?;
    }
    Ok(guest)
}

fn time_went_forward(before: &[Count], after: &[Count]) -> StepResult {
    let all: Vec<_> = before.iter().chain(after).collect();
    for pair in all.windows(2) {
        let forward = pair[0].uptime <= pair[1].uptime && pair[0].wall <= pair[1].wall;
        ensure(forward, || format!("time went back: {pair:?}"))?;
    }
    Ok(())
}

/// A counting guest does I/O and powers off, and has never found its memory changed.
fn ends_with_its_memory_right(host: &Host, spec: &GuestSpec, guest: &mut Guest<'_>) -> StepResult {
    guest.console.type_text("io\n")?;
    io_is_right(host, spec, guest)?;
    guest.console.type_text("poweroff\n")?;
    ends_well(guest)?;
    for count in counts(&guest.console.output()) {
        ensure(count.memory_right, || {
            format!("memory changed at {count:?}")
        })?;
    }
    Ok(())
}

/// The guest read back what it wrote, so did the host, and the network carried.
fn io_is_right(host: &Host, spec: &GuestSpec, guest: &mut Guest<'_>) -> StepResult {
    let disk = guest.console.await_line("L2-DISK", STEP)?;
    guest.console.await_line("L2-NET checked", STEP)?;
    no_failure(guest)?;
    let sum = disk.rsplit("sum=").next().unwrap_or_default();
    // Where guest-init.sh writes its two copies.
    for seek in [16, 64] {
        let read = format!(
            "dd if={} bs=64k skip={seek} count=32 2>/dev/null | md5sum",
            spec.disk()
        );
        let seen = host.check(&read, QUERY)?;
        assert!(
            seen.starts_with(sum),
            "the guest wrote {sum}, the disk has {seen}"
        );
    }
    Ok(())
}

/// It powers off by itself, its VMM reports success, nothing went wrong inside.
fn ends_well(guest: &mut Guest<'_>) -> StepResult {
    guest.console.await_line("L2-DONE", STEP)?;
    let status = guest.console.wait(STEP)?;
    let errors = guest.console.errors()?;
    ensure(status == 0, || format!("exit status {status}: {errors}"))?;
    no_failure(guest)
}

fn no_failure(guest: &Guest<'_>) -> StepResult {
    let output = guest.console.output();
    let bad: Vec<_> = output
        .lines()
        .filter(|line| line.contains("L2-FAILED") || line.contains("L2-KERNEL-BUG"))
        .collect();
    ensure(bad.is_empty(), || format!("the guest complained: {bad:#?}"))
}

fn ensure(right: bool, otherwise: impl FnOnce() -> String) -> StepResult {
    if right {
        Ok(())
    } else {
        Err(otherwise().into())
    }
}

/// One line of the counting guest.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Count {
    number: u64,
    /// Seconds.
    uptime: f64,
    /// Seconds since 1970.
    wall: u64,
    memory_right: bool,
}

/// Every whole count line in `output`.
fn counts(output: &str) -> Vec<Count> {
    output.split_inclusive('\n').filter_map(count).collect()
}

fn count(line: &str) -> Option<Count> {
    let mut words = line.strip_suffix('\n')?.trim_end().split(' ');
    words.next().filter(|word| *word == "L2-COUNT")?;
    let number = words.next()?.parse().ok()?;
    let uptime = words.next()?.strip_prefix("uptime=")?.parse().ok()?;
    let wall = words.next()?.strip_prefix("wall=")?.parse().ok()?;
    Some(Count {
        number,
        uptime,
        wall,
        // What is typed is echoed wherever the line has come to.
        memory_right: !line.contains("WRONG"),
    })
}

/// The program to test: the one that was named, or one built now.
fn godwit_binary() -> PathBuf {
    if let Some(path) = std::env::var_os("GODWIT_BIN") {
        return PathBuf::from(path);
    }
    let made = built(&["--test", "godwit"]);
    program(&made, |target| target["kind"][0] == "bin")
}

/// The unit tests of the VMM, built now.
fn vmm_tests() -> PathBuf {
    let made = built(&["--lib"]);
    program(&made, |target| target["name"] == "godwit_vmm")
}

/// What cargo says it has when told to build the tests that `targets` name, and what they need. It is told so of
/// the whole workspace, whose crates' features are not those of a package alone: nothing is compiled twice.
fn built(targets: &[&str]) -> Vec<Value> {
    let mut build = external::cargo();
    build
        .args(["test", "--workspace", "--no-run"])
        .args(targets)
        .args(["--quiet", "--message-format", "json"]);
    let messages = external::run(&mut build, BUILD).unwrap_or_else(|e| panic!("{}", chain(&e)));
    let messages = messages.lines().map(serde_json::from_str);
    messages.filter_map(Result::ok).collect()
}

/// The program among what cargo `made` whose target is the one that is `wanted`.
fn program(made: &[Value], wanted: impl Fn(&Value) -> bool) -> PathBuf {
    let mut made = made.iter().filter(|message| wanted(&message["target"]));
    let program = made.find_map(|message| message["executable"].as_str());
    program
        .expect("cargo names the program that it built")
        .into()
}

/// Also seen when the test passes: the test harness keeps only `println!` back.
fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

fn skipped(reason: &str) {
    let required = std::env::var("GODWIT_NESTED").is_ok_and(|value| value == "required");
    assert!(!required, "nested tests are required here: {reason}");
    godwit_testkit::say_skipped(reason);
}

/// What was fetched, or `None` if this machine cannot get it, which skips the test.
fn available<T>(fetched: Result<T, AssetsError>) -> Option<T> {
    match fetched {
        Ok(fetched) => return Some(fetched),
        Err(AssetsError::Unavailable(reason)) => skipped(&reason),
        Err(error) => panic!("{}", chain(&error)),
    }
    None
}

/// The number in the environment variable `name`; 1 unless it is set.
fn number_in(name: &str) -> u32 {
    match std::env::var(name) {
        Err(_) => 1,
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name}: `{text}` is no number")),
    }
}
