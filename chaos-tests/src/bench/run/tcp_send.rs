//! TCP from a Linux guest to its emulated host, under each VMM with and without vhost-net.

use std::time::Duration;

use super::super::{Aim, Bench, BenchError, Row, Samples, rounds};
use super::nested::{Case, Linux, Outcome, boot_host, skipped};
use crate::nested::{Vmm, vmm};

const LIMIT: Duration = Duration::from_secs(160);
const SETUP: Duration = Duration::from_secs(20);
/// Each VMM, and whether it may use vhost-net.
const SETUPS: [(Vmm, bool); 4] = [
    (Vmm::Godwit, true),
    (Vmm::Qemu, true),
    (Vmm::Godwit, false),
    (Vmm::Qemu, false),
];
const CASES: [Case; 2] = [
    Case {
        name: "TCP send, 1 KiB writes",
        unit: "MiB/s",
        aim: Aim::AtLeastOfPeer(1.0),
        // busybox's nc copies its input in pieces of 1 KiB.
        command: "dd if=/dev/zero bs=64k count=64 | nc -w 30 NET.1 7001",
        outcome: Outcome::Amount(4.0),
    },
    Case {
        name: "TCP send, 64 KiB writes",
        unit: "MiB/s",
        aim: Aim::AtLeastOfPeer(1.0),
        command: "nc NET.1 7004 -e dd if=/dev/zero bs=64k count=512",
        outcome: Outcome::Amount(32.0),
    },
];

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let Some(host) = boot_host(bench)? else {
        return Ok(skipped(&CASES));
    };
    vmm::start_peer_services(&host)?;
    host.check(
        "background sink 'nc -ll -p 7004 -e dd of=/dev/null bs=1M'",
        SETUP,
    )?;
    let mut guests = Vec::new();
    for (index, (vmm, vhost)) in (1..).zip(SETUPS) {
        let mut guest = Linux::boot(&host, vmm, index, vhost)?;
        // The emulator translates code on first use.
        guest.run(&CASES[0])?;
        guests.push(guest);
    }
    let mut samples = [const { [const { Samples::new() }; SETUPS.len()] }; CASES.len()];
    rounds(bench.repeats(2, 7), LIMIT, || {
        for (case, samples) in CASES.iter().zip(&mut samples) {
            for (guest, samples) in guests.iter_mut().zip(samples) {
                samples.push(guest.run(case)?);
            }
        }
        Ok(())
    })?;
    Ok(CASES.iter().zip(&samples).flat_map(rows).collect())
}

fn rows((case, samples): (&Case, &[Samples; 4])) -> [Row; 2] {
    let [vhost, qemu_vhost, godwit, qemu] = samples;
    let (mut best, mut other) = (
        ("QEMU with vhost", qemu_vhost),
        ("QEMU without vhost", qemu),
    );
    if best.1.median() < other.1.median() {
        std::mem::swap(&mut best, &mut other);
    }
    let note = format!("{}: {:.1}", other.0, other.1.median().unwrap_or_default());
    let with = format!("{}, with vhost", case.name);
    [
        Row::new(case.name, case.unit, godwit, case.aim)
            .beside(best.0, best.1)
            .note(note),
        Row::new(with, case.unit, vhost, Aim::Nothing).beside("QEMU with vhost", qemu_vhost),
    ]
}
