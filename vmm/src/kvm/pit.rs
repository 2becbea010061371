//! The one setting of KVM's timer that `kvm-ioctls` lacks.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use kvm_bindings::{KVMIO, kvm_reinject_control};
use kvm_ioctls::VmFd;
use vmm_sys_util::ioctl::ioctl_with_ref;
use vmm_sys_util::{errno, ioctl_io_nr};

use super::KvmError;

ioctl_io_nr!(KVM_REINJECT_CONTROL, KVMIO, 0x71);

/// Makes the timer drop the ticks that a guest has missed, as hardware does. While KVM repeats them, it turns AMD's interrupt
/// virtualization (AVIC) off for the whole VM.
///
/// The kernel waits for two SRCU grace periods, about 15 ms. Any other access to the timer waits that long too.
pub(super) fn drop_missed_ticks(vm: &VmFd) -> Result<(), KvmError> {
    let control = kvm_reinject_control::default();
    // SAFETY: the kernel reads one `kvm_reinject_control`.
    match unsafe { ioctl_with_ref(vm, KVM_REINJECT_CONTROL(), &control) } {
        0 => Ok(()),
        _ => Err(KvmError::ioctl("configure the timer")(errno::Error::last())),
    }
}

/// [`drop_missed_ticks`] on a thread. Dropping this waits for it, so that the VM is released with its owner.
pub(super) struct InBackground(Option<JoinHandle<()>>);

impl InBackground {
    pub(super) fn start(vm: Arc<VmFd>) -> std::io::Result<Self> {
        let thread = thread::Builder::new().name("timer-setup".into());
        let thread = thread.spawn(move || {
            if let Err(error) = drop_missed_ticks(&vm) {
                tracing::warn!(%error, "the VM's timer will repeat missed ticks");
            }
        })?;
        Ok(Self(Some(thread)))
    }
}

impl Drop for InBackground {
    fn drop(&mut self) {
        // A panic has been logged.
        let _ = self.0.take().map(JoinHandle::join);
    }
}
