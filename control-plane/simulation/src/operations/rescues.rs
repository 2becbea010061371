//! A rescue boot leaves a VM with its own disks and their writes, whatever happens meanwhile (GA-05, GA-06).

use godwit_proto::api::RescueFirmware;
use godwit_proto::cluster::{
    Command, FeatureLevel, GuestCommand, GuestControl, GuestFact, GuestNote, GuestReport,
    NodeCommand, ObservedState, OperationType as Type, RescueBoot,
};
use godwit_proto::firmware::Firmware;
use godwit_proto::id::{GuestId, VolumeId};

use super::checks::Violation;
use super::requests::modeled_types;
use super::setup::{NODES, VMS};
use super::tests::assert_none;
use super::world::{Proposer, World};
use crate::commands::{control, stop};

const VM: GuestId = VMS[0];

impl World {
    /// The VM runs the rescue system on the returned volume.
    fn in_rescue() -> (Self, VolumeId) {
        let mut world = Self::with_vm(FeatureLevel::SUPPORTED, 0, 2);
        for node in NODES {
            let install = NodeCommand::SetLabels {
                node,
                labels: [Firmware::BIOS_NODE_LABEL].into_iter().collect(),
                expected: None,
            };
            world.ask(Command::Node(install)).unwrap();
        }
        world.ask(stop(VM)).unwrap();
        let volume = world.create_disk(&NODES[..2]).unwrap().volume;
        world.recover();
        let boot = RescueBoot {
            volume,
            is_temporary: true,
            firmware: RescueFirmware::Bios,
        };
        let rescue = GuestControl::Rescue(Some(Box::new(boot)));
        world.ask(control(VM, rescue)).unwrap();
        world.start(VM).unwrap();
        world.recover();
        (world, volume)
    }

    /// The rescue system reboots, so its process exits.
    fn reset_guest(&mut self) -> Option<()> {
        let vm = self.state.guest(VM)?;
        let (node, epoch) = vm.ownership.runners().next()?;
        let report = GuestReport {
            guest: VM,
            node,
            epoch,
            state: ObservedState::Stopped,
            generation: vm.meta.generation,
            note: Some(GuestNote {
                message: String::new(),
                fact: Some(GuestFact::Reset),
            }),
        };
        let report = Command::Guest(GuestCommand::Report(report));
        self.process(node, VM, epoch)?;
        self.commit(Proposer::Node, report).ok()?;
        self.host(node).processes.remove(&(VM, epoch)).map(drop)
    }

    fn is_in_rescue(&self) -> bool {
        self.state.guest(VM).unwrap().controls.rescue.is_some()
    }
}

#[test]
fn a_rescue_boot_survives_each_operation_and_a_node_loss_and_then_ends() {
    type Event = fn(&mut World) -> Option<()>;
    let events: [(&str, Event); 4] = [
        ("nothing else", |_| Some(())),
        ("a stop", |world| world.ask(stop(VM))),
        ("a reset", World::reset_guest),
        ("a node loss", |world| {
            let node = world.home(VM);
            world.destroy(node).or_else(|| world.cut_power(node, 30))
        }),
    ];
    let ((base, cdrom), mut failures) = (World::in_rescue(), Vec::new());
    let rescue = base.state.guest(VM).unwrap().controls.rescue.clone();
    let own = rescue.unwrap().original;
    for kind in modeled_types() {
        let mut begun = base.clone();
        // A restore in place is rejected, and one as a new VM does not concern this one.
        if kind == Type::Restore || begun.request(kind, VM, 1).is_none() {
            continue;
        }
        begun.round();
        for (name, event) in events {
            let (mut world, case) = (begun.clone(), format!("{kind:?} and {name}"));
            world.note(|| case.clone());
            let has_happened = event(&mut world).is_some();
            world.recover_except(Some(Violation::ReplicasNeverRestored));
            let has_ended =
                kind == Type::Reboot || has_happened && ["a stop", "a reset"].contains(&name);
            assert!(
                world.is_in_rescue() != has_ended || name == "a node loss" && kind == Type::Reboot,
                "{case}"
            );
            if world.is_in_rescue() {
                world.reset_guest().unwrap();
                world.recover_except(Some(Violation::ReplicasNeverRestored));
            }
            let template = &world.state.guest(VM).unwrap().template;
            assert_eq!(
                (&template.volumes, &template.firmware),
                (&own.volumes, &own.firmware),
                "{case}"
            );
            assert!(
                world.state.volume(cdrom).is_none_or(|it| it.erasing),
                "{case}"
            );
            failures.extend(world.failure(&case));
        }
    }
    assert_none(&failures);
}
