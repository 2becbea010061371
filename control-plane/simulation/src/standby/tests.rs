//! Random faults, single faults, and rules that are broken on purpose.

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};

use crate::faults::Fault;
use crate::tests::{run_seeds, variable};
use crate::world::World;
use crate::{Broken, Setup};

const SEEDS: u64 = 2;

pub(super) fn setup(seed: u64) -> Setup {
    Setup {
        has_standbys: true,
        nodes: 3 + usize::from(seed.is_multiple_of(3)),
        voters: 3,
        ..Setup::of_seed(seed)
    }
}

fn assert_reached(count: u64, expected: &[&str]) {
    let chosen = variable("GODWIT_SIM_SEEDS");
    let (_, seen) = run_seeds(count, setup);
    for what in expected {
        assert!(chosen.is_some() || seen.contains_key(what), "no {what}");
    }
}

#[test]
fn no_takeover_contradicts_what_a_client_has_seen() {
    assert_reached(
        SEEDS,
        &[
            "takeovers that undo writes",
            "standbys dropped",
            "releases",
            "handovers",
        ],
    );
}

#[test]
#[ignore = "takes minutes"]
fn no_takeover_contradicts_a_client_in_a_thousand_seeds() {
    assert_reached(
        1_000,
        &[
            "failed takeovers",
            "fenced writes",
            "rejected checkpoints",
            "hardware changes",
            "reboots",
        ],
    );
}

#[test]
fn each_broken_rule_of_a_standby_is_found() {
    for (broken, expected) in [
        (Broken::UnheldOutput, "contradicted"),
        (Broken::UncommittedDrop, "contradicted"),
        (Broken::LateAcknowledgment, "contradicted"),
        (Broken::NoRewind, "wrong disk"),
        (Broken::NoWriterFence, "wrong disk"),
    ] {
        let is_found = |attempt: &u64| {
            false_suspicion(broken, *attempt).is_some_and(|what| what.starts_with(expected))
        };
        let attempt = (0..20)
            .find(is_found)
            .unwrap_or_else(|| panic!("{broken:?} was not found"));
        assert_eq!(false_suspicion(Broken::Nothing, attempt), None);
    }
}

/// The standby gives up on a primary that keeps running, and whose daemon is frozen. Returns the violation, if any.
fn false_suspicion(broken: Broken, attempt: u64) -> Option<String> {
    let mut world = World::new(Setup { broken, ..setup(1) });
    world.healing = true;
    world.until(Duration::from_millis(10_000 + 37 * attempt));
    let guest = world.truth.guests().next().unwrap();
    let (id, standby) = (guest.id, guest.standby().unwrap().clone());
    let (primary, host) = (world.host_of(standby.primary), world.host_of(standby.node));
    let end = world.now + Duration::from_secs(3);
    world.hosts[primary].stopped_until = Some(end);
    let follower = world.vm(host, (id, standby.epoch)).follower.as_mut();
    let error = CodedError::new(ErrorCode::LinkLost, "silent");
    follower.unwrap().lose_primary(error);
    if attempt % 2 == 1 {
        let vm = world.vm(primary, (id, standby.primary_epoch));
        vm.sender.as_mut().unwrap().rules.end(None);
    }
    world.until(end);
    world.wrong
}

#[test]
fn no_single_fault_boots_a_vm_with_a_standby() {
    let outage = Duration::from_secs(6);
    for (fault, hits_primary) in (0..4).flat_map(|fault| [(fault, true), (fault, false)]) {
        let mut world = World::new(setup(1));
        world.healing = true;
        world.until(Duration::from_secs(10));
        assert_eq!(world.unhealed(), [""; 0]);
        let guest = world.truth.guests().next().unwrap();
        let standby = guest.controls.standby.current.as_ref().unwrap();
        let (node, epoch) = match hits_primary {
            true => (standby.primary, standby.primary_epoch),
            false => (standby.node, standby.epoch),
        };
        let (host, key) = (world.host_of(node), (guest.id, epoch));
        let (boots, before) = (world.seen["boots"], world.standbys.history.seen[&key.0]);
        match fault {
            0 => world.crash(host, key),
            1 => world.stop(host, key, outage),
            2 => world.strike(Fault::KillDaemon(host, outage)),
            _ => world.strike(Fault::PowerOff(host, outage)),
        }
        world.until(world.now + outage);
        let case = format!("fault {fault}, primary: {hits_primary}");
        let after = world.standbys.history.seen[&key.0];
        assert!(after.count > before.count + 10, "{case}");
        world.until(world.now + 2 * outage);
        assert_eq!(world.wrong, None, "{case}");
        assert_eq!(world.seen["boots"], boots, "{case}");
        assert_eq!(world.unhealed(), [""; 0], "{case}");
        let takeovers = world.truth.guest(key.0).unwrap().controls.standby.takeovers;
        assert_eq!(takeovers, u64::from(hits_primary), "{case}");
    }
}
