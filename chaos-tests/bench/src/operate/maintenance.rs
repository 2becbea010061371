//! Upgrades in place, and a roll and an upgrade of three nodes under the eyes of a client.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use godwit_chaos_tests::nested::external;
use godwit_client::Client;
use godwit_lab::{Lab, Options, Place};
use godwit_proto::api::{Configure, CreateGuest, Guest, GuestState, Migration, MigrationPhase};
use godwit_proto::codes::CodedError;

use super::super::hosts::failed;
use super::super::nodes::{LONG, SHORT};
use super::super::{Aim, Bench, BenchError, Row, Samples, godwit};

const NODES: [&str; 3] = ["a", "b", "c"];
const VMS: usize = 20;
const IDLE: &str = "heartbeat=1000 tick=100000";
/// How long a node is down in a reboot.
const REBOOT: Duration = Duration::from_secs(5);
/// The client's pause before its one retry, which goes to the next node.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A lab whose nodes run a copy of the binary, and the path of that copy.
fn installed(bench: &Bench, nodes: &[&str]) -> Result<(Lab, PathBuf), BenchError> {
    let program = bench.folder.path().join("godwit");
    install(&program)?;
    let mut lab = Lab::new(Options {
        daemon_options: vec!["--processor".into(), "auto".into()],
        place: Place::Below(bench.folder.path().into()),
        fast_leases: false,
        ..Options::new(&program, "bench", nodes)
    })?;
    lab.form()?;
    Ok((lab, program))
}

fn install(path: &Path) -> Result<(), BenchError> {
    let new = path.with_extension("new");
    let installed = fs::copy(godwit::program()?, &new).and_then(|_| fs::rename(new, path));
    installed.map_err(failed("install the binary"))
}

fn start(lab: &Lab, name: &str, memory_bytes: u64, cmdline: &str) -> Result<(), CodedError> {
    let mut vm = CreateGuest {
        memory_bytes,
        ..CreateGuest::new(name)
    };
    vm.boot.cmdline = Some(cmdline.into());
    lab.api(0).create(&vm).wait()?;
    lab.until("the VM is running", |lab| {
        Ok((lab.api(0).show::<Guest>(name).wait()?.state == GuestState::Running).then_some(()))
    })
}

/// The VM has written to every page of all but 64 MiB of its memory.
pub(super) fn pause(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let measure = |gib: u64| {
        let (lab, _) = installed(bench, &NODES[..1])?;
        let (api, used) = (lab.api(0), (gib << 30) - (64 << 20));
        start(
            &lab,
            "vm",
            gib << 30,
            &format!("{IDLE} dirty={used},rate:100"),
        )?;
        let began = Instant::now();
        while api
            .show::<Guest>("vm")
            .wait()
            .map_err(CodedError::from)?
            .usage
            .is_none_or(|usage| usage.resident_bytes < used)
            && began.elapsed() < LONG
        {
            thread::sleep(Duration::from_millis(500));
        }
        let mut pauses = Samples::new();
        for _ in 0..bench.repeats(5, 20) {
            thread::sleep(Duration::from_secs(1));
            let id = lab.until("the upgrade starts", |_| {
                Ok(Some(api.upgrade_guest("vm").wait()?.id))
            })?;
            pauses.push(lab.until("the upgrade is reported", |_| {
                thread::sleep(Duration::from_millis(300));
                Ok(api.show::<Migration>(&id).wait()?.blackout_ms)
            })?);
        }
        Ok(Row::new(
            format!("downtime of an in-place upgrade, {gib} GiB"),
            "ms",
            &pauses,
            Aim::AtMost(5.0),
        ))
    };
    [1, 8].into_iter().map(measure).collect()
}

