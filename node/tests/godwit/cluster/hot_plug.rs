//! Changes of running VMs. `chaos-tests/scenarios/long/hot-plug-faults.chaos` has the faults.

use godwit_proto::api::{CreateBackup, Job, JobState};
use godwit_testkit::until;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use super::Cluster;
use super::networks::create_lan;
use super::volume_safety::assert_no_write_lost;
use crate::reach::{in_own_namespaces_with_bridge, shell};
use crate::support::{assert_contains, field};

/// Writes to its first disk, and to every other one that it gets, also after a restart.
const ADOPTS: &str = "tick=25000 every=200 hot-plug=adopt:on blk=rate:5,size:256K,flush:2";
const MIB: u64 = 1 << 20;

/// VM `g`, as one node reports it.
#[derive(Clone, Copy)]
struct Vm<'a> {
    cluster: &'a Cluster,
    via: usize,
}

impl<'a> Vm<'a> {
    /// Creates it on the first node, with a boot disk in `pool`.
    fn create(cluster: &'a Cluster, pool: &str, cmdline: &str, more: &str) -> Self {
        cluster.until_current_level();
        cluster.run(0, &format!("volume create root --size 2M --pool {pool}"));
        cluster.create_with("g", cmdline, &format!("--disk root --node a {more}"));
        let vm = Self { cluster, via: 0 };
        vm.settle();
        vm
    }

    fn at(cluster: &'a Cluster, via: usize) -> Self {
        Self { cluster, via }
    }

    fn run(self, command: &str) -> Value {
        self.cluster.run(self.via, command)
    }

    fn show(self) -> Value {
        self.cluster.vm(self.via, "g")
    }

    /// Waits until it runs, with all its memory.
    fn settle(self) {
        self.cluster.until("the VM runs", |_| {
            let vm = self.show();
            let is_settled = vm["moving"].is_null() && vm["memory_from"].is_null();
            vm["state"] == "running" && is_settled
        });
    }

    fn migrate(self, options: &str) {
        self.run(&format!("vm migrate g {options}"));
        self.settle();
    }

    /// Runs a command, and waits until its change is in effect.
    fn change(self, command: &str) {
        self.run(command);
        self.cluster.until("the change is applied", |_| {
            self.show()["pending"].is_null()
        });
    }

    /// Waits until `accept` returns a value for the last line of its current process that begins with `start` and contains `part`.
    fn await_report<T>(
        self,
        start: &str,
        part: &str,
        mut accept: impl FnMut(&str) -> Option<T>,
    ) -> T {
        // Asked once, because a request costs far more than reading the log.
        let shown = self.show();
        let what = format!("the guest prints the expected {start:?} with {part:?}");
        until(&what, || {
            let log = self.cluster.serial_log(&shown).unwrap_or_default();
            let mut lines = log.lines();
            let line = lines.rfind(|line| line.starts_with(start) && line.contains(part));
            let line = line.map(str::trim);
            line.and_then(&mut accept)
                .ok_or_else(|| format!("{line:?}"))
        })
    }

    fn await_line(self, start: &str, part: &str) -> String {
        self.await_report(start, part, |line| Some(line.to_owned()))
    }

    /// Waits until the guest has flushed another write to an added disk, and returns its report.
    fn await_flush(self, disk: &str) -> String {
        let mut first = None;
        self.await_report("added-blk ", &format!(" serial={disk} "), |line| {
            assert_no_write_lost(line);
            let durable = field(line, "durable");
            (durable > *first.get_or_insert(durable)).then(|| line.to_owned())
        })
    }

    /// Waits until the guest reads an added disk after the run of `report`, and checks that it finds what was flushed.
    fn await_intact(self, disk: &str, report: &str) {
        let found = self.await_report("added-blk-verify ", &format!(" serial={disk} "), |line| {
            (field(line, "run") >= field(report, "run")).then(|| line.to_owned())
        });
        let is_intact = field(&found, "complete") >= field(report, "durable");
        assert!(
            is_intact && field(&found, "bad") == 0,
            "{report}, and then {found}"
        );
    }

    /// Waits until the guest has `bytes` of added memory, and has verified all of it once more.
    fn await_memory(self, bytes: u64) {
        let mut first = None;
        self.await_report("added-memory ", "", |line| {
            assert_eq!(field(line, "wrong"), 0, "{line}");
            (field(line, "bytes") == bytes).then_some(())?;
            let passes = field(line, "passes");
            (bytes == 0 || passes > *first.get_or_insert(passes) + 1).then_some(())
        });
    }

    #[track_caller]
    fn assert_size(self, vcpus: u32, memory_bytes: u64) {
        let shown = self.show();
        assert_eq!(shown["vcpus"], vcpus, "{shown:#}");
        assert_eq!(shown["memory_bytes"], memory_bytes, "{shown:#}");
    }

    /// The IDs of its disks, with their slots.
    fn disks(self) -> Vec<(String, u64)> {
        let entry = |disk: &Value| {
            let id = disk["id"].as_str().unwrap().to_owned();
            (id, disk["slot"].as_u64().unwrap())
        };
        let vm = self.show();
        vm["disks"].as_array().unwrap().iter().map(entry).collect()
    }

