//! Tests of `cluster::guest_preferences`.

use std::time::Duration;

use godwit_proto::cluster::{GuestPreferences, Labels};

#[test]
fn an_invalid_label_means_the_default() {
    assert_eq!(GuestPreferences::parse_grace("0"), Some(Duration::ZERO));
    for value in ["", "5m", "-1", "86401"] {
        let labels: Labels = [("stop-grace", value)].into_iter().collect();
        assert_eq!(
            GuestPreferences::split(labels.clone()),
            (labels, GuestPreferences::default())
        );
    }
}
