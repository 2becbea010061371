//! Tests of `version`.

use godwit_proto::version::VersionRange;

fn range(oldest: u16, newest: u16) -> VersionRange {
    VersionRange::new(oldest, newest).unwrap()
}

#[test]
fn peers_settle_on_the_highest_common_version_whoever_asks() {
    for (a, b, version) in [
        (range(1, 1), range(1, 1), 1),
        (range(1, 2), range(2, 3), 2),
        (range(1, 9), range(3, 4), 4),
    ] {
        assert_eq!(a.settle(b), Ok(version));
        assert_eq!(b.settle(a), Ok(version));
    }
}

#[test]
fn peers_without_a_common_version_are_told_both_ranges() {
    let error = range(1, 2).settle(range(3, 4)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the peer supports protocol versions 3 to 4, but this version of Godwit supports 1 to 2"
    );
    assert!(range(3, 4).settle(range(1, 2)).is_err());
}

#[test]
fn what_is_no_range_is_refused() {
    assert_eq!(
        VersionRange::from_bytes(&range(2, 7).to_bytes()),
        Ok(range(2, 7))
    );
    for bytes in [
        &[0, 0, 1, 0][..],
        &[2, 0, 1, 0],
        &[],
        &[1, 0, 1],
        &[1, 0, 1, 0, 0],
    ] {
        assert!(VersionRange::from_bytes(bytes).is_err(), "{bytes:?}");
    }
}
