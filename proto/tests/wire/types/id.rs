//! Tests of `id`.

use godwit_proto::id::{Epoch, GuestId, NodeId};

const TEXT: &str = "00112233-4455-6677-8899-aabbccddeeff";

#[test]
fn an_id_is_shown_as_it_is_parsed() {
    let id: GuestId = TEXT.parse().unwrap();
    assert_eq!(id.as_bytes()[..4], [0x00, 0x11, 0x22, 0x33]);
    assert_eq!(id.to_string(), TEXT);
    assert_eq!(format!("{id:?}"), format!("GuestId({TEXT})"));
    assert_eq!(TEXT.to_uppercase().parse::<GuestId>().unwrap(), id);
}

#[test]
fn what_is_not_an_id_is_refused_with_the_text() {
    let short = &TEXT[1..];
    let long = format!("{TEXT}0");
    let dash_moved = TEXT.replacen("33-4", "3-34", 1);
    let not_hex = TEXT.replace('a', "g");
    let not_ascii = format!("{}é", &TEXT[..34]);
    for text in ["", short, &long, &dash_moved, &not_hex, &not_ascii] {
        let error = text.parse::<NodeId>().unwrap_err();
        assert_eq!(error.text, text);
    }
    assert_eq!(
        "x".repeat(1000).parse::<NodeId>().unwrap_err().text.len(),
        64
    );
}

#[test]
fn an_epoch_only_grows() {
    let epoch = Epoch::new(7);
    assert!(epoch.next() > epoch);
    assert_eq!(epoch.next().get(), 8);
}
