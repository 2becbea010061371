use godwit_proto::record::{Kind, Record, RecordError};
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct Ticks {
    count: u64,
}
godwit_proto::record!(Ticks, Kind::Ged, version = 1);

#[test]
fn a_record_is_read_back() -> Result<(), RecordError> {
    let bytes = Ticks { count: 3 }.encode()?;
    assert_eq!(Ticks::decode(&bytes)?.count, 3);
    Ok(())
}
