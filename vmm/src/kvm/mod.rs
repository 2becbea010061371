//! Every KVM ioctl of the program is in this module.
//!
//! Code that uses this module handles no file descriptors or kernel structures of KVM. The module
//! refuses to work without the capabilities in `REQUIRED`, by name, before anything is created.

#![allow(unsafe_code)]

pub(crate) mod bridge_ioctl;
mod dirty;
pub(crate) mod disk_ioctl;
mod error;
mod hyperv;
mod irq;
mod kick;
mod pit;
mod power_on;
pub(crate) mod slots;
mod tsc;
mod vcpu;
mod vcpu_attr;
pub(crate) mod vhost_ioctl;
mod vm;

use std::path::Path;

use godwit_proto::cluster::{ArchCapabilities, HostTsc};
use kvm_bindings::{
    KVM_API_VERSION, KVM_CAP_DIRTY_LOG_RING_ACQ_REL, KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2,
    KVM_CAP_X86_NOTIFY_VMEXIT, KVM_CAP_XSAVE2, KVM_DIRTY_LOG_INITIALLY_SET,
    KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE, KVM_MAX_CPUID_ENTRIES, KVM_X86_NOTIFY_VMEXIT_ENABLED,
    Msrs, kvm_enable_cap, kvm_msr_entry,
};
use kvm_ioctls::{Cap, Kvm};

use crate::cpu::HostCpu;

pub(crate) use dirty::{DirtyRing, RING_MAX_ENTRIES};
pub use error::KvmError;
use error::attempt;
pub(crate) use irq::{IrqRouter, MsiRouter};
pub(crate) use kick::{KICK_SIGNAL, Kicker, install_kick_handler};
pub(crate) use tsc::TscAnchor;
pub(crate) use vcpu::{Registers, Vcpu};
pub(crate) use vm::Vm;

/// Capabilities without which no guest is started, and why each is needed.
pub(crate) const REQUIRED: &[(Cap, &str)] = &[
    (Cap::Irqchip, "in-kernel interrupt controller"),
    (Cap::UserMemory, "guest memory from userspace"),
    (Cap::SetTssAddr, "TSS placement"),
    (Cap::Pit2, "in-kernel timer"),
    (Cap::PitState2, "timer state"),
    (Cap::Ioeventfd, "doorbells without exits"),
    (Cap::Irqfd, "interrupts from eventfds"),
    (Cap::ExtCpuid, "CPUID tables"),
    (Cap::MpState, "vCPU run state"),
    (Cap::VcpuEvents, "pending exceptions and interrupts"),
    (Cap::Xsave, "extended register state"),
    (Cap::Xcrs, "extended control registers"),
    (Cap::Debugregs, "debug registers"),
    (Cap::AdjustClock, "kvmclock state"),
    (Cap::ImmediateExit, "race-free stopping of a vCPU"),
];

/// How far a guest's TSC frequency may be from the host's before KVM needs scaling, and the kernel's default.
const TSC_TOLERANCE: &str = "/sys/module/kvm/parameters/tsc_tolerance_ppm";
const DEFAULT_TSC_TOLERANCE_PPM: u64 = 250;

/// How the kernel can report written pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirtyLogSupport {
    /// `KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2`: pages are protected again when cleared, not when read.
    pub manual_protect: bool,
    /// Logging can start with every page reported dirty and none protected.
    pub initially_set: bool,
    /// Entries of the largest dirty ring per vCPU; 0 when the kernel has no rings with
    /// acquire/release semantics.
    pub ring_max_entries: u32,
}

/// The opened KVM device.
pub struct Hypervisor {
    kvm: Kvm,
    dirty_log: DirtyLogSupport,
    xsave_bytes: usize,
}

impl Hypervisor {
    /// Opens `/dev/kvm` and checks what it offers.
    ///
    /// # Errors
    /// [`KvmError::Missing`], [`KvmError::Permission`], [`KvmError::ApiVersion`] or
    /// [`KvmError::Capability`]. Each error says what to do.
    pub fn open() -> Result<Self, KvmError> {
        Self::open_at(Path::new("/dev/kvm"))
    }

