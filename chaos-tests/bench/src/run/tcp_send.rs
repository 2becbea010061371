//! TCP from a Linux guest to its emulated host, under each VMM with and without vhost-net.

use std::time::Duration;

use godwit_chaos_tests::nested::{Host, Vmm, vmm};

use super::super::{Aim, Bench, BenchError, Row, Samples};
use super::cpu_split::CpuSplit;
use super::nested::{Case, Linux, Outcome, boot_host, skipped};

/// With more, QEMU's emulation of SVM crashes the host (see [`godwit_chaos_tests::nested::host`]). The guest, the VMM and the
/// receiver share this CPU, so the results compare CPU time per byte.
const HOST_CPUS: u32 = 1;
const MAX_REBOOTS: u32 = 2;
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
        command: "dd if=/dev/zero bs=64k count=32 | nc -w 30 NET.1 7001",
        outcome: Outcome::Amount(2.0),
    },
    Case {
        name: "TCP send, 64 KiB writes",
        unit: "MiB/s",
        aim: Aim::AtLeastOfPeer(1.0),
        command: "nc NET.1 7004 -e dd if=/dev/zero bs=64k count=512",
        outcome: Outcome::Amount(32.0),
    },
];

/// What was measured of one case in one setup.
#[derive(Default)]
struct Measured {
    rates: Samples,
    cpu: CpuSplit,
}

type Results = [[Measured; SETUPS.len()]; CASES.len()];

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mut results = Results::default();
    let mut remaining = bench.runs();
    let mut reboots = 0;
    while remaining > 0 {
        let Some(host) = boot_host(bench, HOST_CPUS)? else {
            return Ok(skipped(&CASES));
        };
        match run_rounds(&host, &mut remaining, &mut results) {
            Err(BenchError::Nested(error)) if error.is_host_lost() && reboots < MAX_REBOOTS => {
                reboots += 1;
                eprintln!(
                    "bench: {error}; reboot {reboots} of {MAX_REBOOTS}, {remaining} runs left"
                );
            }
            result => result?,
        }
    }
    let noted = |row: Row| match reboots {
        0 => row,
        _ => row.note(format!("reboots after the emulated host failed: {reboots}")),
    };
    Ok(CASES
        .iter()
        .zip(&results)
        .flat_map(rows)
        .map(noted)
        .collect())
}

/// Records only complete rounds, so that all setups have equally many samples from each host.
fn run_rounds(host: &Host, remaining: &mut usize, results: &mut Results) -> Result<(), BenchError> {
    // A panic ends QEMU, which is noticed at once.
    host.check("echo 1 >/proc/sys/kernel/panic_on_oops", SETUP)?;
    vmm::start_peer_services(host)?;
    host.check(
        "background sink 'nc -ll -p 7004 -e dd of=/dev/null bs=1M'",
        SETUP,
    )?;
    let mut guests = Vec::new();
    for (index, (vmm, vhost)) in (1..).zip(SETUPS) {
        let mut guest = Linux::boot(host, vmm, index, vhost)?;
        // The emulator translates code on first use.
        guest.run(&CASES[0])?;
        let pid = guest.pid()?;
        // An idle guest's timer interrupts take much of the emulated CPU, so each runs only in its turn.
        host.check(&format!("kill -STOP {pid}"), SETUP)?;
        guests.push((guest, pid));
    }
    while *remaining > 0 {
        let mut round = Vec::new();
        for case in &CASES {
            for (guest, pid) in &mut guests {
                host.check(&format!("kill -CONT {pid}"), SETUP)?;
                let before = CpuSplit::read(host, pid)?;
                let rate = guest.run(case)?;
                host.check(&format!("kill -STOP {pid}"), SETUP)?;
                round.push((rate, before, CpuSplit::read(host, pid)?));
            }
        }
        for (measured, (rate, before, after)) in results.iter_mut().flatten().zip(round) {
            measured.rates.push(rate);
            measured.cpu.add(before, after);
        }
        *remaining -= 1;
        eprintln!("bench:   {remaining} runs left");
    }
    Ok(())
}

fn rows((case, measured): (&Case, &[Measured; 4])) -> [Row; 2] {
    let [vhost, qemu_vhost, godwit, qemu] = measured.each_ref().map(|one| &one.rates);
    let Outcome::Amount(mib) = case.outcome else {
        unreachable!("every case sends an amount");
    };
    let cpu = SETUPS.iter().zip(measured).map(|((vmm, vhost), one)| {
        let with = if *vhost { " with vhost" } else { "" };
        format!(
            "{vmm}{with}: {}",
            one.cpu.per_mib(mib * one.rates.count() as f64)
        )
    });
    let cpu = cpu.collect::<Vec<_>>().join("; ");
    let (mut best, mut other) = (
        ("QEMU with vhost", qemu_vhost),
        ("QEMU without vhost", qemu),
    );
    if best.1.median() < other.1.median() {
        std::mem::swap(&mut best, &mut other);
    }
    let note = format!("{}: {:.2}", other.0, other.1.median().unwrap_or_default());
    let with = format!("{}, with vhost", case.name);
    [
        Row::new(case.name, case.unit, godwit, case.aim)
            .beside(best.0, best.1)
            .note(note)
            .note(cpu),
        Row::new(with, case.unit, vhost, Aim::Nothing).beside("QEMU with vhost", qemu_vhost),
    ]
}
