//! Hosts with kernels of their own: a cluster of three on AMD's SVM (`nested/lab.sh`), and two generations of Intel's VT-x
//! (`nested/intel.sh`). Both need root and an optimized `GODWIT_BIN`; `.ci/long.sh` provides what else they need.
//!
//! `GODWIT_NESTED_ONLY` selects steps by name, separated by spaces. Nothing is retried.

use std::path::{Path, PathBuf};
use std::process::Command;

use godwit_chaos_tests::nested::{Assets, AssetsError, assets, bochs};

use super::{StepResult, ensure, may_have_namespaces, say, skipped};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/nested");
/// `upgrade` must be the first, because it makes the lab start with the released version.
const LAB_STEPS: &str = "upgrade migration failover standby reboot roll wireguard vhost_net bond vlan nfs sectors_4k btrfs ufw \
                         firewalld huge_pages swap without_io_uring";
const INTEL_STEPS: &str = "generations payload migrations linux bios uefi hyperv cluster";

#[test]
#[ignore = "boots three emulated hosts, which is slow"]
fn a_cluster_of_separate_kernels_keeps_a_debian_vm_running() {
    let Some(assets) = available(Assets::fetch()) else {
        return;
    };
    let qemu = assets.qemu();
    run("lab", LAB_STEPS, |script| {
        script.arg("--").arg(qemu.get_program());
        script.args(qemu.get_args());
    })
    .unwrap();
}

#[test]
#[ignore = "boots emulated Intel hosts, which is slow"]
fn vms_run_and_migrate_on_intel_vt_x() {
    let Some((assets, bochs)) = available(Assets::fetch().and_then(|it| Ok((it, bochs::fetch()?))))
    else {
        return;
    };
    run("intel", INTEL_STEPS, |script| {
        script.env("BOCHS", &bochs).env("BUSYBOX", assets.busybox());
        script.env("GUEST_KERNEL", assets.kernel());
        script.env("GUEST_MODULES", assets.modules());
    })
    .unwrap();
}

fn available<T>(fetched: Result<T, AssetsError>) -> Option<T> {
    if fetched.is_ok() && !may_have_namespaces() {
        skipped("this user may not make namespaces");
        return None;
    }
    super::available(fetched)
}

/// Runs `nested/NAME.sh` in namespaces that end with it, and so end its emulators. A failure keeps the logs.
fn run(name: &str, all_steps: &str, configure: impl FnOnce(&mut Command)) -> StepResult {
    let steps = std::env::var("GODWIT_NESTED_ONLY").unwrap_or_else(|_| all_steps.into());
    let nested = assets::nested_folder()?;
    let dir = tempfile::Builder::new()
        .prefix(&format!("{name}-"))
        .tempdir_in(&nested)?;
    let mut script = Command::new("setpriv");
    script.args(["--pdeathsig", "KILL", "--", "unshare", "--net", "--pid"]);
    script.args(["--mount-proc", "--fork", "--kill-child", "bash"]);
    script.arg(format!("{SCRIPTS}/{name}.sh")).arg(dir.path());
    script.args(steps.split_whitespace());
    configure(&mut script);
    let status = script.status()?;
    if !status.success() {
        let kept = nested.join(format!("logs/{name}-{}", std::process::id()));
        say(&format!(
            "the logs are in {}",
            keep_logs(dir.path(), kept)?.display()
        ));
    }
    ensure(status.success(), || format!("{name}.sh: {status}"))
}

fn keep_logs(dir: &Path, kept: PathBuf) -> StepResult<PathBuf> {
    std::fs::create_dir_all(&kept)?;
    for entry in std::fs::read_dir(dir)?.flatten() {
        if entry
            .path()
            .extension()
            .is_some_and(|ending| ending == "log")
        {
            std::fs::rename(entry.path(), kept.join(entry.file_name()))?;
        }
    }
    Ok(kept)
}
