//! From a command to the guest kernel's event for the new device, as its report arrives on the serial console.
//!
//! Godwit's time begins before its CLI process is started, so it includes the API and the Raft log of a one-node cluster.
//! QEMU's begins with the first request on an open QMP connection. Each round adds another device, and none is removed, so that
//! neither guest has had a removal before an addition.

use std::time::Instant;

use super::super::nodes::has_kvm_for_linux;
use super::super::{Aim, Bench, BenchError, Row, Samples};
use super::ADDED_MEMORY_MIB;
use super::debian_vm::DebianVm;
use super::qemu::Qemu;
use super::watcher::{Device, Watcher};

/// vCPUs are last, so that the guests have only one for the other devices.
const DEVICES: [Device; 4] = [Device::Disk, Device::Nic, Device::Memory, Device::Vcpu];

/// `vm` has just been started, so that both guests boot concurrently.
pub(super) fn measure(bench: &Bench, vm: &mut DebianVm) -> Result<Vec<Row>, BenchError> {
    // The first addition does not count: it loads drivers, and an emulator translates their code.
    let count = 1 + bench.repeats(3, 5) as u64;
    let qemu = bench.peer.as_ref().map(|peer| Qemu::start(peer, vm, count));
    let mut qemu = qemu.transpose()?;
    vm.prepare_additions(count)?;
    vm.watcher.await_boot()?;
    if let Some(qemu) = &mut qemu {
        qemu.watcher.await_boot()?;
    }
    let baseline = if has_kvm_for_linux() {
        "QEMU pc, KVM, QMP"
    } else {
        "QEMU pc, TCG, QMP"
    };
    let mut rows = Vec::new();
    for device in DEVICES {
        let (mut ours, mut theirs) = (Samples::new(), Samples::new());
        for number in 1..=count {
            let began = Instant::now();
            vm.add(device, number)?;
            let ms = visible_ms(&mut vm.watcher, device, began)?;
            ours.extend((number > 1).then_some(ms));
            if let Some(qemu) = &mut qemu {
                let began = Instant::now();
                qemu.add(device, number)?;
                let ms = visible_ms(&mut qemu.watcher, device, began)?;
                theirs.extend((number > 1).then_some(ms));
            }
        }
        let row = Row::new(title(device), "ms", &ours, Aim::AtMostOfPeer(1.0));
        rows.push(row.beside(baseline, &theirs));
    }
    Ok(rows)
}

/// Also waits for the guest's udev, which would otherwise take CPU time from the next measurement.
fn visible_ms(watcher: &mut Watcher, device: Device, began: Instant) -> Result<f64, BenchError> {
    let time = watcher.await_device(device)?.duration_since(began);
    watcher.request("settle")?;
    Ok(time.as_secs_f64() * 1e3)
}

fn title(device: Device) -> String {
    let result = match device {
        Device::Disk => "a disk visible".into(),
        Device::Nic => "a NIC visible".into(),
        Device::Memory => format!("{ADDED_MEMORY_MIB} MiB online"),
        Device::Vcpu => "a vCPU online".into(),
    };
    format!("start of the CLI to {result} in the guest")
}
