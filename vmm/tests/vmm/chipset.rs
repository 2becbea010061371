//! What a VM of machine type `pc` takes from its host: the time zone, the Secure Boot keys and new generation IDs.

use std::io::Write;

use godwit_proto::guest::{GuestSpec, Kernel};
use godwit_proto::pc::{MachineType, RtcBase};
use godwit_proto::record::RecordReader;
use godwit_proto::state::chipset::ChipsetState;
use godwit_proto::state::firmware::VariableFlashState;
use godwit_testkit::skipped;
use godwit_vmm::guest::{Attachments, Guest};
use godwit_vmm::processor::ProcessorChoice;
use godwit_vmm::secure_boot;
use tempfile::NamedTempFile;

use crate::support::{firmware_spec, on, refusal, restore};

const OVMF: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";

/// A VM with firmware that halts, and its file.
fn pc() -> (GuestSpec, NamedTempFile) {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(&[&[0; 40][..], b"_FVH", &[0xf4; 4052]].concat())
        .unwrap();
    let mut spec = firmware_spec(Kernel::Firmware, &file);
    spec.hardware.pc.machine = MachineType::Pc;
    (spec, file)
}

fn saved(guest: &Guest) -> Vec<u8> {
    guest.resume().unwrap();
    guest.pause().unwrap();
    guest.save().unwrap()
}

fn chipset(guest: &Guest) -> ChipsetState {
    let state = saved(guest);
    RecordReader::new(&state).unwrap().one().unwrap()
}

#[test]
fn a_restore_keeps_the_local_time_and_announces_a_new_generation() {
    let Ok(zone) = std::fs::File::open("/usr/share/zoneinfo/Asia/Tokyo") else {
        skipped!("tzdata is not installed");
        return;
    };
    let (mut spec, _firmware) = pc();
    spec.hardware.pc.rtc = RtcBase::Local;
    let attachments = Attachments::default();
    attachments.files.add("/etc/localtime".as_ref(), Ok(zone));
    let guest = Guest::build(&spec, attachments).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let snapshot = dir.path().join("snapshot");
    let mut seen = vec![chipset(&guest).generation_id];
    guest.snapshot(&snapshot).unwrap();
    for _ in 0..2 {
        let restored = restore(&snapshot, false, Attachments::default());
        let state = chipset(&restored.unwrap());
        let hour = (state.rtc.realtime_ns / 3_600_000_000_000 + 9) % 24;
        assert_eq!(
            u64::from(state.rtc.registers[4]),
            hour / 10 * 16 + hour % 10
        );
        assert_eq!(state.pm.status, 1 << 18, "GPE 2");
        assert!(!seen.contains(&state.generation_id));
        seen.push(state.generation_id);
    }
}

#[test]
fn a_vm_with_secure_boot_gets_keys_or_does_not_start() {
    let (mut spec, _firmware) = pc();
    spec.hardware.pc.secure_boot = true;
    let error = refusal(&spec);
    assert!(
        error.message.contains("cannot enforce Secure Boot"),
        "{error}"
    );
    if let Err(error) = secure_boot::probe(OVMF.as_ref()) {
        skipped!("{error}");
        return;
    }
    spec.boot.kernel = Kernel::Firmware(OVMF.into());
    let state = saved(&Guest::build(&spec, on(ProcessorChoice::Software)).unwrap());
    let flash: VariableFlashState = RecordReader::new(&state).unwrap().one().unwrap();
    let mut store = vec![0xff; 1 << 20];
    for (number, page) in flash.pages {
        store[number as usize * 4096..][..4096].copy_from_slice(&page);
    }
    assert!(secure_boot::is_enforced(&store));
}
