//! Tests of `api::guest_conversions`.

use godwit_proto::api::{CreateGuest, Failover, GuestState};
use godwit_proto::cluster::FailoverPolicy;

#[test]
fn a_name_is_enough_for_a_guest_that_is_started() {
    let guest: CreateGuest = serde_json::from_str(r#"{"name": "a"}"#).unwrap();
    assert_eq!((guest.vcpus, guest.memory_bytes), (1, 512 << 20));
    assert!(guest.start && guest.rng && guest.node.is_none());
    assert_eq!(guest.failover, Failover::Never);
    assert_eq!(guest, CreateGuest::new("a"));
    let text = serde_json::to_string(&guest).unwrap();
    assert_eq!(serde_json::from_str::<CreateGuest>(&text).unwrap(), guest);
}

#[test]
fn a_field_that_is_not_known_is_refused_wherever_it_is() {
    for text in [
        r#"{"name": "a", "vcpu": 2}"#,
        r#"{"name": "a", "boot": {"kernal": "k"}}"#,
        r#"{"name": "a", "disks": [{"volume": "v", "readonly": true}]}"#,
        r#"{"name": "a", "failover": {"restart": {"rank": 1}}}"#,
        r#"{"name": "a", "name": "b"}"#,
    ] {
        assert!(serde_json::from_str::<CreateGuest>(text).is_err(), "{text}");
    }
}

#[test]
fn policies_are_a_word_or_have_their_values() {
    let of = |text| serde_json::from_str::<Failover>(text).unwrap();
    assert_eq!(of(r#""never""#), Failover::Never);
    let restart = of(r#"{"restart": {"priority": 7}}"#);
    assert_eq!(restart, Failover::Restart { priority: 7 });
    assert_eq!(of(r#"{"restart": {}}"#), Failover::Restart { priority: 0 });
    assert_eq!(
        FailoverPolicy::from(restart),
        FailoverPolicy::Restart { priority: 7 }
    );
}

#[test]
fn states_are_named_as_in_json() {
    for state in GuestState::ALL {
        let json = serde_json::to_value(state).unwrap();
        assert_eq!(json, state.name());
    }
}
