//! Hosts that shut down and boot again, and the time that VMs get to shut down.

use godwit_client::{Call, EventFilter};
use godwit_proto::api::{Guest, StandbyCondition};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::{Cluster, NAMES, index_of};
use crate::support::PATIENCE;

/// A command line with which the built-in guest does little. It ignores its power button.
const IDLE: &str = "heartbeat=1000 tick=100000";

/// A kernel that waits for the power button and then powers off.
fn obedient_kernel() -> Vec<u8> {
    const LOAD_ADDRESS: u64 = 2 << 20;
    const HEADER_BYTES: u64 = 64 + 56;
    let code: &[&[u8]] = &[
        &[0x66, 0xba, 0x03, 0x06], // mov dx, 0x603: pending ACPI events
        &[0xec],                   // wait: in al, dx
        &[0xa8, 0x01],             // test al, 1: the power button
        &[0x74, 0xfb],             // jz wait
        &[0x66, 0xba, 0x00, 0x06], // mov dx, 0x600: ACPI sleep control
        &[0xb0, 0x34],             // mov al, SLP_EN | S5
        &[0xee],                   // out dx, al
        &[0xf4],                   // hlt
    ];
    let code = code.concat();
    let size = (HEADER_BYTES + code.len() as u64).to_le_bytes();
    let address = LOAD_ADDRESS.to_le_bytes();
    let parts: &[&[u8]] = &[
        // The ELF header of an x86-64 executable with one program header.
        b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0",
        &[2, 0, 62, 0, 1, 0, 0, 0],
        &(LOAD_ADDRESS + HEADER_BYTES).to_le_bytes(),
        &64_u64.to_le_bytes(),
        &[0; 12],
        &[64, 0, 56, 0, 1, 0, 0, 0, 0, 0, 0, 0],
        // PT_LOAD of the whole file.
        &[1, 0, 0, 0, 5, 0, 0, 0],
        &[0; 8],
        &address,
        &address,
        &size,
        &size,
        &4096_u64.to_le_bytes(),
        &code,
    ];
    parts.concat()
}

impl Cluster {
    /// Creates a VM that powers off when its power button is pressed.
    fn create_obedient(&self, name: &str) {
        let kernel = self.lab.dir().join("obedient");
        std::fs::write(&kernel, obedient_kernel()).unwrap();
        let options = format!("--kernel {} --stop-grace 600", kernel.display());
        self.create_with(name, "none", &options);
    }

    /// Creates a VM that ignores its power button, and is forced off immediately.
    fn create_stubborn(&self, name: &str, failover: &str, more: &str) {
        let options = format!("--failover {failover} --stop-grace 0 {more}");
        self.create_with(name, IDLE, &options);
    }

    /// Does what systemd does when the host shuts down, and returns the result of `prepare-shutdown`.
    fn shut_down_host(&mut self, index: usize, options: &str) -> Value {
        let data = self.nodes[index].dir.to_str().unwrap();
        let command = format!("node prepare-shutdown --data-dir {data}");
        let said = self.ask(index, &format!("{command} {options}"));
        assert_eq!(said.code, Some(0), "{}", said.stderr);
        if self.lab.has_daemon(index) {
            self.signal(index, Signal::TERM);
            assert_eq!(self.ended(index), Some(0));
        }
        assert_eq!(self.processes(index), [], "{}", said.stderr);
        said.document
    }

    /// Waits until a VM runs under a later epoch than `epoch`.
    pub(super) fn await_restart(&self, vm: &str, epoch: u64) {
        self.until(&format!("{vm} runs again"), |cluster| {
            let vm = cluster.try_vm(0, vm);
            vm["state"] == "running" && vm["epoch"].as_u64() > Some(epoch)
        });
    }

    pub(super) fn guest_events(&self, vm: &str) -> Call<Value> {
        let object = format!("guest/{vm}");
        let filter = EventFilter {
            object: Some(&object),
            ..EventFilter::default()
        };
        self.api(0).events(filter).raw()
    }

    /// The events of a VM, as JSON text.
    fn events_of(&self, vm: &str) -> String {
        let events = self.guest_events(vm).stale(true);
        events.wait().unwrap().to_string()
    }
}

