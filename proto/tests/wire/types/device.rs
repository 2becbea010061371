//! Tests of `device`.

use godwit_proto::device::*;
use godwit_proto::guest::{BootSpec, DiskSpec, GuestSpec, Kernel, NetSpec, SerialSpec};
use godwit_proto::record::{HAS_REQUIRED_FIELDS, Kind, Record, support};

/// A Q35 with every kind of device.
fn spec() -> GuestSpec {
    let disk = |id: &str, read_only| DiskSpec {
        read_only,
        discard: false,
        ..DiskSpec::new(id, format!("/{id}"))
    };
    GuestSpec {
        boot: BootSpec {
            kernel: Kernel::Firmware("/code.fd".into()),
            initrd: None,
            cmdline: None,
        },
        disks: vec![
            disk("root", false),
            disk(DiskSpec::UEFI_VARIABLES, false),
            disk("cdrom0", true),
        ],
        nets: vec![NetSpec {
            id: "lan".into(),
            tap: "tap0".into(),
            mac: None,
            queue_pairs: 1,
            offload: true,
        }],
        rng: true,
        console: Some(SerialSpec::Null),
        ..GuestSpec::new("web", 128 << 20)
    }
}

fn requesting(requested: &[(&str, u8)]) -> Result<GuestSpec, DeviceError> {
    let slots = spec().device_set().request(requested)?;
    Ok(GuestSpec { slots, ..spec() })
}

/// Any list as `Slots`, the way that a damaged or forged record yields it.
fn decoded(devices: &[Device]) -> Slots {
    let (_, payload) = support::to_payload(Kind::Ged, 1, &devices.to_vec()).unwrap();
    support::from_payload(Kind::Ged, &payload).unwrap()
}

fn edit_slots(spec: &mut GuestSpec, edit: fn(&mut Vec<Device>)) {
    let mut devices = spec.slots.stored().to_vec();
    edit(&mut devices);
    spec.slots = decoded(&devices);
}

fn layout(spec: &GuestSpec) -> String {
    let devices = spec.devices().unwrap();
    let devices = devices.iter().map(|d| format!("{}:{}", d.slot, d.id));
    devices.collect::<Vec<_>>().join(" ")
}

#[test]
fn the_implied_layout_is_that_of_the_releases() {
    let types = |spec: &GuestSpec| -> Vec<u32> {
        let devices = spec.devices().unwrap();
        devices.iter().map(|d| d.kind.virtio_type()).collect()
    };
    let mut spec = spec();
    assert_eq!(
        layout(&spec),
        "1:root 2:cdrom0 3:lan 4:rng 5:console 6:pointer"
    );
    assert_eq!(types(&spec), [2, 8, 1, 4, 3, 18]);
    spec.boot.kernel = Kernel::CloudHv("/code.fd".into());
    assert_eq!(types(&spec), [2, 8, 1, 4, 3]);
    spec.boot.kernel = Kernel::BuiltIn;
    assert_eq!(types(&spec), [2, 2, 2, 1, 4, 3]);
}

#[test]
fn only_slots_that_are_not_implied_change_the_encoding() {
    let released = spec().to_payload().unwrap();
    assert_eq!(released.0, 2);
    let same = requesting(&[("root", 1), ("lan", 3)]).unwrap();
    assert_eq!(same.to_payload().unwrap(), released);
    let implied = spec().devices().unwrap();
    assert!(spec().device_set().keep(&implied).unwrap().is_implied());

    let moved = requesting(&[("lan", 9)]).unwrap();
    assert_eq!(moved.to_payload().unwrap().0, 2 | HAS_REQUIRED_FIELDS);
    assert_eq!(GuestSpec::decode(&moved.encode().unwrap()).unwrap(), moved);
}

#[test]
fn devices_without_a_requested_slot_get_free_ones() {
    let of = |requested: &[(&str, u8)]| layout(&requesting(requested).unwrap());
    assert_eq!(
        of(&[("lan", 1), ("cdrom0", 9)]),
        "1:lan 2:root 3:rng 9:cdrom0 10:console 11:pointer"
    );
    assert_eq!(
        of(&[("lan", 30)]),
        "1:root 2:cdrom0 3:rng 4:console 5:pointer 30:lan"
    );
}

#[test]
fn a_disk_may_have_the_name_of_a_built_in_device() {
    let mut spec = spec();
    spec.disks[0].id = "rng".into();
    spec.slots = spec.device_set().request(&[("rng", 7)]).unwrap();
    assert_eq!(
        layout(&spec),
        "1:cdrom0 2:lan 3:rng 7:rng 8:console 9:pointer"
    );
    assert_eq!(spec.devices().unwrap().disk_or_nic("rng").unwrap().slot, 7);
}

