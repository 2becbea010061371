//! The transport to other replicas, and the encoding of messages.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use godwit_proto::id::{ClusterId, NodeId};
use godwit_proto::raft::{
    AppendRequest, LogEntry, MAX_MESSAGE_BYTES, Member, RaftCall, RaftReply, RaftRequest,
    SnapshotPiece,
};
use godwit_proto::record::{Record, RecordError};

use super::types::{Entry, logged};

/// A future in a box.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The transport to other replicas. It must authenticate each node to the other, and need not keep
/// messages in order.
pub trait PeerLink: Send + Sync + 'static {
    /// Sends a request and waits for the reply, for at most `within`. Dropping the future cancels
    /// the call.
    ///
    /// The receiver passes the request to [`Replica::handle`](super::Replica::handle) and sends
    /// back the result. Requests and replies are at most [`MAX_MESSAGE_BYTES`] long; longer ones
    /// are not read.
    fn call(
        &self,
        to: &Member,
        request: Vec<u8>,
        within: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, LinkError>>;

    /// Like [`call`](Self::call), but over a connection that this node opened to the address in
    /// `to`. A transport that uses connections in both directions must distinguish them.
    fn call_there(
        &self,
        to: &Member,
        request: Vec<u8>,
        within: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, LinkError>> {
        self.call(to, request, within)
    }
}

/// Why a call got no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The node cannot be reached now; an immediate retry is useless.
    #[error("the node is unreachable: {0}")]
    Unreachable(String),
    /// No reply came in time.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// The node refused the request.
    #[error("the node rejected the request: {0}")]
    Refused(String),
}

/// Why a peer's message is refused.
#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    /// The message is too long.
    #[error("a message of {length} bytes exceeds the limit of {MAX_MESSAGE_BYTES} bytes")]
    TooLong {
        /// The length of the message, in bytes.
        length: usize,
    },
    /// The message is malformed.
    #[error("malformed message")]
    Record(#[from] RecordError),
    /// The message names a sender other than the authenticated peer.
    #[error("node {proved} sent a message that claims to be from node {claimed}")]
    Sender {
        /// The authenticated peer.
        proved: NodeId,
        /// The sender that the message names.
        claimed: NodeId,
    },
    /// The message is for another node.
    #[error("the message is addressed to another node ({0})")]
    Addressee(NodeId),
    /// The message belongs to another cluster.
    #[error("the message belongs to another cluster ({0})")]
    Cluster(ClusterId),
    /// The content of the message is inconsistent.
    #[error("invalid message: {0}")]
    Content(String),
}

/// Decodes a request to `me`. `from` is the sender that the transport authenticated.
pub(super) fn decode_request(
    bytes: &[u8],
    from: NodeId,
    me: NodeId,
    cluster: ClusterId,
) -> Result<RaftCall, MessageError> {
    check_length(bytes)?;
    let request = RaftRequest::decode(bytes)?;
    if request.cluster != cluster {
        return Err(MessageError::Cluster(request.cluster));
    }
    if request.to != me {
        return Err(MessageError::Addressee(request.to));
    }
    // A node speaks only for itself, also as a leader or candidate.
    let candidate = match &request.call {
        RaftCall::Append(append) => append.vote.node,
        RaftCall::Vote(vote) | RaftCall::PreVote(vote) => vote.vote.node,
        RaftCall::Snapshot(piece) => piece.vote.node,
        RaftCall::Transfer(transfer) => transfer.vote.node,
        RaftCall::Fetch(_) => from,
    };
    for claimed in [request.from, candidate] {
        if claimed != from {
            return Err(MessageError::Sender {
                proved: from,
                claimed,
            });
        }
    }
    check_content(&request.call)?;
    Ok(request.call)
}

/// Decodes a reply.
pub(super) fn decode_reply(bytes: &[u8]) -> Result<RaftReply, MessageError> {
    check_length(bytes)?;
    Ok(RaftReply::decode(bytes)?)
}

/// Encodes a message.
pub(super) fn encode(message: &impl Record) -> Result<Vec<u8>, MessageError> {
    let bytes = message.encode()?;
    check_length(&bytes)?;
    Ok(bytes)
}

/// Converts entries to their records on the wire.
pub(super) fn entries(entries: Vec<Entry>) -> Vec<LogEntry> {
    let entries = entries.into_iter().map(logged);
    entries.map(|entry| entry.to_record()).collect()
}

fn check_length(bytes: &[u8]) -> Result<(), MessageError> {
    match bytes.len() {
        length if length > MAX_MESSAGE_BYTES => Err(MessageError::TooLong { length }),
        _ => Ok(()),
    }
}

fn check_content(call: &RaftCall) -> Result<(), MessageError> {
    match call {
        RaftCall::Append(append) => check_append(append),
        RaftCall::Snapshot(piece) => check_piece(piece),
        _ => Ok(()),
    }
}

/// Checks that a part of a snapshot comes from a leader.
pub(super) fn check_piece(piece: &SnapshotPiece) -> Result<(), MessageError> {
    match piece.vote.committed {
        true => Ok(()),
        false => Err(MessageError::Content("the sender is not the leader".into())),
    }
}

/// Checks that entries come from a leader and follow one another.
pub(super) fn check_append(append: &AppendRequest) -> Result<(), MessageError> {
    if !append.vote.committed {
        return Err(MessageError::Content("the sender is not the leader".into()));
    }
    let mut next = append
        .previous
        .map_or(Some(0), |id| id.index.checked_add(1));
    let mut term = append.previous.map_or(0, |id| id.term);
    for LogEntry { id, .. } in &append.entries {
        if next != Some(id.index) || id.term < term || id.term > append.vote.term {
            let index = id.index;
            return Err(MessageError::Content(format!(
                "entry {index} is out of sequence"
            )));
        }
        next = id.index.checked_add(1);
        term = id.term;
    }
    Ok(())
}