#[test]
fn vms_shut_down_with_their_host_and_start_at_boot_unless_they_were_off() {
    let mut cluster = Cluster::of(1);
    cluster.create_stubborn("stubborn", "restart", "");
    cluster.create_stubborn("stopped", "never", "");
    cluster.run(0, "vm stop stopped");
    cluster.create_with("finished", "for=1 end=poweroff", "");
    cluster.until("it has powered itself off", |cluster| {
        cluster.vm(0, "finished")["state"] == "stopped"
    });
    cluster.create_obedient("obedient");
    let epochs = ["obedient", "stubborn"].map(|vm| (vm, cluster.epoch(vm)));

    let result = cluster.shut_down_host(0, "");
    assert_eq!(
        result,
        json!({"shut_down": ["obedient"], "forced": ["stubborn"]})
    );
    cluster.start(0);
    for (vm, epoch) in epochs {
        cluster.await_restart(vm, epoch);
    }
    for vm in ["stopped", "finished"] {
        assert_eq!(cluster.vm(0, vm)["intent"], "stopped");
    }
    assert!(cluster.events_of("obedient").contains("with its host"));
    assert!(cluster.events_of("stubborn").contains("forced off"));

    // Without the daemon.
    cluster.run(0, "vm stop obedient");
    let epoch = cluster.epoch("stubborn");
    cluster.kill(0);
    let result = cluster.shut_down_host(0, "--grace 0");
    assert_eq!(result["forced"].as_array().unwrap().len(), 1);
    cluster.start(0);
    cluster.await_restart("stubborn", epoch);

    // An operator's cordon outlasts the reboot.
    cluster.run(0, "node cordon a --reason 'bad RAM'");
    cluster.shut_down_host(0, "");
    cluster.start(0);
    let node = cluster.run(0, "node show a");
    assert_eq!(node["scheduling"]["cordoned"]["reason"], "bad RAM");
}

#[test]
fn vms_migrate_away_and_back_by_policy_and_are_shut_down_without_a_quorum() {
    let mut cluster = Cluster::of(3);
    cluster.configure(2, "host_shutdown", json!({"policy": "migrate"}));
    cluster.run(0, &format!("node set {} --label only=here", NAMES[2]));
    cluster.create_stubborn("mobile", "never", &format!("--node {}", NAMES[2]));
    cluster.create_stubborn("pinned", "never", "--node-selector only=here");
    let epoch = cluster.epoch("pinned");

    let result = cluster.shut_down_host(2, "");
    assert_eq!(result, json!({"shut_down": [], "forced": ["pinned"]}));
    let away = cluster.until_running(0, "mobile");
    assert_ne!(away, 2);
    cluster.start(2);
    cluster.await_restart("pinned", epoch);
    cluster.until_running_on(2, "mobile", |host| host == 2);
    assert!(!cluster.events_of("mobile").contains("forced off"));

    // The last host of a cluster that is being shut down.
    let epochs = ["mobile", "pinned"].map(|vm| (vm, cluster.epoch(vm)));
    cluster.kill(0);
    cluster.kill(1);
    let result = cluster.shut_down_host(2, "");
    assert_eq!(result["forced"].as_array().unwrap().len(), 2);
    (0..3).for_each(|node| cluster.start(node));
    for (vm, epoch) in epochs {
        cluster.await_restart(vm, epoch);
    }
}

#[test]
fn voters_keep_the_quorum_until_other_hosts_have_shut_down_their_vms_with_failover() {
    let cluster = Cluster::of(3);
    cluster.create_with("ha", IDLE, "--failover restart --stop-grace 600 --node a");
    let prepare = |node: usize| {
        let data = cluster.nodes[node].dir.to_str().unwrap();
        cluster.ask(node, &format!("node prepare-shutdown --data-dir {data}"))
    };
    let is_cordoned = |node: usize| {
        cluster.until("the host begins to shut down", |cluster| {
            cluster.node(2, node)["scheduling"] != "enabled"
        });
    };
    std::thread::scope(|scope| {
        scope.spawn(|| prepare(0));
        is_cordoned(0);
        let voter = scope.spawn(|| prepare(1));
        is_cordoned(1);
        // Not `stays_true`: a panic here would wait for the grace period.
        std::thread::sleep(std::time::Duration::from_secs(2));
        let has_waited = !voter.is_finished();
        cluster.run(2, "vm stop ha --force");
        let said = voter.join().unwrap();
        assert!(has_waited && said.code == Some(0), "{}", said.stderr);
    });
}

