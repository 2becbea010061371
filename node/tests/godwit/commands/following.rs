//! The outcomes that commands take from the records of their operations.

use std::thread;

use godwit_proto::cluster::{
    ChangeStatus, Command, FeatureLevel, GuestCommand, GuestControl, HardwareReport, ObservedState,
};
use godwit_testkit::until;

use super::{Daemon, Ran};
use crate::support::assert_contains;

/// Runs `line` on the VM `web`, and calls `act` once the cluster has accepted its request.
fn run_during(daemon: &Daemon, line: &str, act: impl FnOnce()) -> Ran {
    thread::scope(|scope| {
        let command = scope.spawn(|| daemon.run(line));
        until("the operation begins", || {
            let state = daemon.fake.state();
            let controls = &state.guest_named("web").unwrap().controls;
            controls.is_rebooting || controls.is_changing() || command.is_finished()
        });
        act();
        command.join().unwrap()
    })
}

/// Reports as the node of `web` that it is done with the change.
fn report_change(daemon: &Daemon, problem: Option<ChangeStatus>) {
    let guest = daemon.fake.state().guest_named("web").unwrap().clone();
    let (node, epoch) = guest.ownership.runners().next().unwrap();
    let report = HardwareReport {
        node,
        epoch,
        generation: guest.meta.generation,
        devices: Vec::new(),
        vcpus: guest.template.vcpus,
        memory_bytes: guest.template.memory_bytes,
        problem,
    };
    let command = GuestCommand::Control {
        guest: guest.id,
        control: Box::new(GuestControl::Report(report)),
        expected: None,
    };
    daemon.fake.apply(Command::Guest(command)).unwrap();
}

#[test]
fn a_reboot_and_a_hardware_change_end_as_their_records_do() {
    for level in [FeatureLevel::OPERATIONS, FeatureLevel::SUPPORTED] {
        let daemon = Daemon::start();
        daemon.fake.raise_level_to(level);
        daemon.ok("vm create web --max-vcpus 2");
        let shut_down = || daemon.fake.report("web", ObservedState::Stopped);
        let rebooted = run_during(&daemon, "vm reboot web", shut_down);
        assert_eq!(rebooted.code, 0, "{rebooted:?}");
        daemon.ok("operation wait reboot-web --timeout 0");

        // The record of the first reboot must not count for the second.
        let stop = || drop(daemon.ok("vm stop web --force"));
        assert_eq!(run_during(&daemon, "vm reboot web", stop).code, 43);
        daemon.fails(43, "operation wait reboot-web");

        for (problem, code) in [
            (ChangeStatus::Failed("no vCPU".into()), 1),
            (ChangeStatus::AwaitsGuest("no vCPU".into()), 0),
        ] {
            daemon.ok("vm wait web --for stopped");
            daemon.ok("vm set web --vcpus 1");
            daemon.ok("vm start web");
            let grown = run_during(&daemon, "vm set web --vcpus 2", || {
                report_change(&daemon, Some(problem));
            });
            assert_eq!(grown.code, code, "{grown:?}");
            assert_contains(&(grown.stdout + &grown.stderr), "no vCPU");
            daemon.ok("vm stop web --force");
        }
        daemon.ok("vm start web");
        daemon.fails(44, "vm reboot web --timeout 0");
    }
}

#[test]
fn a_resize_that_is_canceled_while_it_waits_is_no_success() {
    let daemon = Daemon::start();
    daemon.fake.raise_level();
    daemon.ok("vm create web --vcpus 2");
    let shrunk = run_during(&daemon, "vm set web --vcpus 1", || {
        daemon.ok("vm set web --cancel-pending --detach");
        report_change(&daemon, None);
    });
    assert_eq!(shrunk.code, 43, "{shrunk:?}");
    assert_eq!(daemon.json("vm show web")["vcpus"], 2);
}
