//! The messages on a connection's one stream. Each has a header of little-endian numbers, and a payload:
//! kind (u8), two arguments (u64), length of the payload (u32).
//!
//! Processes outlive upgrades. So the kinds from [`OPENED`] on are used only if the writer's first message offers them, and the
//! server responds with one. Any other change needs a new [`PROTOCOL`].

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use godwit_migration::transport::Tuning;
use godwit_proto::replica_file::DataGeneration;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::files::LockedFiles;
use crate::rules::{
    Change, FlushRecord, Medium, Regions, Request, Response, UndoLoss, UndoRequest,
};

/// The protocol's name in TLS.
const PROTOCOL: &[u8] = b"godwit-mirror/2";
const HEADER_BYTES: usize = 21;
const GENERATION_BYTES: usize = 24;
/// The generation and the flush record.
const AGE_BYTES: usize = GENERATION_BYTES + FlushRecord::BYTES;
/// This also holds the marks of the largest volume. The generation before them comes on top.
const MAX_PAYLOAD_BYTES: usize = LockedFiles::CHUNK_BYTES as usize;

const OPEN: u8 = 1;
const WRITE: u8 = 2;
const ZERO: u8 = 3;
const REPAIR: u8 = 4;
const REPAIR_ZERO: u8 = 5;
const REPAIR_ZSTD: u8 = 6;
const FLUSH: u8 = 7;
const PING: u8 = 8;
const DIGEST: u8 = 9;
const CLEAR: u8 = 10;
const SEAL: u8 = 11;
const HOLE: u8 = 12;
const FAILED: u8 = 13;
const SIZE: u8 = 14;
const OPENED: u8 = 15;
const GENERATION: u8 = 16;
const READ: u8 = 17;
const WORKING: u8 = 18;
const FLUSHES: u8 = 19;
const MARK: u8 = 20;
const RECORD: u8 = 22;
const RECALL: u8 = 23;
const UNDO_BARRIER: u8 = 24;
const UNDO_COMMIT: u8 = 25;
const UNDO_STAMP: u8 = 26;
const UNDO_END: u8 = 27;
const SAVE: u8 = 28;

/// The QUIC settings of both ends.
pub(crate) fn tuning() -> Tuning {
    Tuning {
        protocol: PROTOCOL,
        bulk_streams: 0,
        stream_window_bytes: 4 << 20,
        keep_alive: Duration::from_secs(3),
        // `silence` ends most connections much earlier.
        dead_after: Duration::from_mins(5),
        large_packets_within: None,
        ..Tuning::default()
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    kind: u8,
    arguments: [u64; 2],
    pub(crate) payload: Bytes,
}

impl Frame {
    const fn new(kind: u8, first: u64, second: u64) -> Self {
        Self {
            kind,
            arguments: [first, second],
            payload: Bytes::new(),
        }
    }

    fn with(kind: u8, argument: u64, payload: impl Into<Bytes>) -> Self {
        Self {
            kind,
            arguments: [argument, 0],
            payload: payload.into(),
        }
    }

    /// A writer's first message.
    pub(crate) const fn open(term: u64) -> Self {
        Self::new(OPEN, term, 1)
    }

    /// Whether a writer's first message comes from format version 3.
    pub(crate) const fn is_legacy(&self) -> bool {
        self.arguments[1] == 0
    }

    /// The term in a writer's first message.
    pub(crate) fn term(&self) -> io::Result<u64> {
        (self.kind == OPEN)
            .then_some(self.arguments[0])
            .ok_or_else(invalid)
    }

    /// Compresses a repair, if that makes it smaller.
    pub(crate) fn compress(&mut self) {
        if self.kind == REPAIR
            && let Ok(packed) = zstd::bulk::compress(&self.payload, 1)
            && packed.len() < self.payload.len()
        {
            (self.kind, self.payload) = (REPAIR_ZSTD, packed.into());
        }
    }

    pub(crate) fn put_header(&self, buffer: &mut BytesMut) {
        buffer.put_u8(self.kind);
        self.arguments
            .iter()
            .for_each(|argument| buffer.put_u64_le(*argument));
        buffer.put_u32_le(self.payload.len() as u32);
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut buffer = BytesMut::with_capacity(HEADER_BYTES + self.payload.len());
        self.put_header(&mut buffer);
        buffer.put_slice(&self.payload);
        buffer.freeze()
    }

    /// Reads the next frame. `buffer` keeps what was read ahead, so this may be cancelled and called again.
    pub(crate) async fn read(
        stream: &mut (impl AsyncRead + Unpin),
        buffer: &mut BytesMut,
    ) -> io::Result<Self> {
        loop {
            let length = buffer
                .get(HEADER_BYTES - 4..HEADER_BYTES)
                .map_or(0, |mut bytes| bytes.get_u32_le() as usize);
            let has_generation = buffer.first() == Some(&OPENED);
            if length > MAX_PAYLOAD_BYTES + usize::from(has_generation) * AGE_BYTES {
                return Err(invalid());
            }
            let missing = (HEADER_BYTES + length).saturating_sub(buffer.len());
            if missing == 0 {
                let (kind, arguments) =
                    (buffer.get_u8(), [buffer.get_u64_le(), buffer.get_u64_le()]);
                buffer.advance(4);
                return Ok(Self {
                    kind,
                    arguments,
                    payload: buffer.split_to(length).freeze(),
                });
            }
            // Reading far past a large frame would mean moving the rest later.
            let wanted = if length > 16 << 10 {
                missing + HEADER_BYTES
            } else {
                64 << 10
            };
            buffer.reserve(wanted);
            if stream.read_buf(&mut (&mut *buffer).limit(wanted)).await? == 0 {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the connection was closed",
                ));
            }
        }
    }
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid replication message")
}