pub(super) fn roll_and_upgrade(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let (mut lab, program) = installed(bench, &NODES)?;
    external::run(
        lab.operator_command(0)
            .args(["cluster", "settings", "--cpu-overcommit", "16"]),
        SHORT,
    )?;
    for number in 0..VMS {
        start(&lab, &format!("vm-{number}"), 32 << 20, IDLE)?;
    }
    let before = list_vms(&lab.api(0))?;
    let (clients, is_over) = (
        [0, 1, 2].map(|node| lab.api(node).without_retries()),
        AtomicBool::new(false),
    );
    let (seconds, [calls, retried, failures]) = thread::scope(|scope| {
        let calls = scope.spawn(|| call_until(&clients, &is_over));
        let seconds = maintain(&mut lab, &program);
        is_over.store(true, Ordering::Relaxed);
        seconds.map(|seconds| (seconds, calls.join().expect("the client does not panic")))
    })?;
    let restarts = restarts(&lab.api(0), &before)?;
    let one = |value: f64| {
        let mut samples = Samples::new();
        samples.push(value);
        samples
    };
    Ok(vec![
        Row::new(
            format!("roll and upgrade of 3 nodes, VMs restarted of {VMS}"),
            "",
            &one(restarts as f64),
            Aim::AtMost(0.0),
        ),
        Row::new(
            "same, calls that failed twice",
            "",
            &one(failures.into()),
            Aim::AtMost(0.0),
        )
        .note(format!("{calls} calls, {retried} retried")),
        Row::new("same, roll", "s", &one(seconds[0]), Aim::Nothing),
        Row::new("same, upgrade", "s", &one(seconds[1]), Aim::Nothing),
    ])
}

/// Rolls with a reboot of every node, then upgrades. Returns the seconds of each.
fn maintain(lab: &mut Lab, program: &Path) -> Result<[f64; 2], BenchError> {
    let (requests, began) = (
        tempfile::tempdir().map_err(failed("create a directory"))?,
        Instant::now(),
    );
    let mut roll = lab.operator_command(0);
    roll.args([
        "cluster",
        "roll",
        "--yes",
        "--settle",
        "1",
        "--reboots",
        "last",
        "--run",
        "touch {node}",
    ])
    .current_dir(requests.path());
    thread::scope(|scope| {
        let roll = scope.spawn(move || external::run(&mut roll, LONG));
        while !roll.is_finished() {
            if let Some(node) = NODES
                .iter()
                .position(|name| fs::remove_file(requests.path().join(name)).is_ok())
            {
                lab.kill_node(node);
                thread::sleep(REBOOT);
                lab.start(node)?;
            }
            thread::sleep(Duration::from_millis(50));
        }
        Ok::<_, BenchError>(roll.join().expect("waiting does not panic")?)
    })?;
    let rolled = began.elapsed().as_secs_f64();
    install(program)?;
    let began = Instant::now();
    external::run(
        lab.operator_command(0)
            .args(["cluster", "upgrade", "--yes"]),
        LONG,
    )?;
    Ok([rolled, began.elapsed().as_secs_f64()])
}

/// Reads and writes through all nodes in turn. Returns the number of calls, of retries, and of failed retries.
fn call_until(clients: &[Client; 3], is_over: &AtomicBool) -> [u32; 3] {
    let [mut calls, mut retried, mut failures] = [0; 3];
    let mut node = 0;
    while !is_over.load(Ordering::Relaxed) {
        let call = |client: &Client| match calls % 2 {
            0 => client.list::<Guest>().wait().map(drop),
            _ => client
                .change_settings(&Configure::default())
                .wait()
                .map(drop),
        };
        if call(&clients[node]).is_err() {
            thread::sleep(RETRY_PAUSE);
            node = (node + 1) % clients.len();
            retried += 1;
            if let Err(error) = call(&clients[node]) {
                eprintln!("bench: a retry failed: {}", error.message);
                failures += 1;
            }
        }
        calls += 1;
        node = (node + 1) % clients.len();
        thread::sleep(Duration::from_millis(20));
    }
    [calls, retried, failures]
}

fn list_vms(api: &Client) -> Result<Vec<Guest>, CodedError> {
    Ok(api.list::<Guest>().wait()?.items)
}

/// The VMs whose current process does not descend from the earlier one through completed migrations.
fn restarts(api: &Client, before: &[Guest]) -> Result<usize, CodedError> {
    let (migrations, now) = (api.list::<Migration>().wait()?.items, list_vms(api)?);
    let has_lived = |vm: &&Guest| {
        let next = |epoch: &u64| {
            let mut own = migrations
                .iter()
                .filter(|one| one.guest.id == vm.id && one.phase == MigrationPhase::Completed);
            own.find(|one| one.epoch == *epoch).map(|one| one.successor)
        };
        let last = std::iter::successors(vm.epoch, next).last();
        now.iter().any(|found| {
            found.id == vm.id && found.epoch == last && found.state == GuestState::Running
        })
    };
    Ok(before.len() - before.iter().filter(has_lived).count())
}
