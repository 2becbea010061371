//! Live migration of a guest that receives through vhost-net, whose writes bypass the dirty log.

use std::time::Duration;

use godwit_chaos_tests::nested::image::{GUEST_INITRD, GUEST_KERNEL};
use godwit_chaos_tests::nested::process::quoted;
use godwit_chaos_tests::nested::vmm::GODWIT;
use godwit_chaos_tests::nested::{Host, Vmm};

use super::{QUERY, Step, StepResult, say};

pub(super) const STEP: (&str, Step) = ("migrates with vhost-net", migrates);
const SCRIPT: &str = include_str!("../../nested/vhost-migrate.sh");
const LIMIT: Duration = Duration::from_secs(600);

fn migrates(host: &Host, vmm: Vmm, _cpus: u32) -> StepResult {
    if vmm != Vmm::Godwit {
        return Ok(());
    }
    let probe = "true </dev/vhost-net && true </dev/kvm && grep -qwE 'vmx|svm' /proc/cpuinfo";
    if host.run(probe, QUERY)?.status != 0 {
        godwit_testkit::say_skipped(
            "migration with vhost-net needs /dev/vhost-net and hardware KVM; set GODWIT_NESTED_HOST=emulated",
        );
        return Ok(());
    }
    // A command is a single line.
    let escaped = SCRIPT.replace('\\', r"\\").replace('\n', r"\n");
    let script = quoted(&escaped);
    host.check(&format!("printf %b {script} >/run/vhost-migrate"), QUERY)?;
    let command = format!("sh /run/vhost-migrate {GODWIT} {GUEST_KERNEL} {GUEST_INITRD}");
    say(&host.check(&command, LIMIT)?);
    Ok(())
}
