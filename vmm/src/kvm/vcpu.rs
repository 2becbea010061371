//! One vCPU: entering the guest, and its state as bytes.

use std::fmt;
use std::slice::ChunksExactMut;

use godwit_proto::state::vcpu::{CpuidEntry, Msr, VcpuState, Xcr};
use kvm_bindings::{
    CpuId, Msrs, Xsave, kvm_cpuid_entry2, kvm_debugregs, kvm_lapic_state, kvm_mp_state,
    kvm_msr_entry, kvm_regs, kvm_sregs, kvm_vcpu_events, kvm_xcr, kvm_xcrs, kvm_xsave,
};
use kvm_ioctls::{VcpuExit, VcpuFd};
use zerocopy::IntoBytes;

use super::vm::{from_image, image};
use super::{DirtyRing, KvmError, TscAnchor, Vm, attempt, hyperv};
use crate::boot::BootRegisters;
use crate::cpu::has_hyperv;

/// Size of `struct kvm_xsave` before `KVM_CAP_XSAVE2` (KVM API 4.42).
pub(super) const XSAVE_LEGACY_BYTES: usize = 4096;
/// MSRs that are read or written in one ioctl (fewer than the kernel's `MAX_IO_MSRS`).
const MSRS_PER_CALL: usize = 255;
/// `IA32_TSC`: set first, because the TSC deadline is compared with it.
const MSR_TSC: u32 = 0x10;
/// `IA32_TSC_DEADLINE`: set last, because writing it arms the timer, which depends on all the others.
const MSR_TSC_DEADLINE: u32 = 0x6e0;
/// `IA32_ARCH_CAPABILITIES`, which CPUID.(7,0):EDX[29] enumerates (Intel SDM, volume 4).
const MSR_ARCH_CAPABILITIES: u32 = 0x10a;
/// `IA32_PERF_CAPABILITIES`, which CPUID.1:ECX[15] enumerates.
const MSR_PERF_CAPABILITIES: u32 = 0x345;

/// A vCPU. It belongs to the thread that runs it.
pub(crate) struct Vcpu {
    index: u32,
    fd: VcpuFd,
    ring: Option<DirtyRing>,
    xsave_bytes: usize,
    /// The argument of the last `KVM_SET_CPUID2`. `KVM_GET_CPUID2` returns bits that follow the guest's registers. Once
    /// the vCPU has run, the kernel refuses those, as any other change.
    cpuid: Vec<CpuidEntry>,
}

impl Vcpu {
    pub(super) fn new(index: u32, fd: VcpuFd, ring: Option<DirtyRing>, xsave_bytes: usize) -> Self {
        Self {
            index,
            fd,
            ring,
            xsave_bytes,
            cpuid: Vec::new(),
        }
    }

    /// The vCPU's number, which is also its APIC id.
    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// Takes the dirty ring, for the reader of the dirty log to harvest.
    pub(crate) fn take_dirty_ring(&mut self) -> Option<DirtyRing> {
        self.ring.take()
    }

