//! `godwit look-at-disk`: what starts the system on a disk. The file systems of an image are read in a process of its
//! own, which has no rights.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use godwit_boot_files::{BootMethod, Limits, detect, interfaces};
use godwit_guest::guest_process::assignment::FIRST_USER;
use godwit_proto::api::Startup;
use godwit_vmm::jail;
use rustix::process::{Resource, Rlimit, setrlimit};

/// The word for a disk with a Linux kernel that can be taken out of it.
const KERNEL: &str = "kernel";
/// Nothing else would end this process once its parent is gone.
const MAX_CPU_SECONDS: u64 = 120;
/// Extracting a large directory takes longer. That ends at the first read after the parent is gone.
const MAX_BACKUP_CPU_SECONDS: u64 = 4 * 3600;
/// Limits the directories and journals that a disk in a backup can make this process hold.
const MAX_BACKUP_MEMORY_BYTES: u64 = 512 << 20;

/// Enough for the dictionary of `xz -9`, and the tables of a qcow2 image of the largest size.
const MAX_IMAGE_MEMORY_BYTES: u64 = 2 << 30;

/// Enter a jail, and print how the OS on the raw disk passed on stdin boots
#[derive(Args, Debug)]
pub(crate) struct LookAtDisk {
    /// Print the interface names in its network configuration instead
    #[arg(long)]
    interfaces: bool,
    /// Read files in a backup instead; stdin is a socket to a job worker
    #[arg(long)]
    backup: bool,
    /// Describe the image on stdin instead, in a jail that has this directory
    #[arg(long, value_name = "DIR")]
    inspect: Option<PathBuf>,
    /// Convert the image on stdin to a raw disk on stdout instead, in a jail that has this directory
    #[arg(long, value_name = "DIR")]
    convert: Option<PathBuf>,
}

impl LookAtDisk {
    pub(crate) fn execute(&self) -> ExitCode {
        let disk = io::stdin().as_fd().try_clone_to_owned().map(File::from);
        let limit = |resource, value| {
            // A lower limit may be in force already.
            let _ = setrlimit(
                resource,
                Rlimit {
                    current: Some(value),
                    maximum: Some(value),
                },
            );
        };
        if self.backup {
            limit(Resource::Cpu, MAX_BACKUP_CPU_SECONDS);
            limit(Resource::Data, MAX_BACKUP_MEMORY_BYTES);
        } else if self.convert.is_some() {
            limit(Resource::Cpu, MAX_BACKUP_CPU_SECONDS);
            limit(Resource::Data, MAX_IMAGE_MEMORY_BYTES);
        } else {
            limit(Resource::Cpu, MAX_CPU_SECONDS);
        }
        let own_dir = self.convert.as_ref().or(self.inspect.as_ref());
        let scratch = self
            .convert
            .as_deref()
            .map(godwit_image::jailed::scratch_files);
        // What the jail lacks here is told by `godwit node show`.
        // It runs as another user, because a guest may have written the disk.
        let _ = jail::enter(&super::room(
            own_dir.cloned().unwrap_or_else(std::env::temp_dir),
            FIRST_USER,
        ));
        let Ok(disk) = disk else {
            return ExitCode::FAILURE;
        };
        if self.backup {
            return crate::cli::backup::read_files(&disk);
        }
        if own_dir.is_some() {
            let served = godwit_image::jailed::serve(disk, scratch);
            return served.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        if self.interfaces {
            for name in interfaces::configured(&disk).unwrap_or_default() {
                println!("{name}");
            }
            return ExitCode::SUCCESS;
        }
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