#[test]
fn a_vm_with_a_standby_switches_over_when_its_host_shuts_down() {
    let mut cluster = Cluster::of(3);
    cluster.create_with("db", IDLE, "--failover standby --stop-grace 0 --node b");
    let show = |cluster: &Cluster, node| {
        let api = cluster.api(node).with_retries(PATIENCE);
        let vm: Guest = api.show("db").wait().unwrap();
        (vm.node.map(|node| node.name), vm.standby.unwrap())
    };
    let losses = |events: &str| {
        events.matches("lost its standby").count() + events.matches("to its standby on").count()
    };
    let (earlier, host, before) = cluster.until("the standby is armed", |cluster| {
        let earlier = losses(&cluster.events_of("db"));
        let (host, standby) = show(cluster, 0);
        (standby.state == StandbyCondition::Armed).then_some((earlier, host, standby))
    });
    let host = index_of(&host.into()).unwrap();
    let result = cluster.shut_down_host(host, "");
    let survivor = (host + 1) % 3;
    if result["switched_over"] != json!(["db"]) {
        // A standby's timeout of 200 ms is not configurable, and an overloaded machine can exceed it at any moment.
        // The VM has then lost its standby or failed over to it, and must still leave its host.
        cluster.until_running_on(survivor, "db", |node| node != host);
        cluster.start(host);
        cluster.until_quorum(0);
        let events = cluster.events_of("db");
        assert!(losses(&events) > earlier, "{result} {events}");
        // This is the reason for a loss if a switchover began and failed.
        assert!(!events.contains("was to switch over"), "{events}");
        return;
    }
    let after = cluster.until("the VM has resumed", |cluster| {
        let (_, after) = show(cluster, survivor);
        (after.takeovers + after.failed_takeovers > before.takeovers).then_some(after)
    });
    assert_eq!(after.failed_takeovers, 0);
}

#[test]
fn a_host_shutdown_keeps_the_grace_period_of_a_stop_that_is_in_progress() {
    let mut cluster = Cluster::of(1);
    cluster.create_stubborn("db", "never", "");
    let began = std::time::Instant::now();
    cluster.run(0, "vm stop db --grace 3 --detach");
    cluster.shut_down_host(0, "");
    assert!(began.elapsed().as_secs() >= 3);
}

#[test]
fn a_vm_whose_process_gets_sigterm_is_shut_down_and_started_again() {
    let cluster = Cluster::of(1);
    cluster.create_obedient("db");
    let epoch = cluster.epoch("db");
    let log = cluster.sockets(0)[0].with_file_name("guest.log");
    // The file is deleted with the process's directory.
    let log = std::fs::File::open(log).unwrap();
    kill_process(cluster.process_ids(0)[0], Signal::TERM).unwrap();
    cluster.await_restart("db", epoch);
    let log = std::io::read_to_string(log).unwrap();
    assert!(log.contains("to shut down"), "{log}");
    assert!(cluster.events_of("db").contains("terminated on the host"));

    let said = cluster.answered(0, "vm stop db");
    assert_eq!(said.document["state"], "stopped", "{}", said.stderr);
    assert!(!said.stderr.contains("was forced off"), "{}", said.stderr);
    assert!(!cluster.events_of("db").contains("forced off"));
}

#[test]
fn a_forced_stop_kills_a_vm_process_that_hangs() {
    let cluster = Cluster::of(1);
    cluster.create_stubborn("db", "never", "");
    kill_process(cluster.process_ids(0)[0], Signal::STOP).unwrap();
    let stopped = cluster.run(0, "vm stop db --force");
    assert_eq!(stopped["state"], "stopped");
    assert!(cluster.events_of("db").contains("forced off on request"));
    cluster.run(0, "vm start db");
}

#[test]
fn the_grace_period_is_that_of_the_command_or_the_vm_and_a_forced_stop_is_reported() {
    let cluster = Cluster::of(1);
    cluster.create_stubborn("db", "never", "");
    let is_forced = |options: &str, seconds: u32| {
        let said = cluster.answered(0, &format!("vm stop db {options}"));
        assert_eq!(said.document["state"], "stopped", "{}", said.stderr);
        let warning = format!("within {seconds} s and was forced off");
        assert!(said.stderr.contains(&warning), "{}", said.stderr);
        let event = format!("forced off after {seconds} s");
        assert!(cluster.events_of("db").contains(&event));
        cluster.run(0, "vm start db");
    };
    is_forced("--grace 1", 1);
    is_forced("", 0);
    cluster.run(0, "vm set db --stop-grace 2");
    is_forced("", 2);
    cluster.run(0, "vm stop db --force");
    assert!(cluster.events_of("db").contains("forced off on request"));

    let error = cluster.refused(0, "vm set db --label stop-grace=5m", 65);
    assert!(error.contains("0 to 86400 seconds"), "{error}");
}
