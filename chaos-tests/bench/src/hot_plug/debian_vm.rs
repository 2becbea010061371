//! The Debian guest under Godwit.

use std::path::Path;

use godwit_lab::SHARED_POOL;

use super::super::nodes::has_kvm_for_linux;
use super::super::{Bench, BenchError};
use super::cluster::Cluster;
use super::debian_disk::{CMDLINE, DebianDisk};
use super::watcher::{Device, Watcher};
use super::{ADDED_DISK_MIB, ADDED_MEMORY_MIB, MAX_MEMORY_MIB, MAX_VCPUS, MEMORY_MIB};
use crate::nodes::response;

/// VM `debian`, with its cluster.
pub(super) struct DebianVm {
    pub(super) watcher: Watcher,
    pub(super) cluster: Cluster,
    /// Its volume is a copy, so these files are free for QEMU.
    pub(super) disk: DebianDisk,
}

impl DebianVm {
    /// Starts it on a cluster of one node. Does not wait for the boot.
    pub(super) fn start(bench: &Bench, image: &Path) -> Result<Self, BenchError> {
        let processor = if has_kvm_for_linux() {
            "auto"
        } else {
            "software"
        };
        let mut cluster = Cluster::new(bench, &bench.godwit, processor)?;
        // With a shared disk, a migration sends nothing but memory.
        cluster.lab.create_shared_pool()?;
        let disk = DebianDisk::create(image, cluster.lab.dir())?;
        let volume = format!("volume create root --pool {SHARED_POOL} --from");
        response(cluster.command(&volume).arg(&disk.raw))?;
        let mut create = cluster.command(&format!(
            "vm create debian --disk root --queues 1 --memory {MEMORY_MIB}M \
             --max-memory {MAX_MEMORY_MIB}M --max-vcpus {MAX_VCPUS}"
        ));
        create.args(["--cmdline", CMDLINE]);
        create.arg("--kernel").arg(&disk.kernel);
        response(create.arg("--initrd").arg(&disk.initrd))?;
        Ok(Self {
            watcher: attach(&cluster)?,
            cluster,
            disk,
        })
    }

    /// Creates the network for added NICs, and the volumes for `count` added disks.
    pub(super) fn prepare_additions(&self, count: u64) -> Result<(), BenchError> {
        let cluster = &self.cluster;
        cluster
            .host
            .ip(&["link add br0 type bridge", "link set br0 up"])?;
        cluster.run("network create lan --bridge br0")?;
        for number in 1..=count {
            cluster.run(&format!(
                "volume create data-{number} --pool default --size {ADDED_DISK_MIB}M"
            ))?;
        }
        cluster.until("the node has the network", || {
            let node = cluster.run("node show a").ok()?;
            let mut networks = node["networks"].as_array()?.iter();
            networks.any(|one| one["name"] == "lan").then_some(())
        })
    }

    /// Adds a device with the CLI. `number` counts the additions of its kind from 1.
    pub(super) fn add(&self, device: Device, number: u64) -> Result<(), BenchError> {
        let line = match device {
            Device::Disk => format!("vm disk add debian --volume data-{number}"),
            Device::Nic => "vm nic add debian lan".into(),
            Device::Memory => {
                let mib = MEMORY_MIB + number * ADDED_MEMORY_MIB;
                format!("vm set debian --memory {mib}M")
            }
            Device::Vcpu => format!("vm set debian --vcpus {}", 1 + number),
        };
        match &self.cluster.run(&line)?["object"]["pending"] {
            pending if pending["status"] == "needs-restart" => {
                Err(BenchError::missing(pending, "hot plug"))
            }
            _ => Ok(()),
        }
    }
}

fn attach(cluster: &Cluster) -> Result<Watcher, BenchError> {
    let mut console = cluster.command("vm console debian");
    Watcher::attach("godwit vm console", &mut console)
}
