//! Random pauses, reboots and hardware changes, and the reports of nodes about them.

use godwit_proto::cluster::{
    AbortCause, ChangeStatus, Guest, GuestControl, HardwareReport, ObservedState, RunIntent,
};
use godwit_proto::id::Generation;

use super::changing::{GIB, nic};
use super::replicated::Cluster;
use super::restored;
use crate::state::State;
use crate::workload::{Random, change_of, random_change};

/// A command about `guest` that mostly suits its state.
pub(super) fn control(random: &mut Random, state: &State, guest: &Guest) -> GuestControl {
    let runner = guest.ownership.runners().next();
    match (random.below(16), runner) {
        (0..10, Some((node, epoch))) if guest.controls.is_changing() => {
            let target = state.hardware_target(guest).unwrap();
            let template = &guest.template;
            let disks = template.volumes.iter().map(|disk| &disk.id);
            let ids = disks.chain(template.networks.iter().map(|nic| &nic.id));
            let mut is_open = |id: &&String| match target.remove.contains(id) {
                true => random.one_in(2),
                false => !random.one_in(20),
            };
            GuestControl::Report(HardwareReport {
                node,
                epoch,
                devices: ids.filter(|id| is_open(id)).cloned().collect(),
                generation: Generation::new(guest.meta.generation.get() - random.below(8) / 7),
                vcpus: random.one_of(&[target.vcpus, template.vcpus, 3]),
                memory_bytes: random.one_of(&[target.memory_bytes, template.memory_bytes, 2 * GIB]),
                problem: match random.below(4) {
                    0 => Some(ChangeStatus::AwaitsGuest("busy".into())),
                    1 => Some(ChangeStatus::Failed("no tap".into())),
                    _ => None,
                },
            })
        }
        (0 | 1, Some((node, epoch))) => GuestControl::Progress(node, epoch),
        (2, _) => GuestControl::Pause,
        (3, _) => GuestControl::Resume,
        (4, _) => GuestControl::Rename(format!("guest-{}", random.below(20))),
        (5, _) => GuestControl::Protect(random.one_in(3)),
        (6, _) => change_of(guest, |vm| match random.below(4) {
            0 => vm.hardware.hot_plug = !random.one_in(4),
            1 => vm.hardware.balloon ^= true,
            2 => vm.volumes.truncate(random.below(2) as usize),
            _ => vm.networks = vec![nic(9)],
        }),
        (15, _) => GuestControl::Reboot,
        _ => random_change(random, state, guest),
    }
}

#[test]
fn random_changes_during_migrations_and_failovers_keep_the_invariants() {
    let mut freed_disks = 0;
    for seed in 0..16 {
        let mut random = Random::new(seed);
        let mut cluster = match seed % 2 {
            0 => Cluster::with_local_disks(),
            _ => Cluster::with_shared_disks(),
        };
        for _ in 0..200 {
            let before = cluster.clone();
            let node = 1 + random.below(3) as u8;
            let outcome = match random.below(24) {
                0 => cluster.lapse(node),
                1..4 => cluster.grant(node),
                4 => cluster.fail_over(node),
                5 => cluster.migrate(node),
                6 => cluster
                    .open_window()
                    .and_then(|()| cluster.complete().or(Ok(()))),
                7 => cluster.abort(AbortCause::SourceKept),
                8 if random.one_in(2) => cluster.crash(),
                8 => cluster.stop(),
                9 | 10 if cluster.vm().ownership.hosts().next().is_none() => cluster.start(node),
                9 | 10 if cluster.desired_vm().intent != RunIntent::Running => {
                    cluster.observe(ObservedState::Stopped)
                }
                9..12 => cluster.observe(ObservedState::Running),
                _ => cluster.control(control(&mut random, cluster.state(), cluster.vm())),
            };
            assert!(
                outcome.is_ok() || before.vm() == cluster.vm(),
                "seed {seed}"
            );
            freed_disks += usize::from(before.is_attached(2) && !cluster.is_attached(2));
            cluster.sync();
        }
        assert_eq!(
            restored(cluster.state()).guests().next(),
            Some(cluster.vm())
        );
    }
    assert!(freed_disks >= 5, "{freed_disks}");
}
