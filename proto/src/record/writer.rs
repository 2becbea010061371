//! Writes a sequence of records.

use super::{
    Kind, MAX_RECORDS, Record, RecordError, RecordHeader, SEQUENCE_MAGIC, SEQUENCE_VERSION,
};

/// Builds a sequence: magic, the records in the order in which they are pushed, and an end record
/// with their number and a checksum of all bytes before it. So a cut, shortened or reordered
/// sequence is detected.
///
/// ```ignore
#[doc = include_str!("../../tests/wire/examples/record_sequence.rs")]
/// ```
#[derive(Clone, Debug)]
pub struct RecordWriter {
    bytes: Vec<u8>,
    count: usize,
}

impl RecordWriter {
    /// An empty sequence.
    #[must_use]
    pub fn new() -> Self {
        let mut bytes = SEQUENCE_MAGIC.to_vec();
        bytes.extend_from_slice(&SEQUENCE_VERSION.to_le_bytes());
        Self { bytes, count: 0 }
    }

    /// Appends a mandatory record: a reader that does not know it must fail.
    ///
    /// # Errors
    /// [`RecordError::TooLong`] or [`RecordError::TooMany`]; the sequence is then unchanged.
    pub fn push<R: Record>(&mut self, record: &R) -> Result<(), RecordError> {
        self.append(record, true)
    }

    /// Appends an optional record, which a reader may skip.
    ///
    /// # Errors
    /// As [`RecordWriter::push`].
    pub fn push_optional<R: Record>(&mut self, record: &R) -> Result<(), RecordError> {
        self.append(record, false)
    }

    /// Ends the sequence and returns its bytes.
    ///
    /// # Errors
    /// None at present; the signature leaves room for a limit on the whole sequence.
    pub fn finish(mut self) -> Result<Vec<u8>, RecordError> {
        let payload = end_payload(self.count, &self.bytes);
        let header = RecordHeader {
            kind: Kind::End.number(),
            version: 1,
            mandatory: true,
        };
        header.append(&payload, &mut self.bytes)?;
        Ok(self.bytes)
    }

    fn append<R: Record>(&mut self, record: &R, mandatory: bool) -> Result<(), RecordError> {
        let (version, payload) = record.to_payload()?;
        let header = RecordHeader {
            kind: R::KIND.number(),
            version,
            mandatory,
        };
        self.append_payload(header, &payload)
    }

    pub(super) fn append_payload(
        &mut self,
        header: RecordHeader,
        payload: &[u8],
    ) -> Result<(), RecordError> {
        if self.count == MAX_RECORDS {
            return Err(RecordError::TooMany { max: MAX_RECORDS });
        }
        header.append(payload, &mut self.bytes)?;
        self.count += 1;
        Ok(())
    }
}

impl Default for RecordWriter {
    fn default() -> Self {
        Self::new()
    }
}

/// The payload of the end record: the number of records, then the CRC-32C of all bytes before the
/// end record's header, both `u32` little-endian.
pub(super) fn end_payload(count: usize, before: &[u8]) -> [u8; 8] {
    let count = u32::try_from(count).expect("a sequence has at most MAX_RECORDS records");
    let mut payload = [0; 8];
    payload[..4].copy_from_slice(&count.to_le_bytes());
    payload[4..].copy_from_slice(&crc32c::crc32c(before).to_le_bytes());
    payload
}
