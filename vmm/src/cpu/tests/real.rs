//! Leaf 7 of the two servers is as guests of real processors see it under Linux 6.1: Firecracker's
//! tests/data/cpu_template_helper, commits d701b1be (Skylake) and 4926f3b1 (Sapphire Rapids).

use super::*;

fn with_leaf_7(registers: [u32; 4]) -> Sample {
    let mut sample = skylake();
    sample.table.set_subleaf(7, 0, registers);
    sample
}

fn skylake_server() -> Sample {
    with_leaf_7([0, 0xd19f_6ffb, 0x0000_000c, 0xac00_0400])
}

fn sapphire_rapids() -> Sample {
    with_leaf_7([2, 0xf1bf_27eb, 0x1b41_5f4e, 0xafc1_4410])
}

/// The table that a guest with `profile` offers when it migrates from `sample`.
fn seen(profile: &CpuProfile, sample: &Sample) -> HostCpu {
    HostCpu::new(show(profile, &sample.host(), 1).entries(), false)
}

#[test]
fn features_that_only_the_host_profile_shows_are_compared() {
    let (old, new) = (skylake_server(), sapphire_rapids());
    let guest = seen(&CpuProfile::Host, &old);
    assert_eq!(guest.missing_in(&old.host()).unwrap(), [""; 0]);
    assert_eq!(
        guest.missing_in(&new.host()).unwrap(),
        ["hle", "rtm", "mpx"]
    );
    let guest = seen(&CpuProfile::Level(Level::V4), &old);
    assert_eq!(guest.missing_in(&new.host()).unwrap(), [""; 0]);

    let mut waiting = sapphire_rapids();
    *waiting.register(7, 0, Register::Ecx) |= 1 << 5;
    let guest = seen(&CpuProfile::Host, &waiting);
    assert_eq!(guest.missing_in(&new.host()).unwrap(), ["waitpkg"]);
}

#[test]
fn no_part_of_amx_is_shown() {
    // Before Linux 6.4: the tile configuration without the tile data.
    let mut sample = sapphire_rapids().xstate(&[(17, 64, 2752, 2)]);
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
