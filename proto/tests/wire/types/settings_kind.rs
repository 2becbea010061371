//! Tests of `settings::kind`.

use godwit_proto::settings::{Kind, Unit};
use serde_json::json;

fn number(unit: Unit, min: u64, max: u64, zero: &'static str) -> Kind {
    Kind::Number {
        unit,
        min,
        max,
        zero,
    }
}

#[test]
fn values_are_read_as_typed_and_shown_exactly() {
    let of = |unit| number(unit, 1, u64::MAX, "auto");
    for (kind, typed, value, shown) in [
        (of(Unit::Count), "auto", json!(0), "auto"),
        (of(Unit::Bytes), "1.5G", json!(3 << 29), "1536 MiB"),
        (of(Unit::Bytes), "4097", json!(4097), "4097 bytes"),
        (of(Unit::Thousandths), "0.5", json!(500), "0.5"),
        (of(Unit::Thousandths), "0.0001", json!(1), "0.001"),
        (of(Unit::Seconds), "90", json!(90), "90s"),
        (of(Unit::Seconds), "48h", json!(172_800), "2d"),
        (Kind::Switch, "off", json!(false), "off"),
        (Kind::Labels, "a=b", json!({"a": "b"}), "a=b"),
        (
            Kind::Failover,
            "restart",
            json!({"restart": {"priority": 0}}),
            "restart=0",
        ),
    ] {
        assert_eq!(kind.parse(typed).as_ref(), Ok(&value), "{typed}");
        assert!(kind.allows(&value), "{typed}");
        assert_eq!(kind.show(&value), shown);
    }
}

#[test]
fn text_that_is_no_value_is_rejected() {
    let of = |unit| number(unit, 1, 9, "");
    for (kind, texts) in [
        (of(Unit::Count), "auto -1 1.5 "),
        (of(Unit::Thousandths), "-1 nan inf 50% "),
        (of(Unit::Seconds), "1w -1 d 99999d "),
        (Kind::Switch, "yes "),
        (Kind::Labels, "a a= =b"),
        (Kind::Failover, "always restart= restart=256 never=1 "),
    ] {
        for text in texts.split(' ') {
            assert!(kind.parse(text).is_err(), "{kind:?} {text:?}");
        }
    }
}