    /// [`Hypervisor::open`] for a device node at another path.
    ///
    /// # Errors
    /// As [`Hypervisor::open`].
    pub(crate) fn open_at(path: &Path) -> Result<Self, KvmError> {
        let c_path = std::ffi::CString::new(path.as_os_str().as_encoded_bytes()).map_err(|_| {
            KvmError::Missing {
                path: path.into(),
                source: std::io::ErrorKind::InvalidInput.into(),
            }
        })?;
        let kvm = Kvm::new_with_path(c_path).map_err(|errno| KvmError::opening(path, errno))?;
        let version = kvm.get_api_version();
        if version != KVM_API_VERSION as i32 {
            return Err(KvmError::ApiVersion { found: version });
        }
        require_all(|capability| kvm.check_extension(capability))?;
        let manual = kvm.check_extension_raw(KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2.into());
        let ring_bytes = kvm.check_extension_raw(KVM_CAP_DIRTY_LOG_RING_ACQ_REL.into());
        let dirty_log = DirtyLogSupport {
            manual_protect: manual & KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE as i32 != 0,
            initially_set: manual & KVM_DIRTY_LOG_INITIALLY_SET as i32 != 0,
            ring_max_entries: dirty::ring_entries(ring_bytes),
        };
        let xsave2 = kvm.check_extension_raw(KVM_CAP_XSAVE2.into());
        let xsave_bytes = usize::try_from(xsave2)
            .unwrap_or(0)
            .max(vcpu::XSAVE_LEGACY_BYTES);
        Ok(Self {
            kvm,
            dirty_log,
            xsave_bytes,
        })
    }

    /// How written pages can be reported.
    pub fn dirty_log(&self) -> DirtyLogSupport {
        self.dirty_log
    }

    /// The most vCPUs that a guest can have on this host.
    pub fn max_vcpus(&self) -> usize {
        self.kvm.get_max_vcpus()
    }

    /// The CPU features that this host and its KVM can offer to a guest.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub fn host_cpu(&self) -> Result<HostCpu, KvmError> {
        let supported = self
            .kvm
            .get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)
            .map_err(KvmError::ioctl("read the supported CPUID"))?;
        let entries = supported.as_slice().iter().map(vcpu::cpuid_record);
        let cpu = HostCpu::new(entries, self.kvm.check_extension(Cap::TscDeadlineTimer));
        Ok(cpu.with_arch_capabilities(self.arch_capabilities()))
    }

    /// The value that KVM gives to guests (KVM API 4.18, as a system ioctl); `None` if it has none.
    fn arch_capabilities(&self) -> Option<ArchCapabilities> {
        let entry = kvm_msr_entry {
            index: ArchCapabilities::MSR,
            ..Default::default()
        };
        let mut msrs = Msrs::from_entries(&[entry]).ok()?;
        let read = self.kvm.get_msrs(&mut msrs).ok()?;
        (read == 1).then(|| ArchCapabilities(msrs.as_slice()[0].data))
    }

    /// This host's TSC, as a temporary vCPU reports it. Placement uses it to predict [`Self::too_fast_tsc_khz`].
    pub(crate) fn tsc(&self) -> Result<HostTsc, KvmError> {
        let khz = self.create_vm()?.create_vcpu(0)?.0.tsc_khz();
        if self.kvm.check_extension(Cap::TscControl) {
            return Ok(HostTsc { khz, min_khz: 0 });
        }
        let tolerance = std::fs::read_to_string(TSC_TOLERANCE).unwrap_or_default();
        let ppm = tolerance
            .trim()
            .parse()
            .unwrap_or(DEFAULT_TSC_TOLERANCE_PPM);
        let min_khz = (u64::from(khz) * 1_000_000_u64.saturating_sub(ppm) / 1_000_000) as u32;
        Ok(HostTsc { khz, min_khz })
    }

    /// The frequency of this host's TSC in kHz, if KVM refuses to run a guest's TSC at the lower `guest_khz`.
    ///
    /// Without TSC scaling, KVM accepts a lower frequency only within a tolerance that is a parameter of its module. So
    /// this asks a temporary vCPU. If none can be created, building the guest reports why.
    pub(crate) fn too_fast_tsc_khz(&self, guest_khz: u32) -> Option<u32> {
        if guest_khz == 0 || self.kvm.check_extension(Cap::TscControl) {
            return None;
        }
        let vm = self.create_vm().ok()?;
        let (vcpu, _kicker) = vm.create_vcpu(0).ok()?;
        let here_khz = vcpu.tsc_khz();
        let is_refused = here_khz > guest_khz && vcpu.fd().set_tsc_khz(guest_khz).is_err();
        is_refused.then_some(here_khz)
    }

    /// The MSRs that make up a vCPU's state on this host: those of `KVM_GET_MSR_INDEX_LIST`, and the MTRRs.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn msr_indices(&self) -> Result<Vec<u32>, KvmError> {
        let list = self
            .kvm
            .get_msr_index_list()
            .map_err(KvmError::ioctl("read the list of MSRs to save"))?;
        Ok(with_mtrrs(list.as_slice()))
    }

    /// Creates a virtual machine without memory, vCPUs or interrupt controller.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn create_vm(&self) -> Result<Vm, KvmError> {
        let fd = loop {
            match self.kvm.create_vm() {
                // A signal arrived, or the process was stopped and continued. `mm_take_all_locks`
                // then fails, and the kernel does not restart the call by itself.
                Err(errno) if errno.errno() == libc::EINTR => {}
                made => break made.map_err(KvmError::ioctl("create a virtual machine"))?,
            }
        };
        // Keeps a guest from blocking a core's interrupts forever. KVM resumes the guest by itself, and exits only if
        // the vCPU's state is lost, which ends the VM like any unknown exit.
        let notify = KVM_CAP_X86_NOTIFY_VMEXIT;
        if self.kvm.check_extension_raw(notify.into()) > 0 {
            let cap = kvm_enable_cap {
                cap: notify,
                args: [KVM_X86_NOTIFY_VMEXIT_ENABLED.into(), 0, 0, 0],
                ..Default::default()
            };
            if let Err(error) = fd.enable_cap(&cap) {
                tracing::warn!(%error, "cannot enable notify VM exits");
            }
        }
        Ok(Vm::new(fd, self.dirty_log, self.xsave_bytes))
    }
}
pub(crate) mod tap_ioctl;

