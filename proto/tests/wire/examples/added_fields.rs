use godwit_proto::field::{self, Optional, Required};
use godwit_proto::record::{Kind, Record, RecordError};
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Archive, Serialize, Deserialize, Debug, PartialEq)]
struct Timer {
    count: u64,
    #[rkyv(with = Optional<{ field::name("timer.comment") }>)]
    comment: String,
    #[rkyv(with = Required<{ field::name("timer.limit") }, 3>)]
    limit: Option<u64>,
}
godwit_proto::record!(Timer, Kind::Ged, version = 1);

#[test]
fn added_fields_are_read_back() -> Result<(), RecordError> {
    let timer = Timer {
        count: 1,
        comment: String::new(),
        limit: Some(9),
    };
    assert_eq!(Timer::decode(&timer.encode()?)?, timer);
    Ok(())
}
