//! Tests of `process::console`.

use godwit_proto::process::{ConsoleEvent, InvalidEvent};

#[test]
fn console_events_keep_their_format() {
    let bytes = b"\x02\x05\0\0\0\0\0\0\0\x02\0\0\0ok";
    let event = ConsoleEvent::Output(5, b"ok");
    assert_eq!(event.encode(), bytes);
    assert_eq!(ConsoleEvent::decode(&mut &bytes[..]), Ok(Some(event)));
    assert_eq!(ConsoleEvent::decode(&mut &bytes[..14]), Ok(None));
    assert_eq!(ConsoleEvent::decode(&mut &[2; 13][..]), Err(InvalidEvent));
}