    /// Whether a VM process on `node` has this disk open.
    fn is_open(self, node: usize, disk: &str) -> bool {
        let sockets = self.cluster.sockets(node);
        sockets.iter().any(|socket| {
            let stats = super::Client::connect(socket).and_then(|mut client| client.stats());
            stats.is_ok_and(|stats| stats.devices.iter().any(|device| device.id == disk))
        })
    }
}

#[test]
fn disks_vcpus_and_memory_are_added_migrated_and_removed() {
    let cluster = Cluster::of(2);
    cluster.create_pool("shared", "shared");
    let vm = Vm::create(&cluster, "shared", ADOPTS, "");
    vm.change("vm set g --vcpus 2 --memory 72M");
    vm.await_line("hot-plug added vcpu=1 ", "online=1");
    vm.await_memory(8 * MIB);

    let disks = [
        ("local", "--pool default --node a"),
        ("mirrored", "--pool default --node a --replicas 2"),
        ("common", "--pool shared"),
    ];
    for (disk, options) in disks {
        vm.run(&format!("volume create {disk} --size 2M {options}"));
        vm.change(&format!("vm disk add g --volume {disk} --id {disk}"));
    }
    let disks = disks.map(|(disk, _)| disk);
    for disk in disks {
        vm.await_flush(disk);
        vm.change(&format!("vm disk resize g {disk} +1M"));
        vm.await_line(
            "hot-plug grown ",
            &format!(" serial={disk} bytes={}", 3 * MIB),
        );
    }
    cluster.fails(0, "vm disk resize g local 1M", "shrink");

    let slots = vm.disks();
    let back = match crate::migrate_modes::has_post_copy() {
        true => "--to a --mode post-copy",
        false => "--to a",
    };
    for options in ["--to b --mode pre-copy", back] {
        vm.migrate(options);
        vm.await_memory(8 * MIB);
        for disk in disks {
            vm.await_flush(disk);
        }
        assert_eq!(vm.disks(), slots);
    }

    // Each disk costs CPU time for as long as the guest writes to it, so all are removed first.
    let reports = disks.map(|disk| {
        let report = vm.await_flush(disk);
        assert!(vm.is_open(0, disk));
        vm.change(&format!("vm disk remove g {disk}"));
        assert!(cluster.volume(0, disk)["attached"].is_null());
        assert!(!vm.is_open(0, disk));
        (disk, report)
    });
    vm.change("vm set g --vcpus 1 --memory 64M");
    vm.await_memory(0);
    vm.assert_size(1, 64 * MIB);
    for (disk, report) in reports.into_iter().rev() {
        vm.change(&format!("vm disk add g --volume {disk} --id {disk}"));
        vm.await_intact(disk, &report);
    }
}

#[test]
fn a_rollback_a_reboot_and_a_failover_keep_the_slots() {
    let mut cluster = Cluster::of(3);
    // The guest ignores its power button.
    let vm = Vm::create(&cluster, "default", ADOPTS, "--stop-grace 1");
    vm.run("vm set g --failover restart");
    vm.change("vm disk add g --size 2M --id gap");
    vm.change("vm disk add g --size 2M --id data");
    vm.change("vm disk remove g gap");
    vm.change("vm set g --vcpus 2 --memory 72M");
    let slots = vm.disks();
    let is_unchanged = |vm: Vm<'_>| {
        let report = vm.await_flush("data");
        assert_eq!(field(&report, "slot"), slots[1].1);
        assert_eq!(vm.disks(), slots);
        vm.assert_size(2, 72 * MIB);
        report
    };
    let restart = |command: &str| {
        let epoch = vm.show()["epoch"].as_u64();
        vm.run(command);
        cluster.until("the VM has a new process", |_| {
            vm.show()["epoch"].as_u64() > epoch
        });
        vm.settle();
    };
    is_unchanged(vm);

    vm.run("vm snapshot g warm --memory");
    restart("vm rollback g warm --yes");
    let report = is_unchanged(vm);
    vm.await_memory(8 * MIB);
    let log = cluster.serial_log(&vm.show()).unwrap();
    assert!(!log.contains("godwit-payload "), "it has booted");

    restart("vm reboot g");
    vm.await_intact("data", &report);
    let report = is_unchanged(vm);
    cluster.until("both disks have a second replica", |_| {
        let is_protected = |disk: &Value| {
            let replicas = disk["replication"]["replicas"].as_array();
            let replicas = replicas.into_iter().flatten();
            replicas.filter(|one| one["state"] == "in-sync").count() > 1
        };
        let shown = vm.show();
        shown["disks"].as_array().unwrap().iter().all(is_protected)
    });

    let host = cluster.until_running(0, "g");
    cluster.lab.kill_node(host);
    let via = (host + 1) % 3;
    cluster.until_running_on(via, "g", |node| node != host);
    let vm = Vm::at(&cluster, via);
    vm.await_intact("data", &report);
    is_unchanged(vm);
}