/// Adds the MTRRs (Intel SDM vol. 3, "Memory Type Range Registers"), which KVM emulates but does not list: eight
/// variable ranges, the fixed ranges, and the default type.
fn with_mtrrs(listed: &[u32]) -> Vec<u32> {
    let fixed = [0x250, 0x258, 0x259].into_iter().chain(0x268..0x270);
    let mtrrs = (0x200_u32..0x210).chain(fixed).chain([0x2ff]);
    let unlisted = mtrrs.filter(|index| !listed.contains(index));
    listed.iter().copied().chain(unlisted).collect()
}

/// An error for the first of the [`REQUIRED`] capabilities that is missing.
fn require_all(offers: impl Fn(Cap) -> bool) -> Result<(), KvmError> {
    match REQUIRED.iter().find(|(capability, _)| !offers(*capability)) {
        None => Ok(()),
        Some(&(capability, purpose)) => Err(KvmError::Capability {
            name: format!("{capability:?}"),
            purpose,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(path: &Path) -> KvmError {
        let opened = Hypervisor::open_at(path);
        opened.err().expect("it is no KVM device")
    }

    #[test]
    fn the_mtrrs_are_saved_once_whether_kvm_lists_them_or_not() {
        for listed in [&[0x10, 0x277][..], &[0x10, 0x277, 0x2ff]] {
            let saved = with_mtrrs(listed);
            assert_eq!(saved.len(), 2 + 16 + 11 + 1);
            for index in [0x10, 0x200, 0x20f, 0x250, 0x26f, 0x277, 0x2ff] {
                assert!(saved.contains(&index), "{index:#x}");
            }
        }
    }

    #[test]
    fn the_reported_lowest_tsc_frequency_is_the_lowest_that_kvm_accepts() {
        if !godwit_testkit::has_kvm_or_skip() {
            return;
        }
        let kvm = Hypervisor::open().unwrap();
        let HostTsc { khz, min_khz } = kvm.tsc().unwrap();
        if min_khz == 0 {
            return godwit_testkit::skipped!("needs a host without TSC scaling");
        }
        assert_eq!(kvm.too_fast_tsc_khz(min_khz), None);
        assert_eq!(kvm.too_fast_tsc_khz(min_khz - 1), Some(khz));
    }

    #[test]
    fn a_missing_device_says_what_to_load() {
        let error = refused(Path::new("/dev/no-such-kvm"));
        assert!(matches!(error, KvmError::Missing { .. }));
        assert!(
            error.to_string().contains("kvm-intel or kvm-amd"),
            "{error}"
        );
    }

    #[test]
    fn a_device_that_is_not_permitted_says_which_group_to_join() {
        let errno = kvm_ioctls::Error::new(libc::EACCES);
        let error = KvmError::opening(Path::new("/dev/kvm"), errno);
        assert!(matches!(error, KvmError::Permission { .. }));
        assert!(error.to_string().contains("group"), "{error}");
    }

    #[test]
    fn something_else_in_the_place_of_the_device_is_noticed() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        assert!(matches!(refused(file.path()), KvmError::ApiVersion { .. }));
    }

    #[test]
    fn each_missing_capability_is_named_with_its_purpose() {
        require_all(|_| true).expect("everything is there");
        for &(missing, purpose) in REQUIRED {
            let error = require_all(|c| c as u32 != missing as u32).expect_err("one is missing");
            let text = error.to_string();
            assert!(
                text.contains(&format!("{missing:?}")) && text.contains(purpose),
                "{text}"
            );
        }
    }
}
