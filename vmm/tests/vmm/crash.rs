//! A guest that cannot continue ends with a reason and its registers, and the process survives to
//! report them.

use godwit_vmm::guest::GuestEvent;
use godwit_vmm::vcpu::{Crash, CrashCause};

use crate::support::{Running, spec};

fn crash(cmdline: &str) -> Crash {
    let guest = Running::start(&spec(cmdline));
    match guest.event() {
        GuestEvent::Crashed(crash) => crash,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_triple_fault_is_reported_with_registers() {
    let crash = crash("for=20 end=triple-fault");
    assert_eq!(crash.cause, CrashCause::TripleFault);
    assert!(crash.registers.contains("rip=") && crash.registers.contains("cr3="));
}

#[test]
fn a_guest_that_runs_where_no_memory_is_is_reported() {
    let crash = crash("for=20 end=kvm-error");
    // KVM and the software processor report this differently.
    let is_told = match &crash.cause {
        CrashCause::InternalError { .. } => true,
        CrashCause::NotRunnable { code } => code.contains("no memory"),
        _ => false,
    };
    assert!(is_told, "{crash}");
    assert!(crash.registers.contains("rip="));
}

#[test]
fn an_access_where_nothing_is_harms_nobody() {
    let mut guest = Running::start(&spec("for=20 end=bad-mmio"));
    guest.line("end ");
    assert_eq!(guest.event(), GuestEvent::PowerOff);
}

#[test]
fn a_crashed_guest_can_be_reset() {
    let mut guest = Running::start(&spec("for=20 end=triple-fault"));
    assert!(matches!(guest.event(), GuestEvent::Crashed(_)));
    guest.guest.reset().unwrap();
    guest.line("end ");
    assert!(matches!(guest.event(), GuestEvent::Crashed(_)));
}