    /// Runs the guest until an exit needs userspace.
    ///
    /// # Errors
    /// The kernel's errno; `EINTR` and `EAGAIN` are the result of a kick.
    pub(crate) fn run(&mut self) -> Result<VcpuExit<'_>, kvm_ioctls::Error> {
        self.fd.run()
    }

    /// The data of each access in a `KVM_EXIT_IO` that `run` just returned. A string instruction makes many accesses in one
    /// exit, and [`VcpuExit`] omits their size.
    pub(crate) fn port_accesses(&mut self) -> ChunksExactMut<'_, u8> {
        let run = self.fd.get_kvm_run();
        assert_eq!(run.exit_reason, kvm_bindings::KVM_EXIT_IO);
        // SAFETY: the kernel fills this union member for that exit reason, and it has only integers.
        let io = unsafe { run.__bindgen_anon_1.io };
        let size = usize::from(io.size);
        let start = std::ptr::from_mut(run)
            .cast::<u8>()
            .wrapping_add(io.data_offset as usize);
        // SAFETY: the kernel puts `count` items of `size` bytes at `data_offset` in the vCPU's mapping (KVM API 5), all of
        // which `fd` has mapped. The slice borrows `self`, so the mapping remains and the vCPU cannot run.
        let data = unsafe { std::slice::from_raw_parts_mut(start, size * io.count as usize) };
        data.chunks_exact_mut(size)
    }

    /// Details of a `KVM_EXIT_INTERNAL_ERROR` that `run` just returned: the suberror (KVM API 5).
    pub(crate) fn internal_error(&mut self) -> u32 {
        // SAFETY: the caller saw exit reason KVM_EXIT_INTERNAL_ERROR, for which the kernel fills
        // this union member; any bit pattern is a valid u32.
        unsafe { self.fd.get_kvm_run().__bindgen_anon_1.internal.suberror }
    }

    /// Handles a `KVM_EXIT_HYPERV` that `run` just returned.
    pub(crate) fn handle_hyperv_exit(&mut self) {
        hyperv::handle_exit(self.fd.get_kvm_run());
    }

    /// Sets the CPUID table, and enables the enlightenments in it. After the first run, only the same table is accepted.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn set_cpuid(&mut self, entries: Vec<CpuidEntry>) -> Result<(), KvmError> {
        if entries == self.cpuid {
            return Ok(());
        }
        let table: Vec<_> = entries.iter().map(cpuid_entry).collect();
        let cpuid = CpuId::from_entries(&table).map_err(|_| KvmError::StateSize {
            part: "CPUID table",
            found: entries.len(),
            expected: kvm_bindings::KVM_MAX_CPUID_ENTRIES,
        })?;
        attempt("set a vCPU's CPUID", self.fd.set_cpuid2(&cpuid))?;
        if has_hyperv(&entries) {
            self.enable_synic()?;
        }
        self.cpuid = entries;
        Ok(())
    }

    /// The special registers.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn sregs(&self) -> Result<kvm_sregs, KvmError> {
        attempt("read a vCPU's special registers", self.fd.get_sregs())
    }

    /// Sets general and special registers.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn set_registers(&self, regs: &kvm_regs, sregs: &kvm_sregs) -> Result<(), KvmError> {
        attempt("set a vCPU's special registers", self.fd.set_sregs(sregs))?;
        attempt("set a vCPU's registers", self.fd.set_regs(regs))
    }

    /// Sets the registers for a boot protocol; the others keep their values.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn boot(&self, registers: &BootRegisters) -> Result<(), KvmError> {
        let (mut regs, sregs) = registers.to_kvm(self.sregs()?);
        regs.rdx = registers.rdx(&self.cpuid);
        self.set_registers(&regs, &sregs)
    }

    /// The registers for the report about a crashed guest.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn registers(&self) -> Result<Registers, KvmError> {
        let regs = attempt("read a vCPU's registers", self.fd.get_regs())?;
        Ok(Registers {
            index: self.index,
            regs,
            sregs: self.sregs()?,
        })
    }

    /// Tells the guest's watchdogs that it was paused (`KVM_KVMCLOCK_CTRL`). KVM refuses this for a guest that does not
    /// use kvmclock and needs no notice, so a refusal is not an error.
    pub(crate) fn mark_paused(&self) {
        let _ = self.fd.kvmclock_ctrl();
    }

    /// The complete state of the vCPU, with the MSRs of `msr_indices`. The vCPU must not be running, and its last exit
    /// must have been completed by one more `run` with the kick raised.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn save(&self, msr_indices: &[u32]) -> Result<VcpuState, KvmError> {
        // This comes first: it applies pending INIT and SIPI to the state that is read after it.
        let mp_state = attempt("save run state", self.fd.get_mp_state())?;
        let regs = attempt("save registers", self.fd.get_regs())?;
        let sregs = attempt("save special registers", self.fd.get_sregs())?;
        let xcrs = attempt("save extended control registers", self.fd.get_xcrs())?;
        let debug = attempt("save debug registers", self.fd.get_debug_regs())?;
        let lapic = attempt("save the local APIC", self.fd.get_lapic())?;
        let msrs = match has_hyperv(&self.cpuid) {
            true => self.save_msrs(&hyperv::msr_indices(msr_indices, self.index))?,
            false => self.save_msrs(msr_indices)?,
        };
        let events = attempt("save pending events", self.fd.get_vcpu_events())?;
        Ok(VcpuState {
            index: self.index,
            mp_state: mp_state.mp_state,
            regs: image(&regs),
            sregs: image(&sregs),
            xcrs: xcrs
                .xcrs
                .iter()
                .take(xcrs.nr_xcrs as usize)
                .map(|x| Xcr {
                    index: x.xcr,
                    value: x.value,
                })
                .collect(),
            xsave: self.save_xsave()?,
            debug_regs: image(&debug),
            lapic: image(&lapic),
            msrs,
            events: image(&events),
            tsc_khz: self.tsc_khz(),
            cpuid: self.cpuid.clone(),
        })
    }

    /// As [`Vcpu::save`], with the TSC at the moment of `anchor`.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn save_as_of(
        &self,
        anchor: &TscAnchor,
        vm: &Vm,
        msr_indices: &[u32],
    ) -> Result<VcpuState, KvmError> {
        let mut state = self.save(msr_indices)?;
        if let Some(saved) = state.msrs.iter_mut().find(|msr| msr.index == MSR_TSC)
            && let Some(tsc) = self.save_tsc(state.tsc_khz, anchor, vm)?
        {
            saved.value = tsc;
        }
        Ok(state)
    }

    /// As [`Vcpu::restore`], for the state of [`Vcpu::save_as_of`]: the TSC advances by as much as kvmclock has since
    /// it was restored to the moment of `anchor`.
    ///
    /// # Errors
    /// [`KvmError`]; the vCPU is then unusable.
    pub(crate) fn restore_as_of(
        &mut self,
        anchor: &TscAnchor,
        vm: &Vm,
        state: &VcpuState,
    ) -> Result<(), KvmError> {
        self.restore_registers(state)?;
        let (tsc, others): (Vec<Msr>, Vec<Msr>) =
            state.msrs.iter().partition(|msr| msr.index == MSR_TSC);
        // Before the other MSRs: the TSC deadline among them is compared with the TSC.
        if let Some(tsc) = tsc.first() {
            self.restore_tsc(tsc.value, state.tsc_khz, anchor, vm)?;
        }
        self.restore_saved_msrs(&others)?;
        self.restore_events(state)
    }

    pub(super) fn fd(&self) -> &VcpuFd {
        &self.fd
    }

    /// The TSC, if it can be read.
    pub(super) fn read_tsc(&self) -> Result<Option<u64>, KvmError> {
        Ok(self.save_msrs(&[MSR_TSC])?.first().map(|msr| msr.value))
    }

    pub(super) fn write_tsc(&self, value: u64) -> Result<(), KvmError> {
        self.restore_msrs(&[Msr {
            index: MSR_TSC,
            value,
        }])
    }

    /// The frequency of the TSC in kHz; 0 when the kernel does not tell.
    pub(super) fn tsc_khz(&self) -> u32 {
        self.fd.get_tsc_khz().unwrap_or(0)
    }

    fn save_xsave(&self) -> Result<Vec<u8>, KvmError> {
        // For this size the result is the same as below, and Linux before 5.17 has only this ioctl.
        if self.xsave_bytes == XSAVE_LEGACY_BYTES {
            let xsave = self.fd.get_xsave();
            let xsave = xsave.map_err(KvmError::ioctl("save extended register state"))?;
            return Ok(xsave.region.as_bytes().to_vec());
        }
        let mut xsave = self.empty_xsave();
        // SAFETY: the buffer has the size that KVM_CHECK_EXTENSION(KVM_CAP_XSAVE2) reports, which
        // is what the kernel writes.
        unsafe { self.fd.get_xsave2(&mut xsave) }
            .map_err(KvmError::ioctl("save extended register state"))?;
        let fam = xsave.as_fam_struct_ref();
        let mut bytes = fam.xsave.region.as_bytes().to_vec();
        bytes.extend_from_slice(xsave.as_slice().as_bytes());
        bytes.truncate(self.xsave_bytes);
        Ok(bytes)
    }

    fn restore_xsave(&self, bytes: &[u8]) -> Result<(), KvmError> {
        let bytes = &resized(bytes, self.xsave_bytes)?;
        let mut xsave = self.empty_xsave();
        let (head, tail) = bytes.split_at(XSAVE_LEGACY_BYTES);
        xsave.as_mut_slice().as_mut_bytes().copy_from_slice(tail);
        // SAFETY: the region is plain data; the length field is not touched.
        unsafe { xsave.as_mut_fam_struct() }
            .xsave
            .region
            .as_mut_bytes()
            .copy_from_slice(head);
        // SAFETY: the buffer has the size that the kernel reads, as checked above.
        unsafe { self.fd.set_xsave2(&xsave) }
            .map_err(KvmError::ioctl("restore extended register state"))
    }

    fn empty_xsave(&self) -> Xsave {
        let words = (self.xsave_bytes - XSAVE_LEGACY_BYTES).div_ceil(size_of::<u32>());
        Xsave::new(words).expect("the kernel's xsave size is a few KiB")
    }

    /// Reads those of the MSRs `indices` that this vCPU has. MSRs that KVM refuses are not part of its state.
    pub(super) fn save_msrs(&self, indices: &[u32]) -> Result<Vec<Msr>, KvmError> {
        let mut saved = Vec::with_capacity(indices.len());
        let mut rest = indices;
        while !rest.is_empty() {
            let chunk = &rest[..rest.len().min(MSRS_PER_CALL)];
            let entries: Vec<_> = chunk
                .iter()
                .map(|&index| kvm_msr_entry {
                    index,
                    ..Default::default()
                })
                .collect();
            let mut msrs = Msrs::from_entries(&entries).expect("a chunk fits one call");
            let read = attempt("save MSRs", self.fd.get_msrs(&mut msrs))?;
            saved.extend(msrs.as_slice()[..read].iter().map(|m| Msr {
                index: m.index,
                value: m.data,
            }));
            // KVM stops at the first MSR that it refuses: skip it and continue after it.
            rest = &rest[(read + usize::from(read < chunk.len())).min(rest.len())..];
        }
        saved.sort_by_key(|m| (m.index == MSR_TSC_DEADLINE, m.index != MSR_TSC, m.index));
        Ok(saved)
    }

    fn restore_saved_msrs(&self, saved: &[Msr]) -> Result<(), KvmError> {
        match has_hyperv(&self.cpuid) {
            true => self.restore_msrs(&hyperv::restore_sequence(saved)),
            false => self.restore_msrs(saved),
        }
    }

    pub(super) fn restore_msrs(&self, msrs: &[Msr]) -> Result<(), KvmError> {
        let mut rest = msrs;
        while !rest.is_empty() {
            let chunk = &rest[..rest.len().min(MSRS_PER_CALL)];
            let entries: Vec<_> = chunk
                .iter()
                .map(|m| kvm_msr_entry {
                    index: m.index,
                    data: m.value,
                    ..Default::default()
                })
                .collect();
            let table = Msrs::from_entries(&entries).expect("a chunk fits one call");
            let written = attempt("restore MSRs", self.fd.set_msrs(&table))?;
            if written < chunk.len() {
                let refused = chunk[written];
                self.accept_refused_msr(refused)?;
                rest = &rest[written + 1..];
            } else {
                rest = &rest[written..];
            }
        }
        Ok(())
    }

    /// KVM lists some MSRs that cannot be written. A refusal is harmless if this vCPU already holds the saved value, or
    /// if the guest cannot read the MSR.
    fn accept_refused_msr(&self, refused: Msr) -> Result<(), KvmError> {
        if is_hidden(&self.cpuid, refused.index) {
            return Ok(());
        }
        let current = self.save_msrs(&[refused.index])?;
        if refused.value == 0 && current.is_empty()
            || current.iter().any(|m| m.value == refused.value)
        {
            return Ok(());
        }
        Err(KvmError::Msr {
            index: refused.index,
            value: refused.value,
        })
    }

    /// Restores the state that [`Vcpu::save`] returned. Call it before the first run, and after the interrupt
    /// controllers and the clock are restored.
    ///
    /// # Errors
    /// [`KvmError`]; the vCPU is then unusable.
    pub(crate) fn restore(&mut self, state: &VcpuState) -> Result<(), KvmError> {
        self.restore_registers(state)?;
        self.restore_saved_msrs(&state.msrs)?;
        self.restore_events(state)
    }

    /// Restores the state that has to be set before the MSRs.
    fn restore_registers(&mut self, state: &VcpuState) -> Result<(), KvmError> {
        self.set_cpuid(state.cpuid.clone())?;
        if state.tsc_khz != 0
            && let Ok(here) = self.fd.get_tsc_khz()
            && here != state.tsc_khz
        {
            self.fd
                .set_tsc_khz(state.tsc_khz)
                .map_err(KvmError::ioctl("scale the TSC to the saved frequency"))?;
        }
        let mp_state = kvm_mp_state {
            mp_state: state.mp_state,
        };
        attempt("restore run state", self.fd.set_mp_state(mp_state))?;
        let regs: kvm_regs = from_image("registers", &state.regs)?;
        let sregs: kvm_sregs = from_image("special registers", &state.sregs)?;
        attempt("restore registers", self.fd.set_regs(&regs))?;
        attempt("restore special registers", self.fd.set_sregs(&sregs))?;
        self.fd
            .set_xcrs(&xcrs(&state.xcrs)?)
            .map_err(KvmError::ioctl("restore extended control registers"))?;
        self.restore_xsave(&state.xsave)?;
        let debug: kvm_debugregs = from_image("debug registers", &state.debug_regs)?;
        attempt("restore debug registers", self.fd.set_debug_regs(&debug))?;
        let lapic: kvm_lapic_state = from_image("local APIC", &state.lapic)?;
        attempt("restore the local APIC", self.fd.set_lapic(&lapic))
    }

    fn restore_events(&self, state: &VcpuState) -> Result<(), KvmError> {
        let events: kvm_vcpu_events = from_image("pending events", &state.events)?;
        attempt("restore pending events", self.fd.set_vcpu_events(&events))
    }
}