fn encode_generation(generation: DataGeneration) -> Vec<u8> {
    [generation.lineage, generation.in_sync, generation.all]
        .map(u64::to_le_bytes)
        .concat()
}

fn decode_generation(bytes: &[u8]) -> io::Result<DataGeneration> {
    let numbers = bytes.as_chunks().0.first_chunk().ok_or_else(invalid)?;
    let [lineage, in_sync, all] = numbers.map(u64::from_le_bytes);
    Ok(DataGeneration {
        lineage,
        in_sync,
        all,
    })
}

fn encode_runs(runs: &[Range<u64>]) -> Vec<u8> {
    let numbers = runs.iter().flat_map(|run| [run.start, run.end]);
    numbers.flat_map(u64::to_le_bytes).collect()
}

fn decode_runs(bytes: &[u8]) -> io::Result<Vec<Range<u64>>> {
    let decode = |mut run: &[u8]| Some(run.try_get_u64_le().ok()?..run.try_get_u64_le().ok()?);
    let runs: Option<_> = bytes.chunks(16).map(decode).collect();
    runs.ok_or_else(invalid)
}

impl From<Request> for Frame {
    fn from(request: Request) -> Self {
        match request {
            Request::Change(Change::Write(offset, data)) => Self::with(WRITE, offset, data),
            Request::Change(Change::Zero(range)) => Self::new(ZERO, range.start, range.end),
            Request::Repair(Change::Write(offset, data)) => Self::with(REPAIR, offset, data),
            Request::Repair(Change::Zero(range)) => Self::new(REPAIR_ZERO, range.start, range.end),
            Request::Flush(ticket) => Self::new(FLUSH, ticket, 0),
            Request::Flushes(record) => Self::with(FLUSHES, 0, record.encode()),
            Request::Ping(ticket) => Self::new(PING, ticket, 0),
            Request::Digest { offset, seed } => Self::new(DIGEST, offset, seed),
            Request::Size(size) => Self::new(SIZE, size, 0),
            Request::Save(runs) => Self::with(SAVE, 0, encode_runs(&runs)),
            Request::Mark(runs) => Self::with(MARK, 0, encode_runs(&runs)),
            Request::Clear(keep) => Self::with(CLEAR, 0, keep.0),
            Request::Record(first, digests) => {
                let bytes = digests.into_iter().flat_map(u64::to_le_bytes);
                Self::with(RECORD, first, bytes.collect::<Vec<_>>())
            }
            Request::Recall(region) => Self::new(RECALL, region, 0),
            Request::Read(range) => Self::new(READ, range.start, range.end),
            Request::Generation(generation) => {
                Self::with(GENERATION, 0, encode_generation(generation))
            }
            Request::Undo(UndoRequest::Barrier(number)) => Self::new(UNDO_BARRIER, number, 0),
            Request::Undo(UndoRequest::Commit(number)) => Self::new(UNDO_COMMIT, number, 0),
            Request::Undo(UndoRequest::Stamp(number)) => Self::new(UNDO_STAMP, number, 0),
            Request::Undo(UndoRequest::End) => Self::new(UNDO_END, 0, 0),
            Request::Seal => Self::new(SEAL, 0, 0),
        }
    }
}

impl TryFrom<Frame> for Request {
    type Error = io::Error;

