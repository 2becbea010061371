//! The limits of a guest process. A healthy process never comes near them: they are for one that its guest has
//! compromised.

use godwit_proto::cluster::GuestMachine;
use godwit_proto::guest::DiskSpec;
use godwit_storage::Storage;
use godwit_vmm::processor::ProcessorChoice;

const MIB: u64 = 1 << 20;

/// Memory for the VMM, for a migration's buffers (64 MiB, and the socket buffers), and for the page cache of the disks.
/// The kernel lets a group hold more unwritten pages the higher its limit is.
const PROCESS_BYTES: u64 = 1024 * MIB;
/// The part of the guest's memory that is added for page tables of the process and of KVM (8 bytes each for a page of 4
/// KiB) and for what KVM and a migration record for each page. That is less than one percent of the memory.
const GUEST_PARTS: u64 = 32;
/// Memory for each vCPU on KVM: its state, the stack of its thread, and its ring of dirty pages.
const VCPU_BYTES: u64 = 16 * MIB;
/// The same for the software processor: four million decoded instructions of about 100 bytes, and 34 MiB of translated
/// ones.
const SOFTWARE_VCPU_BYTES: u64 = 768 * MIB;

/// Threads for clients, devices and migrations: up to 512 for blocking calls (tokio) and one for each processor of the
/// host. Also the kernel's io_uring workers, up to four for each processor and disk.
const PROCESS_TASKS: u64 = 4096;
const VCPU_TASKS: u64 = 4;

/// The limits of a guest process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Memory in bytes, including page cache.
    pub(crate) memory_bytes: u64,
    /// If so, the process's own page cache pushes guest memory into swap at the limit, even while the host has free memory.
    pub(crate) may_swap: bool,
    /// The number of threads in the group.
    pub(crate) tasks: u64,
}

impl Limits {
    /// cgroup v2 counts swap separately.
    pub(super) const fn swap_bytes(self) -> u64 {
        if self.may_swap { self.memory_bytes } else { 0 }
    }

    /// The limits for a VM whose disks have these files.
    pub(crate) fn of_machine(
        machine: &GuestMachine,
        files: &[DiskSpec],
        processor: ProcessorChoice,
        may_swap: bool,
    ) -> Self {
        // Data on a disk in memory counts as memory of the process.
        let is_in_memory = |id: &str| {
            files
                .iter()
                .any(|file| file.id == id && Storage::is_in_memory(file.path.as_ref()))
        };
        let in_memory: u64 = machine
            .disks
            .iter()
            .filter(|disk| is_in_memory(&disk.id))
            .map(|disk| disk.size_bytes)
            .sum();
        // systemd 259 and later have reserved huge pages charged to the cgroup too.
        let memory_bytes = machine.memory_bytes.saturating_add(in_memory);
        Self {
            may_swap,
            ..Self::of(memory_bytes, machine.vcpus, processor)
        }
    }

    /// The limits for a guest with this much memory, whose vCPUs run on `processor`.
    pub(crate) fn of(guest_bytes: u64, vcpus: u32, processor: ProcessorChoice) -> Self {
        let vcpus = u64::from(vcpus);
        let in_software = match processor {
            ProcessorChoice::Kvm => 0,
            // The software processor runs no guest with more vCPUs.
            _ => vcpus.min(godwit_vmm::software::MAX_VCPUS.into()),
        };
        let memory_bytes = guest_bytes
            .saturating_add(guest_bytes / GUEST_PARTS)
            .saturating_add(PROCESS_BYTES + vcpus * VCPU_BYTES + in_software * SOFTWARE_VCPU_BYTES);
        Self {
            memory_bytes,
            may_swap: false,
            tasks: PROCESS_TASKS + vcpus * VCPU_TASKS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_may_have_its_guests_memory_and_what_it_needs_itself() {
        let gib = 1024 * MIB;
        let by_kvm = Limits::of(64 * gib, 4, ProcessorChoice::Kvm);
        assert_eq!(by_kvm.memory_bytes, (64 + 2 + 1) * gib + 64 * MIB);
        assert_eq!(by_kvm.tasks, 4112);
        let any = Limits::of(64 * gib, 4, ProcessorChoice::Auto);
        assert_eq!(any.memory_bytes - by_kvm.memory_bytes, 3 * gib);
        let most = Limits::of(u64::MAX, u32::MAX, ProcessorChoice::Auto);
        assert_eq!(most.memory_bytes, u64::MAX);
    }

    #[test]
    fn reserved_huge_pages_count_and_swap_is_for_overcommitted_nodes() {
        let machine = GuestMachine {
            memory_bytes: 8 << 30,
            huge_pages: godwit_proto::guest::HugePages::Huge2M,
            ..super::super::super::spec::tests::machine("/pool".as_ref())
        };
        let limits = |may_swap| Limits::of_machine(&machine, &[], ProcessorChoice::Kvm, may_swap);
        assert!(limits(false).memory_bytes > machine.memory_bytes);
        assert_eq!(limits(false).swap_bytes(), 0);
        assert!(limits(true).swap_bytes() > machine.memory_bytes);
    }
}
