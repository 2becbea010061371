//! Tests of `device::names`.

use godwit_proto::cluster::{
    CpuChoice, GuestTemplate, Labels, NetworkAttachment, VolumeAttachment,
};
use godwit_proto::device::{Connection, DeviceError, Requested};
use godwit_proto::guest::{BootSpec, HugePages, Kernel};
use godwit_proto::id::{NetworkId, VolumeId};
use godwit_proto::pc::MachineType;

/// The slots of two disks and two NICs, of which the first asks for `slot`.
fn arrange(names: [&str; 2], slot: Option<u8>) -> Result<[u8; 4], DeviceError> {
    let disk = |id: &str| VolumeAttachment {
        id: id.into(),
        volume: VolumeId::from_bytes([1; 16]),
        read_only: false,
    };
    let nic = |id: &str| NetworkAttachment {
        id: id.into(),
        network: NetworkId::from_bytes([2; 16]),
        mac: [0; 6],
        filter: Default::default(),
    };
    let mut vm = GuestTemplate {
        vcpus: 1,
        memory_bytes: 1 << 30,
        huge_pages: HugePages::Transparent,
        cpu: CpuChoice::Cluster,
        boot: BootSpec {
            kernel: Kernel::BuiltIn,
            initrd: None,
            cmdline: None,
        },
        firmware: None,
        volumes: vec![disk("root"), disk("data")],
        networks: vec![nic("lan"), nic("wan")],
        rng: true,
        node_selector: Labels::none(),
        slots: Default::default(),
        queues: Default::default(),
        guest_agent: false,
        hardware: Default::default(),
    };
    // With hot plug, the last slot is 29.
    vm.hardware.hot_plug = true;
    vm.hardware.pc.machine = MachineType::Pc;
    let request = |id, slot, name: &str| Requested {
        id,
        slot,
        connection: Connection {
            name: Some(name.parse().unwrap()),
            ..Connection::default()
        },
    };
    vm.slots = vm.device_set().arrange(&[
        request("lan", slot, names[0]),
        request("wan", None, names[1]),
    ])?;
    let list = vm.devices()?;
    Ok(["root", "data", "lan", "wan"].map(|id| list.disk_or_nic(id).unwrap().slot))
}

#[test]
fn only_a_name_on_bus_0_determines_the_slot() {
    assert_eq!(arrange(["enp7s0", "enp1s0"], None), Ok([1, 2, 3, 4]));
    assert_eq!(arrange(["ens192", "enp0s2"], Some(9)), Ok([1, 3, 9, 2]));
}

#[test]
fn a_name_that_udev_would_not_derive_is_rejected() {
    for (name, slot, error) in [
        ("ens0", None, "begin at ens1"),
        ("ens18", None, "same interface name"),
        ("enp1s32", None, "0 to 31"),
        ("enp0s0", None, "out of range"),
        ("enp0s30", None, "out of range"),
        ("enp0s3", Some(4), "determines the PCI slot"),
    ] {
        let found = arrange([name, "ens18"], slot).unwrap_err().to_string();
        assert!(found.contains(error), "{name}: {found}");
    }
}