#[test]
fn backups_include_an_added_disk_and_a_change_outlives_the_daemon() {
    let target = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::of(1);
    cluster.create_target(target.path());
    let vm = Vm::create(&cluster, "default", ADOPTS, "");

    // The backup cannot finish while the process is frozen.
    let (api, process) = (cluster.api(0), cluster.process_ids(0)[0]);
    let request = CreateBackup {
        target: "offsite".into(),
        full: false,
    };
    kill_process(process, Signal::STOP).unwrap();
    let job = api.create_backup("g", &request).wait();
    let rejected = cluster.ask(0, "vm set g --vcpus 2");
    kill_process(process, Signal::CONT).unwrap();
    assert_contains(&rejected.stderr, "unfinished");
    let job = job.unwrap().id;
    cluster.until("the backup succeeds", |_| {
        let job: Job = api.show(&job).wait().ok()?;
        matches!(job.state, JobState::Succeeded).then_some(())
    });

    vm.run("volume create data --size 8M");
    vm.change("vm disk add g --volume data --id data");
    vm.await_flush("data");
    vm.run("backup create g");
    vm.await_flush("data");
    vm.run("vm stop g --force");
    let read = vm.run("backup create g")["result"]["read_bytes"].as_u64();
    assert!(read.unwrap() <= 2 * MIB, "it is not incremental: {read:?}");
    vm.run("backup restore g --name restored");
    let restored = vm.run("vm show restored");
    for (index, volume) in ["root", "data"].into_iter().enumerate() {
        let copy = restored["disks"][index]["volume"]["id"].as_str().unwrap();
        assert!(cluster.content(copy) == cluster.content(volume), "{volume}");
    }

    // A paused guest cannot respond, so the change is in progress when the daemon dies.
    vm.run("vm start g");
    vm.settle();
    let report = vm.await_flush("data");
    vm.run("vm pause g");
    vm.run("vm disk remove g data --detach");
    assert!(!vm.show()["pending"].is_null());
    cluster.restart(0);
    let vm = Vm::at(&cluster, 0);
    cluster.until_ready(0);
    vm.run("vm resume g");
    vm.run("vm wait g --for applied --timeout 60");
    assert!(vm.disks().len() == 1 && !vm.is_open(0, "data"));
    assert_eq!(cluster.process_ids(0).len(), 1);
    vm.change("vm disk add g --volume data --id data");
    vm.await_intact("data", &report);
}

#[test]
fn an_ignored_removal_stays_pending_and_panics_and_watchdog_resets_become_events() {
    let cluster = Cluster::of(2);
    let ignores = "heartbeat=1000 every=500 hot-plug=eject:off";
    let vm = Vm::create(&cluster, "default", ignores, "");
    vm.run("volume create data --size 2M --node a");
    vm.change("vm disk add g --volume data --id data");
    vm.run("vm disk remove g data --detach");

    // These fill the time for which the node waits for the guest.
    cluster.create_with("hangs", "watchdog=2,for:100", "");
    cluster.create_with("panics", "heartbeat=1000 pvpanic", "");
    cluster.await_event("the kernel of VM panics has panicked");
    cluster.await_event("the watchdog has reset VM hangs");
    vm.run("vm stop hangs --force");

    vm.await_line("hot-plug ignored ", "");
    cluster.until("the change awaits the guest", |_| {
        vm.show()["pending"]["status"] == "awaits-guest"
    });
    vm.migrate("--to b");
    vm.await_flush("data");
    assert_eq!(vm.show()["pending"]["remove"][0], "data");
    assert_eq!(vm.run("volume show data")["attached"]["name"], "g");

    vm.run("vm stop g --force");
    vm.run("vm start g");
    assert!(vm.show()["pending"].is_null() && vm.disks().len() == 1);
    assert!(vm.run("volume show data")["attached"].is_null());
}

#[test]
fn nics_come_and_go_until_no_slot_is_free() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::of(1);
    create_lan(&cluster);
    // A VM has at most 16 NICs and 16 disks, so it takes both to fill its slots.
    let nics = "--net lan ".repeat(15);
    let vm = Vm::create(&cluster, "default", "heartbeat=1000", &nics);
    let taps = || shell("ip -o link show master br0").lines().count();

    vm.change("vm nic add g lan,id=extra");
    let slot = vm.show()["networks"][15]["slot"].as_u64().unwrap();
    vm.await_line(&format!("hot-plug added slot={slot} "), "type=1");
    assert_eq!(taps(), 16);

    let add = "vm disk add g --size 1M --read-only";
    let mut attempts = (0..15).map(|_| cluster.answered(0, add));
    let rejected = attempts.find(|said| said.code != Some(0)).unwrap();
    assert!(rejected.stderr.contains("PCI slots"), "{}", rejected.stderr);

    vm.change("vm nic remove g extra");
    cluster.until("its tap is gone", |_| taps() == 15);
    cluster.run(0, add);
    assert_eq!(vm.disks().last().unwrap().1, slot);
}
