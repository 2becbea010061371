//! Tests with the tables of real processors. `processors.txt` names their sources.

use godwit_proto::cluster::{ArchCapabilities, CpuLevel, HostTsc, NodeProcessor};

use super::*;

const INTEL: &[&str] = &[
    "skylake",
    "cascade-lake",
    "ice-lake",
    "sapphire-rapids",
    "granite-rapids",
    "comet-lake",
    "tiger-lake",
    "twin-lake",
];
const AMD: &[&str] = &["milan", "genoa"];

fn real(name: &str) -> HostCpu {
    let (_, section) = include_str!("processors.txt")
        .split_once(&format!("[{name}]"))
        .unwrap();
    let (mut table, mut capabilities) = (Table::default(), None);
    // KVM adds its own features to the tables that were recorded without it.
    table.set(leaf::KVM_FEATURES, [0x0100_7efb, 0, 0, 0]);
    for line in section.lines().skip(1).take_while(|line| !line.is_empty()) {
        let numbers = line
            .split(' ')
            .map(|word| u64::from_str_radix(word, 16).unwrap());
        match numbers.collect::<Vec<_>>()[..] {
            [0x10a, value] => capabilities = Some(ArchCapabilities(value)),
            [leaf, subleaf, a, b, c, d] => table.set_subleaf(
                leaf as u32,
                subleaf as u32,
                [a, b, c, d].map(|value| value as u32),
            ),
            _ => panic!("{line}"),
        }
    }
    // KVM emulates the x2APIC, and Intel hides SYSCALL from the 32-bit programs that record some tables.
    let host = Sample { table }.with(&["x2apic", "syscall"]).host();
    host.with_arch_capabilities(capabilities)
}

/// What a VM with `profile` that booted on `host` offers when it migrates.
fn booted(profile: &CpuProfile, host: &str) -> HostCpu {
    let host = real(host);
    let guest = profile.apply(&host, 1, Options::default()).unwrap();
    let capabilities = guest.arch_capabilities().or(host.arch_capabilities());
    HostCpu::new(guest.for_vcpu(0), false).with_arch_capabilities(capabilities)
}

fn missing(profile: &CpuProfile, source: &str, target: &str) -> Vec<String> {
    booted(profile, source).missing_in(&real(target)).unwrap()
}

/// The profile of a VM in a cluster of these hosts, by way of their reports and of the profile's text.
fn cluster(members: &[&str]) -> CpuProfile {
    let hosts = || members.iter().map(|name| real(name));
    let features = hosts().map(|host| node_cpu(&host, NodeProcessor::Kvm).unwrap().features);
    let features = features.reduce(|a, b| a.common(&b).unwrap()).unwrap();
    let capabilities = hosts().map(|host| cpu_details(&host, HostTsc::default()).arch_capabilities);
    let capabilities = capabilities.reduce(|a, b| Some(a?.common(b?))).unwrap();
    let baseline = Baseline::from_features(&features)
        .unwrap()
        .with_arch_capabilities(capabilities);
    CpuProfile::Baseline(baseline).to_string().parse().unwrap()
}

#[test]
fn a_cluster_vm_migrates_between_any_processors_of_one_vendor() {
    for vendor in [INTEL, AMD] {
        for (a, b) in vendor
            .iter()
            .flat_map(|a| vendor.iter().map(move |b| (*a, *b)))
        {
            assert_eq!(cluster(&[a, b]), cluster(&[b, a]));
            for profile in [cluster(&[a, b]), cluster(vendor)] {
                assert_eq!(missing(&profile, a, b), [""; 0], "{a} to {b}");
            }
        }
    }
    assert_eq!(
        missing(&cluster(AMD), "milan", "skylake"),
        ["vendor AuthenticAMD"]
    );
}

#[test]
fn desktops_with_39_address_bits_have_a_level_like_servers() {
    let v3 = CpuProfile::Level(Level::V3);
    for (name, level, bits) in [
        ("comet-lake", CpuLevel::V3, 39),
        ("twin-lake", CpuLevel::V3, 39),
        ("tiger-lake", CpuLevel::V4, 39),
        ("skylake", CpuLevel::V4, 40),
        ("granite-rapids", CpuLevel::V4, 40),
        ("milan", CpuLevel::V3, 40),
        ("genoa", CpuLevel::V4, 40),
    ] {
        let cpu = node_cpu(&real(name), NodeProcessor::Kvm).unwrap();
        assert_eq!(cpu.level, Some(level), "{name}");
        assert_eq!(booted(&v3, name).physical_bits(), bits, "{name}");
    }
    assert_eq!(missing(&v3, "comet-lake", "skylake"), [""; 0]);
    assert_eq!(
        missing(&v3, "skylake", "comet-lake"),
        ["40 physical address bits"]
    );
    let guest = apply(&cluster(INTEL), &real("skylake"), 1).unwrap();
    assert_eq!(guest.check_addressable(512 << 30), Ok(()));
    assert_eq!(
        guest.check_addressable(513 << 30),
        Err(CpuError::Unaddressable { bits: 39 })
    );
}

