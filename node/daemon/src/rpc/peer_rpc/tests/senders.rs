//! The columns and the cells of the table of requests.

use godwit_proto::cluster::Response;
use godwit_proto::codes::ErrorCode;
use godwit_proto::peer::PeerResponse;
use godwit_proto::raft::RaftReply;
use godwit_proto::record::{Record, RecordReader};

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Who {
    Voter = 2,
    /// A member of the Raft group without a vote.
    Learner = 3,
    /// A node of the cluster outside the Raft group.
    Member = 4,
    Removed = 5,
    /// A machine that used a token and has not joined.
    Admitted = 6,
    /// A client with a certificate for the API.
    Client = 7,
    /// A peer without a certificate.
    Stranger = 8,
    /// A worker without VMs, jobs or labels for keys.
    Worker = 77,
}

pub(super) const ALL: [Who; 8] = [
    Who::Voter,
    Who::Learner,
    Who::Member,
    Who::Removed,
    Who::Admitted,
    Who::Client,
    Who::Stranger,
    Who::Worker,
];

/// The outcomes of a request, one character each.
const HEARD: char = '+';
/// Only machines that are not nodes yet may send this request.
const OUT_OF_PLACE: char = 'x';
const NO_VOTER: char = 'v';
const NO_MEMBER: char = 'm';
const NO_NODE: char = 'n';
const DENIED: char = 'd';
/// The node refuses the connection.
const NO_CONNECTION: char = '-';

pub(super) fn outcome(who: Who, answer: &Result<PeerResponse, String>) -> char {
    match answer {
        Err(_) => NO_CONNECTION,
        Ok(PeerResponse::Error(error)) => {
            let text = error.to_string();
            match error.code() {
                ErrorCode::NotMember => NO_MEMBER,
                ErrorCode::Denied => DENIED,
                _ if text.contains("is not a voter") => NO_VOTER,
                _ if text.contains("only nodes of this cluster") => NO_NODE,
                _ if text.contains("is already a cluster node") => OUT_OF_PLACE,
                _ => HEARD,
            }
        }
        // A member without a vote learns the highest vote, and changes nothing. The voter is a candidate in an old
        // term here.
        Ok(PeerResponse::Raft(bytes)) => match RaftReply::decode(bytes).unwrap() {
            RaftReply::Vote(reply) if who != Who::Voter && !reply.granted => NO_VOTER,
            _ => HEARD,
        },
        // A command that the state refuses is committed, with the reason.
        Ok(PeerResponse::Proposed(bytes)) => {
            let response = RecordReader::new(bytes).and_then(|mut reader| reader.one());
            match response.unwrap() {
                Response::Refused(error) if error.code() == ErrorCode::NotMember => NO_MEMBER,
                _ => HEARD,
            }
        }
        Ok(_) => HEARD,
    }
}
