//! Creates canaries and their volumes.

use godwit_client::Outcome;
use godwit_lab::{RBD_POOL, SHARED_POOL};
use godwit_proto::api::{CreateGuest, CreateVolume, Failover, Guest, HugePages, NewDisk, Volume};
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::codes::ErrorCode;
use godwit_proto::guest::DiskSpec;
use godwit_proto::pc::MachineType;

use crate::scenario::{Create, DiskKind, Net};
use crate::standby::LEDGER_DISK;
use crate::workload::{CANARY_LABEL, CANARY_MEMORY_BYTES, Failure, MEMORY_LOAD, Target, Workload};
use crate::{data_disks, echo, hot_plug, project};

const CANARY_DISK_BYTES: u64 = 4 << 20;
/// Four regions of the write-intent bitmap. The canary rewrites a block only after 13 s, so it does not hide a missed write.
const REPLICATED_DISK_BYTES: u64 = 64 << 20;
const REPLICATED_LOAD: &str = "every=100 blk=rate:40,stride:128K,flush:2";
/// For an existing cluster, whose hosts may be slow. It too rewrites a block after 13 s.
const LIGHT_REPLICATED_LOAD: &str = "blk=rate:10,stride:512K,flush:2";
/// Leaves a gap, so that migrations and failovers must preserve explicit slots.
const CANARY_DISK_SLOT: u8 = 7;
const PAGE_BYTES: u64 = 4096;
const DISK_LOAD: &str = "blk=rate:40,size:256K,flush:2";
/// A canary with several disks is copied and booted all the time, so it has little data. It too rewrites a block after 13 s.
const SMALL_DISK_BYTES: u64 = 1 << 20;
const SMALL_DISK_LOAD: &str = "blk=rate:10,size:512K,flush:2";
const SMALL_MEMORY_LOAD: &str = "every=250 check=256K,verify:50";
/// Up to 16 MiB are unflushed. With rarer flushes, the canary would rewrite blocks during their writeback, and a power cut
/// could legitimately tear them.
const UNTHROTTLED_LOAD: &str = "every=100 blk=stride:16K,flush:512";
/// The disk of a canary with `cache=yes`.
pub(crate) const CACHE_DISK: &str = "cache";
const CACHE_BYTES: u64 = 32 << 20;
/// An eighth of its hints are wrong, because those blocks are overwritten.
const CACHE_LOAD: &str = "fill:on,overwrite:8,verify:4000";

