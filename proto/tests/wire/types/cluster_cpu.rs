//! Tests of `cluster::cpu`.

use godwit_proto::cluster::{CpuFeatures, XsaveComponent};

fn features(names: &[&str], components: &[(u8, u32, &[&str])]) -> CpuFeatures {
    let component = |(number, size, needed_by): &(u8, u32, &[&str])| XsaveComponent {
        number: *number,
        size: *size,
        offset: 576,
        flags: 0,
        needed_by: needed_by.iter().map(ToString::to_string).collect(),
    };
    CpuFeatures {
        vendor: "AuthenticAMD".into(),
        signature: 0x0080_0f12,
        physical_bits: 48,
        features: names.iter().map(ToString::to_string).collect(),
        components: components.iter().map(component).collect(),
    }
}

#[test]
fn what_both_have_can_be_shown_by_both_whoever_asks() {
    let a = features(&["avx", "avx2", "sse"], &[(2, 256, &["avx", "avx2"])]);
    let b = features(&["avx", "popcnt", "sse"], &[(2, 256, &["avx", "avx2"])]);
    let common = a.common(&b).unwrap();
    assert_eq!(common.features, ["avx", "sse"]);
    assert_eq!(b.common(&a).unwrap(), common);
    assert!(common.missing_in(&a).is_empty() && common.missing_in(&b).is_empty());
    assert_eq!(a.missing_in(&b), ["avx2"]);
    assert_eq!(a.common(&a).unwrap(), a);
}

#[test]
fn features_whose_state_lies_elsewhere_are_not_common() {
    let a = features(&["avx", "sse"], &[(2, 256, &["avx"])]);
    let b = features(&["avx", "sse"], &[(2, 320, &["avx"])]);
    let common = a.common(&b).unwrap();
    assert_eq!(common.features, ["sse"]);
    assert!(common.components.is_empty());
    assert_eq!(a.missing_in(&b), ["XSAVE component 2 of 256 bytes at 576"]);
}

#[test]
fn a_part_of_which_nothing_needs_is_not_common() {
    let zmm: &[&str] = &["avx512f"];
    let a = features(&["avx512f", "sse"], &[(5, 64, zmm), (6, 512, zmm)]);
    let b = features(&["avx512f", "sse"], &[(5, 64, zmm), (6, 1024, zmm)]);
    assert_eq!(a.common(&b).unwrap(), features(&["sse"], &[]));
}

#[test]
fn vendors_have_nothing_in_common() {
    let a = features(&["sse"], &[]);
    let b = CpuFeatures {
        vendor: "GenuineIntel".into(),
        ..a.clone()
    };
    assert_eq!(a.common(&b), None);
    assert_eq!(a.missing_in(&b), ["vendor AuthenticAMD"]);
}
