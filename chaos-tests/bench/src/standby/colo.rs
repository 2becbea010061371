//! The pause of a COLO primary, from its `STOP` event to its `RESUME` event.

use std::time::Duration;

use serde_json::json;

use super::{MEMORY_MIB, QUIET};
use crate::guests::{BenchGuest, QemuMachine};
use crate::nodes::SHORT;
use crate::qmp::Qmp;
use crate::{Bench, BenchError, Peer, Program, failed};

pub(super) const INTERVAL: Duration = Duration::from_millis(25);
/// The first pauses end the migration, and fill the secondary's cache.
const WARM_UP: u32 = 5;
const CHECKPOINTS: u32 = 60;

/// The mean for an idle guest.
pub(super) fn pause_ms(bench: &Bench, peer: &Peer) -> Result<f64, BenchError> {
    let dir = tempfile::tempdir().map_err(failed("create a directory"))?;
    let kernel = bench.file("colo.elf");
    std::fs::write(&kernel, godwit_vmm::payload::ELF).map_err(failed("write the guest"))?;
    let guest = BenchGuest {
        memory_mib: MEMORY_MIB,
        ..BenchGuest::new(&kernel, QUIET)
    };
    let start = |name: &str, options: &[&str]| {
        let socket = dir.path().join(name);
        let mut command = guest.qemu(peer, QemuMachine::Microvm, "threads");
        command
            .args(options)
            .arg("-qmp")
            .arg(format!("unix:{},server=on,wait=off", socket.display()));
        let program = Program::start("QEMU", &mut command)?;
        let (mut qmp, colo) = (
            Qmp::connect(&socket)?,
            json!({ "capability": "x-colo", "state": true }),
        );
        qmp.run(
            "migrate-set-capabilities",
            &json!({ "capabilities": [colo] }),
        )?;
        Ok::<_, BenchError>((program, qmp))
    };
    let (mut program, mut primary) = start("primary", &[])?;
    let (_program, mut secondary) = start("secondary", &["-incoming", "defer"])?;
    program.line("heartbeat", SHORT)?;
    let uri = json!({ "uri": format!("unix:{}", dir.path().join("stream").display()) });
    let delay = INTERVAL.as_millis() as u64;
    secondary.run("migrate-incoming", &uri)?;
    primary.run(
        "migrate-set-parameters",
        &json!({ "x-checkpoint-delay": delay, "max-bandwidth": 1_u64 << 40 }),
    )?;
    primary.run("migrate", &uri)?;
    let mut total = Duration::ZERO;
    for index in 0..WARM_UP + CHECKPOINTS {
        let (stopped, resumed) = (primary.event("STOP")?, primary.event("RESUME")?);
        if index >= WARM_UP {
            total += resumed.saturating_sub(stopped);
        }
    }
    Ok((total / CHECKPOINTS).as_secs_f64() * 1e3)
}
