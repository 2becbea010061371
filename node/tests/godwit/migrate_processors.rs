//! Guests that move between KVM and the software processor.

use std::path::Path;

use godwit_proto::codes::ErrorCode;
use godwit_testkit::has_kvm_or_skip;
use godwit_vmm::cpu::{Baseline, CpuProfile, HostCpu};
use godwit_vmm::processor::{Hypervisor, ProcessorChoice};

use crate::moving::{assert_healthy, migrate, move_on, receive, start};
use crate::support::{Running, godwit, say_skipped, temp_dir};

/// A guest that finds wrong pages and registers, and leaves a slow machine time for the rest.
const CHECK: &str = "heartbeat=20 every=50 check=4M,rate:1000,verify:4000 regs";

/// KVM, where this machine has it.
fn kvm() -> Option<Hypervisor> {
    has_kvm_or_skip().then(|| Hypervisor::open(ProcessorChoice::Kvm).unwrap())
}

fn run_on_kvm(dir: &Path, profile: &str, cpus: &str) -> Running {
    let options = format!("--processor kvm --memory 32M --cpus {cpus} --cpu-profile {profile}");
    start(dir, "0.sock", &options, CHECK)
}

#[test]
fn a_guest_moves_between_kvm_and_software_when_its_profile_allows() {
    let Some(kvm) = kvm() else {
        return;
    };
    let hosts = [kvm.host_cpu().unwrap(), HostCpu::in_software()];
    let both = Baseline::of(&[&hosts[0], &hosts[1]]).unwrap();
    let profile = CpuProfile::Baseline(both).to_string();
    for cpus in ["1", "2"] {
        let dir = &*temp_dir();
        let mut guest = run_on_kvm(dir, &profile, cpus);
        assert_healthy(&mut guest);
        for (turn, processor) in ["software", "kvm", "software"].into_iter().enumerate() {
            (guest, _) = move_on(dir, turn, &format!("--processor {processor}"), "");
            assert_healthy(&mut guest);
        }
    }
}

#[test]
fn a_host_without_kvm_says_so_before_it_offers_a_token() {
    if Path::new("/dev/kvm").exists() {
        say_skipped("needs a host without KVM");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    for more in ["", "--bench"] {
        let receive = format!("receive --listen 127.0.0.1:0 --processor kvm {more}");
        let ended = godwit(dir.path(), &receive);
        ended.assert_failure(ErrorCode::KvmUnavailable);
        assert!(!ended.stderr.contains("token"), "{}", ended.stderr);
    }
}

#[test]
fn a_guest_that_has_seen_more_than_the_software_processor_stays_on_kvm() {
    let Some(kvm) = kvm() else {
        return;
    };
    // What KVM offers differs from host to host: some offer not even XSAVE.
    let offered = Baseline::of(&[&kvm.host_cpu().unwrap()]).unwrap();
    let beyond = offered.missing_features(&HostCpu::in_software()).unwrap();
    if beyond.is_empty() {
        return say_skipped("this KVM offers no more than the emulator");
    }
    let dir = &*temp_dir();
    let mut guest = run_on_kvm(dir, "host", "1");
    let (_target, address, token) = receive(dir, "token", "--processor software");
    let refused = migrate(dir, "0.sock", &address, &token, "");
    refused.assert_failure(ErrorCode::CpuIncompatible);
    let mut words = refused.stderr.split([' ', ',']);
    let is_named = words.any(|word| beyond.iter().any(|feature| feature == word));
    assert!(is_named, "{beyond:?}: {}", refused.stderr);
    assert_healthy(&mut guest);
}
