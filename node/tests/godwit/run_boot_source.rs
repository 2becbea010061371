//! `godwit run`: the fallback to UEFI, and the SMBIOS UUID.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use crate::moving::wait_for;
use crate::reach::{in_own_namespaces, shell};
use crate::run_image::image;
use crate::support::{Running, godwit, say_skipped, temp_dir};

/// Where Godwit looks for firmware first.
pub const OVMF: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";

/// Hides the host's firmware, which takes too long to start, and installs one that prints its SMBIOS tables. Returns
/// a disk that only UEFI can boot, or `None` if the test must be skipped. Requires a private mount namespace.
pub fn uefi_disk_and_firmware(dir: &Path) -> Option<String> {
    if Command::new("mformat").arg("-V").output().is_err() || !Path::new(OVMF).exists() {
        say_skipped("mtools or ovmf is not installed");
        return None;
    }
    for hidden in ["OVMF", "ovmf", "edk2", "edk2-ovmf", "qemu"] {
        if Path::new("/usr/share").join(hidden).is_dir() {
            shell(&format!("mount -t tmpfs none /usr/share/{hidden}"));
        }
    }
    let code: [&[u8]; 5] = [
        // Select fw_cfg item 0x26, `etc/smbios/smbios-tables`. Print `=`, and set CX to 24.
        b"\xba\x10\x05\xb8\x26\x00\xef\xba\xf8\x03\xb0=\xee\xb9\x18\x00",
        // Read a byte into AL and BL.
        b"\xba\x11\x05\xec\x88\xc3\xba\xf8\x03",
        // Print each half of it as a letter.
        b"\xc0\xe8\x04\x04a\xee\x88\xd8\x24\x0f\x04a\xee",
        // `dec cx; jnz` back.
        b"\x49\x75\xe7",
        // Print a newline and halt.
        b"\xb0\n\xee\xf4\xeb\xfd",
    ];
    let firmware = File::create_new(OVMF).unwrap();
    firmware.set_len(4096).unwrap();
    firmware.write_all_at(b"_FVH", 40).unwrap();
    firmware.write_all_at(&code.concat(), 3968).unwrap();
    // The reset vector jumps to the code.
    firmware.write_all_at(b"\xe9\x8d\xff", 4080).unwrap();

    let disk = dir.join("uefi.raw").to_str().unwrap().to_owned();
    shell(&format!("mformat -C -f 1440 -i {disk} ::"));
    shell(&format!("mmd -i {disk} ::EFI ::EFI/BOOT"));
    shell(&format!("mcopy -i {disk} {OVMF} ::EFI/BOOT/BOOTX64.EFI"));
    Some(disk)
}

/// The UUID in the line that this firmware prints.
pub fn printed_uuid(line: &str) -> String {
    let pairs = line.as_bytes()[1..].as_chunks::<2>().0.iter();
    let bytes: Vec<_> = pairs
        .map(|pair| (pair[0] - b'a') << 4 | (pair[1] - b'a'))
        .collect();
    system_uuid(&bytes)
}

/// The UUID in an SMBIOS system structure.
fn system_uuid(structure: &[u8]) -> String {
    assert_eq!(structure[0], 1);
    let order = [3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15];
    godwit_proto::id::GuestId::from_bytes(order.map(|at| structure[8 + at])).to_string()
}

fn snapshot_and_stop(mut guest: Running, snapshot: &Path) {
    guest.type_keys(b"\x01s");
    wait_for(snapshot);
    guest.quit();
}

#[test]
fn a_disk_without_a_readable_kernel_boots_with_firmware_also_after_a_restore() {
    if !in_own_namespaces() {
        return;
    }
    let dir = &*temp_dir();
    let Some(disk) = uefi_disk_and_firmware(dir) else {
        return;
    };
    let run = format!("run --keep {disk} --memory 128M");
    let mut jailed = Running::start(dir, &run);
    let uuid = printed_uuid(&jailed.line("="));
    jailed.type_keys(b"\x01x");
    let stderr = jailed.end().stderr;
    assert!(stderr.contains("booting with UEFI firmware"), "{stderr}");

    let mut again = Running::start(dir, &format!("{run} --snapshot-dir s"));
    assert_eq!(printed_uuid(&again.line("=")), uuid);
    snapshot_and_stop(again, &dir.join("s/0001"));
    let mut restored = Running::start(dir, "restore s/0001");
    restored.type_keys(b"\x01r");
    assert_eq!(printed_uuid(&restored.line("=")), uuid);
    restored.type_keys(b"\x01x");
    restored.end();

    let fails = |options: &str, fix: &str| {
        let ended = godwit(dir, &format!("{run} {options}"));
        assert!(
            ended.code != Some(0) && ended.stderr.contains(fix),
            "{}",
            ended.stderr
        );
    };
    fails("--cmdline quiet", "omit --cmdline");
    fs::remove_file(OVMF).unwrap();
    fails("", "install the package ovmf");
    fs::write(format!("{disk}.uuid"), "none").unwrap();
    fails("", "generate a new UUID");
}

#[test]
fn a_directly_booted_kernel_finds_its_uuid_after_a_reset() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = image(dir.path()) else {
        return;
    };
    let uuid = "00112233-4455-6677-8899-aabbccddeeff";
    let options = "--memory 32M --snapshot-dir s";
    let mut guest = Running::start(
        dir.path(),
        &format!("run --disk {disk} --uuid {uuid} {options}"),
    );
    guest.line("godwit-payload");
    guest.reset();
    snapshot_and_stop(guest, &dir.path().join("s/0001"));
    let memory = fs::read(dir.path().join("s/0001/memory")).unwrap();
    let entry = &memory[0xf_0000..];
    assert!(entry.starts_with(b"_SM3_"));
    let bios = &memory[usize::from_le_bytes(entry[16..24].try_into().unwrap())..];
    let strings = &bios[bios[1].into()..];
    let end = strings.windows(2).position(|pair| pair == [0, 0]).unwrap();
    assert_eq!(system_uuid(&strings[end + 2..]), uuid);
}