/// Resizes an image of the extended registers to this host's length. An image of another host, or of the software
/// processor, has more or less room for parts that the guest does not use.
fn resized(bytes: &[u8], expected: usize) -> Result<Vec<u8>, KvmError> {
    let beyond = bytes.get(expected..).unwrap_or_default();
    if bytes.len() < XSAVE_LEGACY_BYTES || beyond.iter().any(|&byte| byte != 0) {
        return Err(KvmError::StateSize {
            part: "extended register state",
            found: bytes.len(),
            expected,
        });
    }
    let mut bytes = bytes.to_vec();
    bytes.resize(expected, 0);
    Ok(bytes)
}

fn xcrs(saved: &[Xcr]) -> Result<kvm_xcrs, KvmError> {
    let mut xcrs = kvm_xcrs {
        nr_xcrs: saved.len() as u32,
        ..Default::default()
    };
    if saved.len() > xcrs.xcrs.len() {
        return Err(KvmError::StateSize {
            part: "extended control registers",
            found: saved.len(),
            expected: xcrs.xcrs.len(),
        });
    }
    for (slot, saved) in xcrs.xcrs.iter_mut().zip(saved) {
        *slot = kvm_xcr {
            xcr: saved.index,
            value: saved.value,
            ..Default::default()
        };
    }
    Ok(xcrs)
}

