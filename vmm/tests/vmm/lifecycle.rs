//! A guest from power-on to power-off, on KVM if this host has it.

use std::time::Duration;

use godwit_testkit::{Load, claim, stays_true};
use godwit_vmm::guest::{Guest, GuestEvent};
use godwit_vmm::processor::{Hypervisor, ProcessorChoice};

use crate::support::{Running, field, on, spec};

fn assert_silent(guest: &mut Running, ms: u64) {
    let period = Duration::from_millis(ms);
    stays_true(period, "the guest is silent", || guest.drain().is_empty());
}

#[test]
fn the_built_in_guest_beats() {
    let mut guest = Running::start(&spec(""));
    guest.line("godwit-payload ");
    let first = guest.line("heartbeat ");
    let second = guest.line("heartbeat ");
    assert_eq!(field(&second, "seq"), field(&first, "seq") + 1);
    assert!(field(&second, "time_ns") > field(&first, "time_ns"));
}

#[test]
fn the_idle_guest_wakes_only_for_its_heartbeats_unless_it_has_a_tick() {
    // The ticks of ten heartbeats, and their gaps in rising order.
    let measure = |cmdline| {
        let mut guest = Running::start(&spec(cmdline));
        let lines: Vec<_> = (0..11).map(|_| guest.line("heartbeat ")).collect();
        let gaps = lines[2..].iter().map(|line| field(line, "gap_max_ns"));
        let mut gaps: Vec<_> = gaps.collect();
        gaps.sort_unstable();
        (field(&lines[10], "ticks"), gaps)
    };
    let (ticks, gaps) = measure("heartbeat=50");
    assert!(ticks <= 60, "{ticks} ticks");
    // A busy host is least likely to inflate the smallest.
    assert!(gaps[0] < 25_000_000, "sleep counts as a gap: {gaps:?} ns");
    // Not the smallest: a heartbeat that is nearly a period late is followed by the next without any sleep.
    let (_, gaps) = measure("heartbeat=50 tick=20000");
    assert!(gaps[gaps.len() / 2] > 2_000_000, "{gaps:?} ns");
}

#[test]
fn a_paused_guest_is_silent_and_goes_on_where_it_was() {
    let mut guest = Running::start(&spec("heartbeat=20"));
    let before = guest.line("heartbeat ");
    guest.guest.pause().unwrap();
    guest.drain();
    assert_silent(&mut guest, 300);
    guest.guest.resume().unwrap();
    let after = guest.line("heartbeat ");
    assert!(field(&after, "seq") > field(&before, "seq"));
}

#[test]
fn a_guest_behind_its_fence_does_nothing_until_it_is_set_anew() {
    claim(Load::VM);
    let mut guest = Running::start(&spec("heartbeat=20"));
    let before = guest.line("heartbeat ");
    guest.guest.fence().set(Some(Duration::ZERO));
    assert_eq!(
        guest.guest.stats().state,
        godwit_proto::process::GuestState::Paused
    );
    // Output that the guest started before the fence was closed.
    std::thread::sleep(Duration::from_millis(200));
    guest.drain();
    assert_silent(&mut guest, 300);
    // The guest can be paused behind the fence, and resuming it has no effect.
    guest.guest.pause().unwrap();
    guest.guest.resume().unwrap();
    assert_silent(&mut guest, 200);
    guest.guest.fence().set(None);
    let after = guest.line("heartbeat ");
    assert!(field(&after, "seq") > field(&before, "seq"));
}

#[test]
fn waiting_ends_at_the_deadline_and_when_interrupted() {
    let guest = Running::start(&spec(""));
    assert_eq!(guest.wait_ms(50), None);
    guest.guest.interrupt();
    assert_eq!(guest.guest.wait(None), None);
}

#[test]
fn a_guest_that_powers_off_says_so() {
    let guest = Running::start(&spec("for=100 end=poweroff"));
    assert_eq!(guest.event(), GuestEvent::PowerOff);
}

#[test]
fn a_guest_that_resets_starts_over() {
    let mut guest = Running::start(&spec("heartbeat=10 for=100 end=reset"));
    for _ in 0..3 {
        guest.line("godwit-payload ");
        let beat = guest.line("heartbeat ");
        assert!(field(&beat, "seq") <= 1, "{beat}");
        assert_eq!(guest.event(), GuestEvent::Reset);
        guest.guest.reset().unwrap();
    }
}

#[test]
fn the_largest_guest_has_all_its_vcpus() {
    claim(Load::TWO_CORES);
    let mut config = spec("");
    config.vcpus = Hypervisor::open(ProcessorChoice::Auto).unwrap().max_vcpus();
    let mut guest = Running::start(&config);
    let online = guest.line("smp online=");
    assert_eq!(field(&online, "online"), u64::from(config.vcpus));
    guest.guest.pause().unwrap();
}

#[test]
fn the_smallest_and_the_largest_memory_work() {
    for bytes in [16 << 20, 1 << 40] {
        let mut config = spec("for=20 end=poweroff");
        config.memory.size_bytes = bytes;
        let mut guest = Running::start(&config);
        let ready = guest.line("godwit-payload ");
        assert!(field(&ready, "memory_bytes") > bytes * 9 / 10, "{ready}");
        assert_eq!(guest.event(), GuestEvent::PowerOff);
    }
}

#[test]
fn a_host_without_hyperv_rejects_a_vm_that_needs_it() {
    let mut spec = spec("");
    spec.hardware.pc.hyperv = true;
    for build in [Guest::build, Guest::build_waiting] {
        let attachments = on(ProcessorChoice::Software);
        let error = build(&spec, attachments).err().unwrap().to_string();
        assert!(error.contains("does not support Hyper-V"), "{error}");
    }
}
