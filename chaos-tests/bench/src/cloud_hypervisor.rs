//! Cloud Hypervisor, the second baseline. The user provides its binary.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use godwit_chaos_tests::nested::external;

use super::guests::BenchGuest;
use super::{BenchError, failed};

pub(super) const NAME: &str = "Cloud Hypervisor";
const VARIABLE: &str = "GODWIT_BENCH_CLOUD_HYPERVISOR";
const QUERY: Duration = Duration::from_secs(20);

/// A Cloud Hypervisor binary that runs on this host.
#[derive(Debug)]
pub(super) struct CloudHypervisor {
    program: PathBuf,
    pub(super) version: String,
}

impl CloudHypervisor {
    /// The binary that the environment names, if any. One that does not run is an error.
    pub(super) fn find() -> Result<Option<Self>, BenchError> {
        let Some(program) = std::env::var_os(VARIABLE).map(PathBuf::from) else {
            eprintln!("bench: skipping {NAME}: set {VARIABLE} to the path of its binary");
            return Ok(None);
        };
        let output = external::run(Command::new(&program).arg("--version"), QUERY);
        let output = output.map_err(|error| {
            let doing = format!("run {}: correct or unset {VARIABLE}", program.display());
            failed(&doing)(std::io::Error::other(error))
        })?;
        let version = output.lines().next().unwrap_or(NAME).to_owned();
        Ok(Some(Self { program, version }))
    }

    /// A command that starts it without a VM.
    pub(super) fn command(&self) -> Command {
        Command::new(&self.program)
    }

    /// A command that runs `guest` with the default memory backing: anonymous transparent huge pages.
    pub(super) fn run(&self, guest: &BenchGuest) -> Command {
        let mut command = self.command();
        command
            .args(["--serial", "tty", "--console", "off", "--kernel"])
            .arg(&guest.kernel)
            .args(["--cmdline", &guest.cmdline])
            .args(["--cpus", &format!("boot={}", guest.cpus)])
            .args(["--memory", &format!("size={}M", guest.memory_mib)]);
        if let Some(content) = &guest.content {
            // Like Godwit, it loads this file at the end of low memory.
            command.arg("--initramfs").arg(&content.file);
        }
        if let Some(disk) = &guest.disk {
            command.args(["--disk", &format!("path={},image_type=raw", disk.display())]);
        }
        command
    }
}
