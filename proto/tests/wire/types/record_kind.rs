//! Tests of `record::kind`.

use godwit_proto::record::Kind;

#[test]
fn each_kind_is_found_by_its_number_and_no_other_number_is_known() {
    let mut known = 0;
    for number in 0..=u16::MAX {
        if let Some(kind) = Kind::from_number(number) {
            assert_eq!(kind.number(), number);
            known += 1;
        }
    }
    assert_eq!(known, Kind::ALL.len());
    assert!(Kind::ALL.is_sorted());
}