pub(crate) fn cpuid_record(entry: &kvm_cpuid_entry2) -> CpuidEntry {
    CpuidEntry {
        function: entry.function,
        index: entry.index,
        flags: entry.flags,
        eax: entry.eax,
        ebx: entry.ebx,
        ecx: entry.ecx,
        edx: entry.edx,
    }
}

pub(crate) fn cpuid_entry(record: &CpuidEntry) -> kvm_cpuid_entry2 {
    kvm_cpuid_entry2 {
        function: record.function,
        index: record.index,
        flags: record.flags,
        eax: record.eax,
        ebx: record.ebx,
        ecx: record.ecx,
        edx: record.edx,
        ..Default::default()
    }
}

const _: () = {
    assert!(size_of::<kvm_regs>() == 144);
    assert!(size_of::<kvm_sregs>() == 312);
    assert!(size_of::<kvm_debugregs>() == 128);
    assert!(size_of::<kvm_lapic_state>() == 1024);
    assert!(size_of::<kvm_vcpu_events>() == 64);
    assert!(size_of::<kvm_xsave>() == XSAVE_LEGACY_BYTES);
};

/// A vCPU's registers, formatted for people.
pub(crate) struct Registers {
    index: u32,
    regs: kvm_regs,
    sregs: kvm_sregs,
}

