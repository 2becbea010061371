//! Tests of `api::time`.

use godwit_proto::api::Time;
use godwit_proto::id::Timestamp;

const MAX_MILLIS: u64 = 253_402_300_799_999;
const DAY_MILLIS: u64 = 86_400_000;

fn time(millis: u64) -> Time {
    Time(Timestamp::from_millis(millis))
}

#[test]
fn known_times_are_written_and_read() {
    for (millis, text) in [
        (0, "1970-01-01T00:00:00.000Z"),
        (951_782_400_000, "2000-02-29T00:00:00.000Z"),
        (951_868_799_999, "2000-02-29T23:59:59.999Z"),
        (1_763_648_520_123, "2025-11-20T14:22:00.123Z"),
        (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        (MAX_MILLIS, "9999-12-31T23:59:59.999Z"),
    ] {
        assert_eq!(time(millis).to_string(), text);
        assert_eq!(text.parse(), Ok(time(millis)));
    }
    assert_eq!(time(u64::MAX).to_string(), "9999-12-31T23:59:59.999Z");
}

#[test]
fn every_day_of_800_years_is_read_as_it_is_written() {
    for day in 0..292_194 {
        let time = time(day * DAY_MILLIS + day);
        assert_eq!(time.to_string().parse(), Ok(time));
    }
}

#[test]
fn other_offsets_and_precisions_are_read() {
    for text in [
        "2026-11-20T14:30:00Z",
        "2026-11-20T15:30:00+01:00",
        "2026-11-20 14:30:00.000400Z",
    ] {
        let read = text.parse::<Time>().unwrap();
        assert_eq!(read.to_string(), "2026-11-20T14:30:00.000Z");
    }
}

#[test]
fn what_is_no_time_is_refused() {
    for text in [
        "",
        "2026-11-20",
        "2026-11-20T14:30:00",
        "2026-02-29T00:00:00.000Z",
        "2026-13-01T00:00:00.000Z",
        "2026-00-01T00:00:00.000Z",
        "2026-01-00T00:00:00.000Z",
        "2026-01-01T24:00:00.000Z",
        "2026-01-01T00:60:00.000Z",
        "1969-12-31T23:59:59.999Z",
        "2026-11-20T14:30:00.250Zz",
        "2026-11-20T14:30:00.250+",
        "é026-11-20T14:30:00.250Z",
    ] {
        assert!(text.parse::<Time>().is_err(), "{text:?}");
    }
}