#[test]
fn a_baseline_has_the_guarantees_of_all_members_and_the_weaknesses_of_any() {
    let seen = |members: &[&str]| {
        booted(&cluster(members), members[0])
            .arch_capabilities()
            .map(|value| value.0)
    };
    assert_eq!(seen(&["ice-lake"]), Some(0x0c02_a063));
    // Sapphire Rapids adds RRSBA. It lacks FB_CLEAR only because it does not need it.
    assert_eq!(seen(&["ice-lake", "sapphire-rapids"]), Some(0x0c0a_a063));
    // Skylake has RSBA, and neither RDCL_NO nor IBRS_ALL.
    assert_eq!(seen(&["ice-lake", "skylake"]).unwrap() & 0b111, 0b100);
    assert_eq!(seen(&["ice-lake", "haswell"]), None);
    assert_eq!(seen(AMD), None);
    assert_eq!(
        booted(&CpuProfile::Level(Level::V3), "ice-lake").arch_capabilities(),
        None
    );
    for profile in [CpuProfile::Host, cluster(&["ice-lake"])] {
        assert_eq!(
            missing(&profile, "ice-lake", "sapphire-rapids"),
            ["immunity to rrsba"]
        );
        assert!(missing(&profile, "ice-lake", "skylake").contains(&"rdcl_no".into()));
    }
}

#[test]
fn features_that_only_the_host_profile_shows_are_compared() {
    for (source, target, feature) in [
        ("skylake", "cascade-lake", "hle"),
        ("skylake", "cascade-lake", "rtm"),
        ("skylake", "ice-lake", "mpx"),
        ("twin-lake", "sapphire-rapids", "waitpkg"),
        ("ice-lake", "tiger-lake", "tsx_ctrl"),
        ("tiger-lake", "comet-lake", "the VM's performance counters"),
    ] {
        let is_missing = |profile| missing(&profile, source, target).contains(&feature.into());
        assert!(is_missing(CpuProfile::Host), "{feature}");
        assert_eq!(missing(&CpuProfile::Host, source, source), [""; 0]);
        // In a cluster, `--cpu host` is the baseline of one node, so placement need not compare these.
        assert!(!is_missing(cluster(&[source])), "{feature}");
    }
}

#[test]
fn the_broken_tsx_of_haswell_is_hidden() {
    let tsx = |cpu: HostCpu| cpu.table().value(7, 0, Register::Ebx) & 0x810;
    assert_eq!(tsx(real("haswell")), 0x810);
    assert_eq!(tsx(booted(&CpuProfile::Host, "haswell")), 0);
}

#[test]
fn no_part_of_amx_is_shown() {
    let mut sample = Sample {
        table: real("sapphire-rapids").table().clone(),
    };
    // Before Linux 6.4: the tile configuration without the tile data.
    *sample.register(0xd, 0, Register::Eax) &= !(1 << 18);
    sample.table.set_subleaf(0x1d, 0, [1, 0, 0, 0]);
    sample.table.set_subleaf(0x1e, 0, [0, 0x4010, 0, 0]);
    let table = show(&CpuProfile::Host, &sample.host(), 1);
    assert_eq!(table.value(7, 0, Register::Edx), 0xac81_4410);
    assert_eq!(table.value(0xd, 0, Register::Eax), 0x2e7);
    for (leaf, subleaf) in [(0xd, 17), (0x1d, 0), (0x1e, 0)] {
        assert!(table.get(leaf, subleaf).is_none(), "{leaf:#x}");
    }
    // A guest that an older version started still migrates between such hosts.
    let host = sample.host();
    assert_eq!(host.missing_in(&host).unwrap(), [""; 0]);
}

#[test]
fn a_host_with_vulnerable_tsx_does_not_promise_immunity_to_mds() {
    const MDS_NO: u64 = 1 << 5;
    const TAA_NO: u64 = 1 << 8;
    // Of these two tables, only Skylake's has TSX.
    for (name, value, promises) in [
        ("skylake", MDS_NO, false),
        ("skylake", MDS_NO | TAA_NO, true),
        ("cascade-lake", MDS_NO, true),
    ] {
        let host = real(name).with_arch_capabilities(Some(ArchCapabilities(value)));
        assert_eq!(
            host.arch_capabilities().unwrap().0 & MDS_NO != 0,
            promises,
            "{name}"
        );
    }
}
