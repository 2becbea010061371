//! Boots one program of the suite through SeaBIOS and GRUB.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use godwit_proto::guest::GuestSpec;
use godwit_vmm::guest::{Attachments, Guest, open_files};
use godwit_vmm::processor::ProcessorChoice;

use super::{Case, Report};
use crate::support::Tape;

const MEMORY_MIB: u64 = 256;
const TIMEOUT: Duration = Duration::from_secs(600);
/// Several programs hang under QEMU.
const QEMU_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);
const SECTOR: usize = 512;
/// The sector with the program's environment, which the program follows.
const ENVIRONMENT: usize = 511;
/// x86-64-v2. QEMU omits what its emulator lacks.
const QEMU_CPU: &str = "qemu64,-svm,+ssse3,+sse4.1,+sse4.2,+popcnt,+rdtscp,+x2apic,+tsc-deadline,+tsc-adjust,check=off";
/// Like the profile `host`.
const QEMU_HOST_CPU: &str = "host,-svm,-vmx,pmu=off";

/// A disk without a file system: GRUB reads lists of sectors.
pub(super) fn boot_disk(suite: &Path, (name, vcpus, arguments): Case) -> Vec<u8> {
    let name = name
        .split_once('-')
        .map_or(name, |(program, _variant)| program);
    let path = suite.join(format!("x86/{name}.flat"));
    let program = fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let (start, sectors) = (ENVIRONMENT + 1, program.len().div_ceil(SECTOR));
    let config = tempfile::NamedTempFile::new().unwrap();
    let commands = format!(
        "multiboot (hd0){start}+{sectors} {arguments}\nmodule (hd0){ENVIRONMENT}+1\nboot\n"
    );
    fs::write(&config, commands).unwrap();
    let core = tempfile::NamedTempFile::new().unwrap();
    let made = Command::new("grub-mkimage")
        .args("-O i386-pc -p (hd0) biosdisk multiboot -c".split(' '))
        .arg(config.path())
        .arg("-o")
        .arg(core.path())
        .output()
        .expect("grub-pc-bin is installed");
    assert!(made.status.success(), "{made:?}");
    let mut disk = fs::read("/usr/lib/grub/i386-pc/boot.img").unwrap();
    disk.extend(fs::read(&core).unwrap());
    assert!(disk.len() <= ENVIRONMENT * SECTOR);
    disk.resize(ENVIRONMENT * SECTOR, 0);
    // With TEST_DEVICE=0, a program prints its exit status. Those that cannot do without the device still use it.
    disk.extend(
        format!("BOOTLOADER=1\0TEST_DEVICE=0\0NR_CPUS={vcpus}\0MEMSIZE={MEMORY_MIB}\0").bytes(),
    );
    disk.resize(start * SECTOR, 0);
    disk.extend(program);
    disk.resize(disk.len().next_multiple_of(1 << 20), 0);
    disk
}

pub(super) fn spec(disk: &Path, vcpus: u32) -> GuestSpec {
    let mut spec =
        crate::bios::spec(&[("system", disk.to_str().unwrap())]).expect("SeaBIOS is installed");
    (spec.vcpus, spec.memory.size_bytes) = (vcpus, MEMORY_MIB << 20);
    spec.cpu_profile = "x86-64-v2".into();
    spec
}

pub(super) fn on_godwit(spec: &GuestSpec, processor: ProcessorChoice) -> Report {
    let output = Tape::default();
    let attachments = Attachments {
        serial: Box::new(output.clone()),
        files: open_files(spec),
        processor,
        test_devices: Some(super::device::attach),
        ..Attachments::default()
    };
    let guest = Guest::build(spec, attachments).unwrap();
    guest.resume().unwrap();
    watch(
        TIMEOUT,
        || output.0.lock().unwrap().clone(),
        || {
            guest
                .wait(Some(Instant::now() + POLL))
                .map(|event| format!("{event:?}"))
        },
    )
}

pub(super) fn on_qemu(disk: &Path, vcpus: u32, processor: ProcessorChoice) -> Report {
    let (accelerator, cpu) = match processor {
        ProcessorChoice::Kvm => ("kvm", QEMU_HOST_CPU),
        _ => ("tcg", QEMU_CPU),
    };
    let output = tempfile::NamedTempFile::new().unwrap();
    let mut qemu = Command::new("qemu-system-x86_64")
        .args("-nodefaults -display none -no-reboot -serial stdio -device pc-testdev".split(' '))
        .args(["-accel", accelerator, "-cpu", cpu])
        .args(["-smp", &vcpus.to_string()])
        .args(["-m", &MEMORY_MIB.to_string()])
        .args([
            "-drive",
            &format!("file={},format=raw,if=virtio,readonly=on", disk.display()),
        ])
        .stdin(Stdio::null())
        .stdout(output.reopen().unwrap())
        .spawn()
        .expect("qemu-system-x86 is installed");
    let report = watch(
        QEMU_TIMEOUT,
        || fs::read(&output).unwrap(),
        || {
            std::thread::sleep(POLL);
            qemu.try_wait().unwrap().map(|status| status.to_string())
        },
    );
    qemu.kill().unwrap();
    qemu.wait().unwrap();
    assert!(
        output.as_file().metadata().unwrap().len() > 0,
        "QEMU did not start the program: {}",
        report.0
    );
    report
}

/// Reads `output` until the program ends, or until `wait` returns why the VM has stopped.
fn watch(
    timeout: Duration,
    output: impl Fn() -> Vec<u8>,
    mut wait: impl FnMut() -> Option<String>,
) -> Report {
    let deadline = Instant::now() + timeout;
    loop {
        let cause = wait().or_else(|| (Instant::now() > deadline).then(|| "timeout".into()));
        let report = Report(String::from_utf8_lossy(&output()).into_owned());
        if report.status().is_some() {
            return report;
        }
        if let Some(cause) = cause {
            return Report(format!("{}\n{cause}", report.0));
        }
    }
}
