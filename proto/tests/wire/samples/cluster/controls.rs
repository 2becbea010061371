//! Samples of the commands that pause, reboot and change running VMs, and of the fields that go with them.

use godwit_proto::cluster::{
    ChangeStatus, DesiredControls, GuestCommand, GuestControl, GuestControls, GuestDetails,
    GuestEdit, HardwareChange, HardwareReport, HeartbeatAnswer,
};
use godwit_proto::device::{Connection, DiskBus, Requested};

use super::super::hot_plug::{options, target};
use super::*;

pub(super) fn records() -> Vec<Sample> {
    let statuses = [
        ("applying", ChangeStatus::Applying),
        (
            "awaits-guest",
            ChangeStatus::AwaitsGuest("the guest has not released data".into()),
        ),
        ("needs-restart", ChangeStatus::NeedsRestart),
        (
            "failed",
            ChangeStatus::Failed("the bridge does not exist".into()),
        ),
    ];
    let guests =
        statuses.map(|(name, status)| record(&format!("guest-change-{name}"), changing(status)));
    let commands = controls().into_iter().map(|control| {
        let name = format!("guest-command-control-{}", name(&control));
        let (control, expected) = (Box::new(control), Some(REVISION));
        record(
            &name,
            GuestCommand::Control {
                guest: GUEST,
                control,
                expected,
            },
        )
    });
    let answer = record("heartbeat-answer-with-controls", answer());
    commands
        .chain(guests)
        .chain([record("guest-rolled-back", rolled_back())])
        .chain([answer, record("guest-pc", pc())])
        .chain([
            record("guest-described", described()),
            record("guest-command-configure", configure()),
        ])
        .collect()
}

fn details() -> GuestDetails {
    GuestDetails {
        description: "the shop's database".into(),
        ..GuestDetails::default()
    }
}

fn described() -> Guest {
    Guest {
        details: details(),
        ..guest(Owner::Nobody)
    }
}

fn configure() -> GuestCommand {
    let edits = vec![
        GuestEdit::Template(Box::new(with_hardware())),
        GuestEdit::Hardware {
            wanted: Box::new(with_hardware()),
            use_reserve: true,
        },
        GuestEdit::Policy(
            [("tier", "db")].into_iter().collect(),
            FailoverPolicy::Restart { priority: 3 },
        ),
        GuestEdit::Tuning(Box::new(super::rebalancing::tuning())),
        GuestEdit::Protection(true),
        GuestEdit::Details(Box::new(details())),
    ];
    GuestCommand::Configure {
        guest: GUEST,
        edits,
        expected: Some(REVISION),
    }
}

fn rolled_back() -> Guest {
    let mut vm = pc();
    vm.controls.last_rollback = Some(godwit_proto::id::JobId::from_bytes([3; 16]));
    vm.template.hardware.generation_id =
        Some(godwit_proto::id::VmGenerationId::from_bytes([4; 16]));
    vm
}

fn pc() -> Guest {
    let mut template = with_hardware();
    template.hardware.pc = godwit_proto::api::Pc::WINDOWS;
    let named = Connection {
        name: "enp1s0".parse().ok(),
        ..Connection::default()
    };
    let requested = [
        (&template.volumes[0].id, Connection::on(DiskBus::Nvme)),
        (&template.networks[0].id, named),
    ];
    let requested = requested.map(|(id, connection)| Requested {
        id,
        slot: None,
        connection,
    });
    template.slots = template.device_set().arrange(&requested).unwrap();
    Guest {
        template,
        ..guest(Owner::Nobody)
    }
}

fn with_hardware() -> GuestTemplate {
    GuestTemplate {
        hardware: options(),
        ..template()
    }
}

fn changing(status: ChangeStatus) -> Guest {
    let mut wanted = with_hardware();
    (wanted.vcpus, wanted.hardware.headroom) = (2, None);
    Guest {
        template: with_hardware(),
        controls: GuestControls {
            is_paused: status == ChangeStatus::Applying,
            is_rebooting: status == ChangeStatus::NeedsRestart,
            is_protected: true,
            change: Some(Box::new(HardwareChange { wanted, status })),
            ..GuestControls::default()
        },
        ..guest(Owner::Node {
            node: NODE,
            epoch: Epoch::new(8),
        })
    }
}

fn answer() -> HeartbeatAnswer {
    let mut answer = super::added::heartbeat_answer();
    let guest = &mut answer.desired.as_mut().unwrap().guests[0];
    guest.machine.hardware = options();
    guest.controls = DesiredControls {
        standby: None,
        is_paused: false,
        target: Some(target()),
        is_changing: true,
        exits_on_reset: false,
    };
    answer
}

fn controls() -> Vec<GuestControl> {
    vec![
        GuestControl::Pause,
        GuestControl::Resume,
        GuestControl::Reboot,
        GuestControl::Rename("web-2".into()),
        GuestControl::Protect(true),
        GuestControl::Change {
            wanted: Box::new(with_hardware()),
            use_reserve: true,
        },
        GuestControl::Report(HardwareReport {
            node: NODE,
            epoch: Epoch::new(8),
            generation: Generation::new(5),
            devices: vec!["root".into(), "lan".into()],
            vcpus: 3,
            memory_bytes: 6 << 30,
            problem: Some(ChangeStatus::AwaitsGuest(
                "the guest has not released lan".into(),
            )),
        }),
        GuestControl::Progress(NODE, Epoch::new(8)),
        GuestControl::UseVolume(NODE, Epoch::new(8), VOLUME),
        GuestControl::Park(NODE),
        GuestControl::Describe(Box::new(details())),
        GuestControl::Rescue(Some(Box::new(godwit_proto::cluster::RescueBoot {
            volume: VOLUME,
            is_temporary: true,
            firmware: godwit_proto::api::RescueFirmware::Bios,
        }))),
    ]
}

/// No wildcard: a new command must get a name here, and then a sample.
fn name(control: &GuestControl) -> &'static str {
    match control {
        GuestControl::Pause => "pause",
        GuestControl::Resume => "resume",
        GuestControl::Reboot => "reboot",
        GuestControl::Rename(_) => "rename",
        GuestControl::Protect(_) => "protect",
        GuestControl::Change { .. } => "change",
        GuestControl::Report(_) => "report",
        GuestControl::Progress(..) => "progress",
        GuestControl::UseVolume(..) => "use-volume",
        GuestControl::Park(_) => "park",
        GuestControl::Standby(_) => "standby",
        GuestControl::Describe(_) => "describe",
        GuestControl::Rescue(_) => "rescue",
    }
}
