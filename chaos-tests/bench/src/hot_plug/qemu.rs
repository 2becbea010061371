//! The Debian guest under QEMU, on the machine type `pc`, whose PCI slots have ACPI hot plug like Godwit's.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::super::nodes::has_kvm_for_linux;
use super::super::qmp::Qmp;
use super::super::{BenchError, Peer, failed};
use super::debian_disk::CMDLINE;
use super::debian_vm::DebianVm;
use super::watcher::{Device, Watcher};
use super::{ADDED_DISK_MIB, ADDED_MEMORY_MIB, MAX_MEMORY_MIB, MAX_VCPUS, MEMORY_MIB};

/// A running QEMU. Dropping it kills it.
pub(super) struct Qemu {
    pub(super) watcher: Watcher,
    qmp: Qmp,
    cpu_model: &'static str,
    dir: PathBuf,
}

impl Qemu {
    /// Starts the same guest as `vm` in its network namespace, with files for `count` added disks. Does not wait for the boot.
    pub(super) fn start(peer: &Peer, vm: &DebianVm, count: u64) -> Result<Self, BenchError> {
        let dir = vm.cluster.lab.dir().to_owned();
        for number in 1..=count {
            File::create(added_disk(&dir, number))
                .and_then(|file| file.set_len(ADDED_DISK_MIB << 20))
                .map_err(failed("create a disk for QEMU"))?;
        }
        let (accelerator, cpu_model) = if has_kvm_for_linux() {
            ("kvm", "host")
        } else {
            ("tcg", "qemu64")
        };
        let (socket, spare_mib) = (dir.join("qmp.sock"), MAX_MEMORY_MIB - MEMORY_MIB);
        let options = format!(
            "-nodefaults -no-user-config -no-reboot -display none -serial stdio \
             -M pc -accel {accelerator} -cpu {cpu_model} \
             -smp 1,maxcpus={MAX_VCPUS},sockets=1,cores={MAX_VCPUS},threads=1 \
             -m {MEMORY_MIB}M,maxmem={MAX_MEMORY_MIB}M \
             -object memory-backend-ram,id=spare,size={spare_mib}M \
             -device virtio-blk-pci,drive=root -device virtio-rng-pci \
             -device virtio-balloon-pci,free-page-reporting=on \
             -device virtio-mem-pci,id=memory,memdev=spare"
        );
        let drive = format!("if=none,id=root,format=raw,file={}", vm.disk.raw.display());
        let monitor = format!("unix:{},server=on,wait=off", socket.display());
        let mut command = vm.cluster.host.wrap(&peer.command());
        command.args(options.split(' '));
        command.args(["-drive", &drive, "-qmp", &monitor, "-append", CMDLINE]);
        command.arg("-kernel").arg(&vm.disk.kernel);
        command.arg("-initrd").arg(&vm.disk.initrd);
        Ok(Self {
            watcher: Watcher::attach("QEMU", &mut command)?,
            qmp: Qmp::connect(&socket)?,
            cpu_model,
            dir,
        })
    }

    /// Adds a device, with its backend if it has one. `number` counts the additions of its kind from 1.
    pub(super) fn add(&mut self, device: Device, number: u64) -> Result<(), BenchError> {
        let (command, arguments) = match device {
            Device::Disk => {
                let (name, file) = (format!("file{number}"), added_disk(&self.dir, number));
                let file = file.to_string_lossy();
                let backend = json!({"driver": "file", "node-name": name, "filename": file});
                self.qmp.run("blockdev-add", &backend)?;
                let disk = json!({"driver": "virtio-blk-pci", "drive": name, "num-queues": 1});
                ("device_add", disk)
            }
            Device::Nic => {
                let id = format!("tap{number}");
                let backend = json!({"type": "tap", "id": id, "script": "no", "downscript": "no"});
                self.qmp.run("netdev_add", &backend)?;
                let nic = json!({"driver": "virtio-net-pci", "netdev": id, "romfile": ""});
                ("device_add", nic)
            }
            Device::Memory => {
                let (path, bytes) = (
                    "/machine/peripheral/memory",
                    (number * ADDED_MEMORY_MIB) << 20,
                );
                let size = json!({"path": path, "property": "requested-size", "value": bytes});
                ("qom-set", size)
            }
            Device::Vcpu => {
                let driver = format!("{}-x86_64-cpu", self.cpu_model);
                let vcpu =
                    json!({"driver": driver, "socket-id": 0, "core-id": number, "thread-id": 0});
                ("device_add", vcpu)
            }
        };
        self.qmp.run(command, &arguments).map(drop)
    }
}

fn added_disk(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("qemu-{number}.raw"))
}
