use godwit_proto::record::{RecordError, RecordReader, RecordWriter};
use godwit_proto::state::power::GedState;

#[test]
fn a_sequence_is_read_back() -> Result<(), RecordError> {
    let mut writer = RecordWriter::new();
    writer.push(&GedState { pending: 1 })?;
    let bytes = writer.finish()?;

    let mut reader = RecordReader::new(&bytes)?;
    let power: GedState = reader.one()?;
    assert_eq!(power.pending, 1);
    reader.finish()
}
