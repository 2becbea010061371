//! `godwit look-at-disk`: what starts the system on a disk. The file systems of an image are read in a process of its
//! own, which has no rights.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::process::{Command, ExitCode, Stdio};

use clap::Args;
use godwit_boot_files::{BootMethod, Limits, detect};
use godwit_proto::api::{Provisioning, Startup};
use godwit_vmm::jail::{self, Room};
use godwit_vmm::processor::Processor;

/// The word for a disk with a Linux kernel that can be taken out of it.
const KERNEL: &str = "kernel";

/// Enter a jail, and print how the OS on the raw disk passed on stdin boots
#[derive(Args, Debug)]
pub(super) struct LookAtDisk {}

impl LookAtDisk {
    pub(super) fn execute(&self) -> ExitCode {
        let disk = io::stdin().as_fd().try_clone_to_owned().map(File::from);
        // What the jail lacks here is told by `godwit node show`.
        let _ = jail::enter(&Room {
            allows_tcp: false,
            at: std::env::temp_dir(),
            user: None,
            processor: Processor::Kvm,
            sockets: Vec::new(),
        });
        let Ok(disk) = disk else {
            return ExitCode::FAILURE;
        };
        let found = match detect(&disk, &Limits::default()) {
            BootMethod::Kernel => KERNEL,
            BootMethod::Firmware(_) | BootMethod::FirmwarePreferred => Startup::Firmware.name(),
            BootMethod::Broken | BootMethod::Unknown(_) | BootMethod::Nothing => {
                Startup::Nothing.name()
            }
        };
        println!("{found}");
        println!("{}", serde_json::json!(godwit_image::seed::detect(&disk)));
        ExitCode::SUCCESS
    }
}

/// Inspects a raw `disk` in a jail. Returns how it boots, if direct kernel boot is known not to work, and how it configures
/// itself.
pub(super) fn look_at(disk: &File) -> (Option<Startup>, Provisioning) {
    let report = report(disk).unwrap_or_default();
    let (startup, provisioning) = report.split_once('\n').unwrap_or_default();
    let mut provisioning: Provisioning = serde_json::from_str(provisioning).unwrap_or_default();
    provisioning
        .default_user
        .take_if(|name| !Provisioning::is_user_name(name));
    (Startup::named(startup), provisioning)
}

fn report(disk: &File) -> Option<String> {
    let looked = Command::new(std::env::current_exe().ok()?)
        .arg("look-at-disk")
        .stdin(disk.try_clone().ok()?)
        .stderr(Stdio::null())
        .output();
    String::from_utf8(looked.ok()?.stdout).ok()
}
