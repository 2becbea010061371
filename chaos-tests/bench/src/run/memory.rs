//! What an idle guest costs: memory beyond its own, and wakeups of the VM process.

use std::process::Command;
use std::time::Duration;

use super::super::guests::{BenchGuest, QemuMachine};
use super::super::{Aim, Bench, BenchError, Program, Row, Samples};
use super::super::{cloud_hypervisor, overhead, wakeups};
use super::{PATIENCE, image};

const PERIOD: Duration = Duration::from_secs(1);
const FURTHER_VMS: usize = 7;

#[derive(Default)]
struct Costs {
    mib: Samples,
    /// What each further VM adds. The VMs of a host share the pages of the program.
    further_mib: Samples,
    wakeups: Samples,
}

impl Costs {
    fn add(&mut self, name: &str, mut command: Command) -> Result<(), BenchError> {
        let mut start = || {
            let mut program = Program::start(name, &mut command)?;
            // The guest prints the first heartbeat before it has finished booting.
            for _ in 0..2 {
                program.line("heartbeat", PATIENCE)?;
            }
            Ok::<_, BenchError>(program)
        };
        let mut programs = vec![start()?];
        let first = programs[0].pid();
        self.wakeups.push(wakeups::per_second(first, PERIOD)?);
        let alone = overhead::mib(first)?;
        for _ in 0..FURTHER_VMS {
            programs.push(start()?);
        }
        let all = programs.iter().map(|program| overhead::mib(program.pid()));
        let all = all.sum::<Result<f64, _>>()?;
        self.mib.push(alone);
        self.further_mib.push((all - alone) / FURTHER_VMS as f64);
        Ok(())
    }

    fn rows(&self, name: &str, baseline: &Self) -> [Row; 3] {
        [
            Row::new(
                "idle memory overhead of each further VM (PSS)",
                "MiB",
                &self.further_mib,
                Aim::AtMostOfPeer(1.2),
            )
            .beside(name, &baseline.further_mib),
            Row::new(
                "idle memory overhead (PSS)",
                "MiB",
                &self.mib,
                Aim::AtMost(12.0),
            )
            .beside(name, &baseline.mib),
            Row::new(
                "idle built-in guest, wakeups",
                "1/s",
                &self.wakeups,
                Aim::Nothing,
            )
            .beside(name, &baseline.wakeups),
        ]
    }
}

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let guest = BenchGuest::new(&image::payload(bench)?, "");
    let [mut godwit, mut qemu, mut cloud]: [Costs; 3] = Default::default();
    for _ in 0..bench.runs() {
        godwit.add("godwit", guest.godwit(bench))?;
        if let Some(peer) = &bench.peer {
            qemu.add("QEMU", guest.qemu(peer, QemuMachine::Microvm, "threads"))?;
        }
        if let Some(binary) = &bench.cloud_hypervisor {
            cloud.add(cloud_hypervisor::NAME, binary.run(&guest))?;
        }
    }
    let mut rows = godwit.rows(QemuMachine::Microvm.name(), &qemu).to_vec();
    if bench.cloud_hypervisor.is_some() {
        rows.extend(godwit.rows(cloud_hypervisor::NAME, &cloud));
    }
    Ok(rows)
}
