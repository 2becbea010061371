//! Tests of `migrate::terms`.

use godwit_proto::codes::ErrorCode;
use godwit_proto::migrate::Terms;

#[test]
fn every_term_that_makes_no_sense_is_told() {
    Terms::default().check().unwrap();
    let text = r#"{"mode": "local", "streams": 17, "bandwidth_cap": 0, "throttle_max": 100,
        "compression": {"level": 20}}"#;
    let absurd: Terms = serde_json::from_str(text).unwrap();
    let told = absurd.check().unwrap_err();
    assert_eq!(told.code(), ErrorCode::RequestInvalid);
    for what in ["local", "streams", "bandwidth", "throttle", "compression"] {
        assert!(told.message.contains(what), "{what}: {told}");
    }
    let text = r#"{"mode": "post-copy", "timeout_action": "post-copy", "compression": "off"}"#;
    let good: Terms = serde_json::from_str(text).unwrap();
    good.check().unwrap();
    serde_json::from_str::<Terms>(r#"{"speed": "high"}"#).unwrap_err();
}
