//! Tests of `cluster::meta`.

use godwit_proto::cluster::Labels;

#[test]
fn a_selector_finds_what_has_all_its_labels() {
    let labels: Labels = [("tier", "web"), ("zone", "a"), ("tier", "db")]
        .into_iter()
        .collect();
    assert_eq!(labels.len(), 2);
    assert_eq!(labels.value("tier"), Some("db"));
    assert!(labels.matches(&Labels::none()));
    assert!(labels.matches(&[("zone", "a")].into_iter().collect()));
    assert!(!labels.matches(&[("zone", "b")].into_iter().collect()));
    assert!(!labels.matches(&[("zone", "a"), ("disk", "ssd")].into_iter().collect()));
}