#[test]
fn the_other_devices_keep_their_slots_when_one_is_removed() {
    let mut spec = spec();
    // As in a cluster, which stores neither the console nor the pointer.
    let before = spec.devices().unwrap()[..4].to_vec();
    spec.disks.pop();
    spec.slots = spec.device_set().keep(&before).unwrap();
    assert_eq!(layout(&spec), "1:root 3:lan 4:rng 5:console 6:pointer");
}

#[test]
fn impossible_slots_are_rejected() {
    let error = |requested: &[(&str, u8)]| requesting(requested).unwrap_err().to_string();
    for slot in [0, 31, 32, 255] {
        assert!(error(&[("lan", slot)]).contains("use 1 to 30"), "{slot}");
    }
    assert!(error(&[("lan", 5), ("root", 5)]).contains("both use PCI slot 5"));
    for id in [DiskSpec::UEFI_VARIABLES, "pointer", "absent"] {
        assert!(error(&[(id, 9)]).contains("cannot have a slot"), "{id}");
    }
    let mut direct = spec();
    direct.boot.kernel = Kernel::BuiltIn;
    direct.device_set().request(&[("lan", 31)]).unwrap();

    let mut full = spec();
    full.nets = vec![full.nets[0].clone(); 25];
    assert_eq!(full.devices().unwrap().len(), 30);
    full.nets.push(full.nets[0].clone());
    let too_many = DeviceError::TooMany {
        count: 31,
        last: 30,
    };
    assert_eq!(full.devices(), Err(too_many));
}

#[test]
fn a_stored_list_must_have_exactly_the_devices_of_its_vm() {
    let changes: [fn(&mut GuestSpec); 8] = [
        |spec| spec.rng = false,
        |spec| spec.nets[0].id = "wan".into(),
        |spec| spec.disks[2].read_only = false,
        |spec| edit_slots(spec, |list| list.truncate(5)),
        |spec| edit_slots(spec, |list| list.push(list[0].clone())),
        |spec| edit_slots(spec, |list| list.swap(0, 1)),
        |spec| edit_slots(spec, |list| list[1].slot = 1),
        |spec| edit_slots(spec, |list| list[5].slot = 31),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut spec = requesting(&[("lan", 9)]).unwrap();
        change(&mut spec);
        assert!(spec.devices().is_err(), "change {index}");
    }
}

#[test]
fn a_huge_spec_is_rejected_before_its_lists_are_compared() {
    let mut spec = spec();
    let id = "unknown".into();
    spec.slots = decoded(&vec![
        Device {
            slot: 1,
            kind: DeviceKind::Disk,
            id,
            connection: Default::default()
        };
        300_000
    ]);
    spec.disks = vec![spec.disks[0].clone(); 300_000];
    assert!(matches!(spec.devices(), Err(DeviceError::TooMany { .. })));
}

#[test]
fn older_releases_reject_a_vm_only_if_a_disk_has_several_queues() {
    use godwit_proto::process::Request;
    for (vcpus, count) in [(1, 1), (2, 2), (64, 8)] {
        let mut spec = spec();
        for disk in &mut spec.disks {
            disk.set_queue_count(Queues::PerVcpu.count(vcpus));
        }
        assert_eq!(
            spec.disks.iter().map(DiskSpec::queue_count).max(),
            Some(count)
        );
        assert_eq!(GuestSpec::decode(&spec.encode().unwrap()).unwrap(), spec);
        let version = spec.to_payload().unwrap().0;
        assert_eq!(version & HAS_REQUIRED_FIELDS == 0, count == 1);
        assert_eq!(
            matches!(Request::create(spec), Request::Create(_)),
            count == 1
        );
    }
}

#[test]
fn a_cdrom_keeps_its_slot_when_its_vm_falls_back_to_firmware() {
    let mut spec = spec();
    spec.boot.kernel = Kernel::BuiltIn;
    spec.disks
        .retain(|disk| disk.id != DiskSpec::UEFI_VARIABLES);
    spec.slots = spec.device_set().request(&[("cdrom0", 20)]).unwrap();
    let firmware = spec.with_kernel(Kernel::Firmware("ovmf".into())).unwrap();
    let cdrom = firmware
        .devices()
        .unwrap()
        .disk_or_nic("cdrom0")
        .cloned()
        .unwrap();
    assert_eq!((cdrom.kind, cdrom.slot), (DeviceKind::Cdrom, 20));
}