impl Registers {
    /// The registers of vCPU `index`.
    pub(crate) fn new(index: u32, regs: kvm_regs, sregs: kvm_sregs) -> Self {
        Self { index, regs, sregs }
    }
}

impl fmt::Display for Registers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (r, s) = (&self.regs, &self.sregs);
        writeln!(
            f,
            "vcpu {} rip={:016x} rflags={:08x} cs={:04x} cpl={}",
            self.index, r.rip, r.rflags, s.cs.selector, s.ss.dpl
        )?;
        writeln!(
            f,
            "  rax={:016x} rbx={:016x} rcx={:016x} rdx={:016x}",
            r.rax, r.rbx, r.rcx, r.rdx
        )?;
        writeln!(
            f,
            "  rsi={:016x} rdi={:016x} rbp={:016x} rsp={:016x}",
            r.rsi, r.rdi, r.rbp, r.rsp
        )?;
        writeln!(
            f,
            "  r8 ={:016x} r9 ={:016x} r10={:016x} r11={:016x}",
            r.r8, r.r9, r.r10, r.r11
        )?;
        writeln!(
            f,
            "  r12={:016x} r13={:016x} r14={:016x} r15={:016x}",
            r.r12, r.r13, r.r14, r.r15
        )?;
        write!(
            f,
            "  cr0={:08x} cr2={:016x} cr3={:016x} cr4={:08x} efer={:x} gdt={:x}+{:x} idt={:x}+{:x}",
            s.cr0, s.cr2, s.cr3, s.cr4, s.efer, s.gdt.base, s.gdt.limit, s.idt.base, s.idt.limit
        )
    }
}