    fn try_from(
        Frame {
            kind,
            arguments: [first, second],
            payload,
        }: Frame,
    ) -> io::Result<Self> {
        Ok(match kind {
            WRITE => Self::Change(Change::Write(first, payload)),
            ZERO => Self::Change(Change::Zero(first..second)),
            REPAIR => Self::Repair(Change::Write(first, payload)),
            REPAIR_ZSTD => Self::Repair(Change::Write(
                first,
                zstd::bulk::decompress(&payload, MAX_PAYLOAD_BYTES)?.into(),
            )),
            REPAIR_ZERO => Self::Repair(Change::Zero(first..second)),
            FLUSH => Self::Flush(first),
            FLUSHES => Self::Flushes(FlushRecord::decode(&payload)),
            PING => Self::Ping(first),
            DIGEST => Self::Digest {
                offset: first,
                seed: second,
            },
            SIZE => Self::Size(first),
            SAVE => Self::Save(decode_runs(&payload)?),
            MARK => Self::Mark(decode_runs(&payload)?),
            CLEAR => Self::Clear(Regions(payload.into())),
            RECORD => {
                let digests = payload.as_chunks().0.iter().copied();
                Self::Record(first, digests.map(u64::from_le_bytes).collect())
            }
            RECALL => Self::Recall(first),
            READ => Self::Read(first..second),
            GENERATION => Self::Generation(decode_generation(&payload)?),
            UNDO_BARRIER => Self::Undo(UndoRequest::Barrier(first)),
            UNDO_COMMIT => Self::Undo(UndoRequest::Commit(first)),
            UNDO_STAMP => Self::Undo(UndoRequest::Stamp(first)),
            UNDO_END => Self::Undo(UndoRequest::End),
            SEAL => Self::Seal,
            _ => return Err(invalid()),
        })
    }
}

impl From<Response> for Frame {
    fn from(response: Response) -> Self {
        match response {
            Response::Recalled(digest) => Self::new(RECALL, digest, 0),
            Response::Data(data) => Self::with(READ, 0, data),
            Response::Opened {
                seal,
                size,
                marks,
                generation: Some(generation),
                flushes,
            } => Self {
                payload: [encode_generation(generation), flushes.encode(), marks.0]
                    .concat()
                    .into(),
                ..Self::new(OPENED, seal, size)
            },
            Response::Opened {
                seal,
                size,
                marks,
                generation: None,
                ..
            } => Self {
                payload: marks.0.into(),
                ..Self::new(OPEN, seal, size)
            },
            Response::Flushed(ticket) => Self::new(FLUSH, ticket, 0),
            Response::Pong(ticket) => Self::new(PING, ticket, 0),
            Response::UndoLost(ticket, UndoLoss::NoSpace) => Self::new(PING, ticket, 1),
            Response::UndoLost(ticket, UndoLoss::Incomplete) => Self::new(PING, ticket, 2),
            Response::Working(busy) => Self::new(WORKING, busy.as_millis() as u64, 0),
            Response::Digests(digests) => Self::with(
                DIGEST,
                0,
                digests
                    .into_iter()
                    .flat_map(u128::to_le_bytes)
                    .collect::<Vec<_>>(),
            ),
            Response::Hole(end) => Self::new(HOLE, end, 0),
            Response::Failed(reason) => Self::with(FAILED, 0, reason),
            Response::SavedBlocksFull => Self::new(FAILED, 1, 0),
        }
    }
}

impl TryFrom<Frame> for Response {
    type Error = io::Error;

    fn try_from(
        Frame {
            kind,
            arguments: [first, second],
            payload,
        }: Frame,
    ) -> io::Result<Self> {
        Ok(match kind {
            OPEN => Self::Opened {
                seal: first,
                size: second,
                marks: Regions(payload.into()),
                generation: None,
                flushes: FlushRecord::default(),
            },
            OPENED => Self::Opened {
                seal: first,
                size: second,
                generation: Some(decode_generation(&payload)?),
                flushes: FlushRecord::decode(&payload[GENERATION_BYTES..]),
                marks: Regions(payload.get(AGE_BYTES..).ok_or_else(invalid)?.into()),
            },
            RECALL => Self::Recalled(first),
            READ => Self::Data(payload),
            FLUSH => Self::Flushed(first),
            PING => match second {
                0 => Self::Pong(first),
                1 => Self::UndoLost(first, UndoLoss::NoSpace),
                _ => Self::UndoLost(first, UndoLoss::Incomplete),
            },
            WORKING => Self::Working(Duration::from_millis(first)),
            DIGEST => Self::Digests(
                payload
                    .as_chunks()
                    .0
                    .iter()
                    .copied()
                    .map(u128::from_le_bytes)
                    .collect(),
            ),
            HOLE => Self::Hole(first),
            FAILED if first == 1 => Self::SavedBlocksFull,
            FAILED => Self::Failed(String::from_utf8_lossy(&payload).into()),
            _ => return Err(invalid()),
        })
    }
}
