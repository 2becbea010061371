//! The one setting of KVM's timer that `kvm-ioctls` lacks.

use kvm_bindings::{KVMIO, kvm_reinject_control};
use kvm_ioctls::VmFd;
use vmm_sys_util::ioctl::ioctl_with_ref;
use vmm_sys_util::{errno, ioctl_io_nr};

use super::KvmError;

ioctl_io_nr!(KVM_REINJECT_CONTROL, KVMIO, 0x71);

/// Makes the timer drop the ticks that a guest has missed, as hardware does. While KVM repeats them, it turns AMD's interrupt
/// virtualization (AVIC) off for the whole VM.
pub(super) fn drop_missed_ticks(vm: &VmFd) -> Result<(), KvmError> {
    let control = kvm_reinject_control::default();
    // SAFETY: the kernel reads one `kvm_reinject_control`.
    match unsafe { ioctl_with_ref(vm, KVM_REINJECT_CONTROL(), &control) } {
        0 => Ok(()),
        _ => Err(KvmError::ioctl("configure the timer")(errno::Error::last())),
    }
}