/// Whether the MSR exists only with a feature that `cpuid` does not have. Linux up to 6.12 reports a value for it
/// nevertheless, and later versions refuse to set that value.
fn is_hidden(cpuid: &[CpuidEntry], msr: u32) -> bool {
    let shows = |function, index, register: fn(&CpuidEntry) -> u32, bit: u32| {
        let mut entries = cpuid.iter();
        let entry = entries.find(|entry| entry.function == function && entry.index == index);
        entry.is_some_and(|entry| register(entry) >> bit & 1 == 1)
    };
    match msr {
        MSR_ARCH_CAPABILITIES => !shows(7, 0, |entry| entry.edx, 29),
        MSR_PERF_CAPABILITIES => !shows(1, 0, |entry| entry.ecx, 15),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_that_a_guest_is_not_shown_are_not_missed_where_a_kernel_refuses_them() {
        let entry = |function, ecx, edx| CpuidEntry {
            function,
            index: 0,
            flags: 0,
            eax: 0,
            ebx: 0,
            ecx,
            edx,
        };
        let plain = [entry(1, !(1 << 15), 0), entry(7, 0, !(1 << 29))];
        let full = [entry(1, 1 << 15, 0), entry(7, 0, 1 << 29)];
        for msr in [MSR_ARCH_CAPABILITIES, MSR_PERF_CAPABILITIES] {
            assert!(is_hidden(&plain, msr) && is_hidden(&[], msr), "{msr:#x}");
            assert!(!is_hidden(&full, msr), "{msr:#x}");
        }
        assert!(!is_hidden(&plain, MSR_TSC));
    }

    #[test]
    fn extended_registers_of_another_host_fit_as_far_as_they_are_used() {
        let image = |len: usize, last: u8| {
            let mut bytes = vec![0; len];
            bytes[len - 1] = last;
            bytes
        };
        assert_eq!(resized(&image(4096, 7), 4096).unwrap(), image(4096, 7));
        assert_eq!(resized(&image(4096, 0), 11008).unwrap(), vec![0; 11008]);
        assert_eq!(resized(&image(11008, 0), 4096).unwrap(), vec![0; 4096]);
        for (len, last) in [(11008, 7), (4095, 0), (1, 0)] {
            let refused = resized(&image(len, last), 4096);
            assert!(matches!(refused, Err(KvmError::StateSize { .. })), "{len}");
        }
    }
}