impl Workload {
    pub(crate) fn create(
        &mut self,
        target: &mut impl Target,
        how: &Create,
    ) -> Result<String, Failure> {
        let (vm, disk, data_disks, bus) = (&*how.vm, how.disk, how.data_disks, how.bus);
        let (has_tpm, has_standby, filled_bytes) = (how.has_tpm, how.has_standby, how.filled_bytes);
        let node = self.resolve_any(target, how.node.as_ref())?;
        match target.api().show::<Guest>(vm).wait() {
            Err(error) if error.is_rejected_with(ErrorCode::NotFound) => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return self.start(target, vm),
        }
        project::create_for(&target.api(), vm)?;
        let mut guest = CreateGuest {
            labels: [(CANARY_LABEL.into(), "0".into())].into(),
            memory_bytes: CANARY_MEMORY_BYTES.saturating_add(filled_bytes),
            node: node.clone(),
            standby: has_standby,
            ..CreateGuest::new(vm)
        };
        if how.has_failover {
            guest.failover = Failover::Restart { priority: 0 };
        }
        let memory_load = if data_disks > 0 {
            SMALL_MEMORY_LOAD
        } else {
            MEMORY_LOAD
        };
        let mut cmdline = format!(
            "{memory_load},rate:{}",
            (how.dirty_rate / PAGE_BYTES).max(1)
        );
        if filled_bytes > 0 {
            cmdline += &format!(" dirty={filled_bytes},entropy:100,rate:1");
        }
        if let Some(limits) = &self.confinement {
            guest
                .labels
                .insert(CANARY_LABEL.into(), limits.expires.to_string());
            guest.node_selector.clone_from(&limits.selector);
            cmdline += &format!(" for={} end=poweroff", limits.lifetime.as_millis());
        }
        if self.confinement.is_none() {
            // The guest ignores its power button, so a reboot lasts for the whole grace period.
            guest.labels.insert("stop-grace".into(), "1".into());
        }
        // The guest uses its data disks as it does plugged ones.
        let has_hot_plug = how.has_hot_plug || data_disks > 0;
        if has_hot_plug {
            hot_plug::enable(&mut guest, &mut cmdline);
        }
        if how.has_cache {
            guest.memory_bytes = guest.memory_bytes.saturating_add(CACHE_BYTES);
            cmdline += &format!(" cache={},{CACHE_LOAD}", 1 + u8::from(has_standby));
        }
        if has_tpm {
            guest.hardware.pc.machine = Some(MachineType::Pc);
            guest.hardware.pc.tpm = Some(true);
            cmdline += " tpm";
        }
        if has_standby {
            cmdline += " ledger=1";
        }
        self.creations += 1;
        // Both page sizes, independently of the disk slot, which alternates.
        if self.creations % 3 == 2 {
            guest.huge_pages = Some(HugePages::None);
        }
        let net = match how.net {
            Net::Lan if self.has_lan => Net::Lan,
            Net::Address if self.has_lan && self.with_nics => Net::Address,
            Net::Filtered if self.has_lan && self.with_nics => {
                echo::add_security_group(&target.api(), &mut guest).map(|()| Net::Filtered)?
            }
            Net::Private if self.with_nics => {
                echo::create_private(&target.api()).map(|()| Net::Private)?
            }
            _ => Net::Nat,
        };
        if self.with_nics || net == Net::Lan {
            let (nic, words) = echo::nic(self.creations, net);
            guest.networks.push(nic);
            cmdline += &format!(" {words}");
        }
        if disk != DiskKind::None {
            let name = format!("{vm}-disk{}", self.volumes.len() + 1);
            let mut request = CreateVolume::new(&name, SHARED_POOL, CANARY_DISK_BYTES);
            let mut load = DISK_LOAD;
            if let DiskKind::Replicated(count) = disk {
                request = CreateVolume::new(&name, "default", REPLICATED_DISK_BYTES);
                (request.replicas, load) = (Some(count), REPLICATED_LOAD);
                if self.confinement.is_some() {
                    load = LIGHT_REPLICATED_LOAD;
                }
            }
            if data_disks > 0 {
                (request.size_bytes, load) = (SMALL_DISK_BYTES, SMALL_DISK_LOAD);
            }
            if how.is_unthrottled {
                (request.size_bytes, load) = (REPLICATED_DISK_BYTES, UNTHROTTLED_LOAD);
            }
            if disk == DiskKind::Rbd {
                request.pool = RBD_POOL.into();
            } else if disk != DiskKind::Shared {
                let node = match node {
                    Some(node) => node,
                    None => schedule(target, &guest)?,
                };
                (request.pool, request.node) = ("default".into(), Some(node));
            }
            let level = target.api().cluster_status().wait()?.feature_level;
            let has_slots = level >= Some(FeatureLevel::COMMITTED.0);
            // Two of three canaries write through a second queue, which needs the same level as slots.
            guest.queues = (has_slots && !self.creations.is_multiple_of(3)).then_some(2);
            self.volumes.push(name.clone());
            target.api().create(&request).wait()?;
            guest.disks.push(NewDisk {
                // A plugged disk would fill the gap, and be the guest's first disk after a restart.
                slot: (has_slots
                    && !has_hot_plug
                    && !has_standby
                    && !how.has_cache
                    && self.creations % 2 == 1)
                    .then_some(CANARY_DISK_SLOT),
                bus,
                ..NewDisk::new(&name)
            });
            cmdline += &format!(" {load}");
            let others = (1..=data_disks).map(|index| (data_disks::id(index), bus));
            let others = others.chain(has_standby.then(|| (LEDGER_DISK.into(), bus)));
            let others = others.chain(how.has_cache.then(|| (CACHE_DISK.into(), bus)));
            for (id, bus) in others.chain(has_tpm.then(|| (DiskSpec::TPM_STATE.into(), None))) {
                let size_bytes = if id == CACHE_DISK {
                    CACHE_BYTES
                } else {
                    SMALL_DISK_BYTES
                };
                (request.name, request.size_bytes) = (format!("{name}-{id}"), size_bytes);
                self.volumes.push(request.name.clone());
                target.api().create(&request).wait()?;
                guest.disks.push(NewDisk {
                    id: Some(id),
                    bus,
                    ..NewDisk::new(&request.name)
                });
            }
        }
        guest.boot.cmdline = Some(cmdline);
        let created = self.change(vm, &target.api().create(&guest));
        if let Err(error) = &created
            && error.outcome() == Outcome::Rejected
        {
            // If this fails too, the end of the run deletes it.
            for disk in &guest.disks {
                let _ = target.api().delete::<Volume>(&disk.volume).wait();
            }
        }
        self.canaries.name(&created?.id, vm);
        if matches!(net, Net::Address | Net::Filtered) {
            echo::set_address(&target.api(), vm, self.creations)?;
        }
        self.start(target, vm)
    }
}

/// The number of blocks that a canary writes to on its first disk.
pub(crate) fn canary_blocks(vm: &Guest) -> u64 {
    match vm.boot.cmdline.as_deref().unwrap_or_default() {
        line if line.contains(UNTHROTTLED_LOAD) => 4096,
        line if line.contains(REPLICATED_LOAD) => 512,
        line if line.contains(SMALL_DISK_LOAD) => 128,
        _ => 64,
    }
}

/// The distance between the blocks of a disk that has this many.
pub(crate) const fn canary_stride(blocks: u64) -> u64 {
    match blocks {
        512 | 4096 => REPLICATED_DISK_BYTES / blocks,
        _ => PAGE_BYTES,
    }
}

/// The node that the scheduler would choose for a new VM. A local volume has to be there first.
fn schedule(target: &impl Target, guest: &CreateGuest) -> Result<String, Failure> {
    let chosen = target.api().explain_new_guest(guest).wait()?.chosen;
    let missing = || Failure::Step("no target node is available for the VM".into());
    Ok(chosen.ok_or_else(missing)?.name)
}
