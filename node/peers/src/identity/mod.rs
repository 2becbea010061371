//! The identity of nodes and clients: ids, certificates, and the authority of the cluster.
//!
//! A cluster is defined by its authority's certificate. A certificate that the authority signed for the
//! name `ID.node.godwit` proves that its owner was admitted as the node with this id. A certificate for
//! `NAME.client.godwit` allows use of the API over TLS until it expires, and is not valid for a node. A
//! node that can admit others also has the authority's key. All files are in a directory that only the
//! daemon's user can read.

mod api_token;
mod authority;
mod certificates;
mod client;
mod credentials;
mod join_token;
mod known_nodes;
pub mod verify;

pub use api_token::ApiToken;
pub use authority::Authority;
pub use certificates::Certificates;
pub use client::ClientIdentity;
pub use credentials::{Credentials, KeyPair, forget_authority_keys, sha256};
pub use join_token::{IssuedTokens, JoinToken};
pub use known_nodes::KnownNodes;

use std::io;
use std::path::PathBuf;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;

/// The suffix of nodes' names in certificates, after the id.
const DOMAIN: &str = ".node.godwit";

/// Returns the name in the certificate of `node`.
#[must_use]
pub fn name_of(node: NodeId) -> String {
    format!("{node}{DOMAIN}")
}

/// Returns the node whose certificate has this name.
#[must_use]
pub fn node_of(name: &str) -> Option<NodeId> {
    name.strip_suffix(DOMAIN)?.parse().ok()
}

/// The suffix of the second name in a renewed node certificate, after `g` and its generation.
const GENERATION_DOMAIN: &str = ".generation.godwit";

/// The suffix of clients' names in certificates.
const CLIENT_DOMAIN: &str = ".client.godwit";

/// The name in every certificate that has only the rights of the identity with its SHA-256. Released versions, which give
/// all rights to any client, reject it.
const IDENTITY_NAME: &str = "identity.godwit";

/// Returns the client whose certificate has this name.
#[must_use]
pub fn client_of(name: &str) -> Option<&str> {
    name.strip_suffix(CLIENT_DOMAIN)
}

/// The reasons why an identity or a token cannot be made or used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file cannot be read or written.
    #[error("cannot access {path:?}")]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the operation.
        #[source]
        source: io::Error,
    },
    /// A file has invalid content.
    #[error("{path:?} is corrupt: {what}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The defect.
        what: String,
    },
    /// A certificate cannot be made.
    #[error("cannot generate a certificate")]
    Certificate(#[from] rcgen::Error),
    /// The kernel provides no random bytes.
    #[error("cannot get random bytes from the kernel")]
    Random,
    /// This node cannot admit others.
    #[error("this node does not have the cluster CA key")]
    NoAuthority,
    /// A key that a peer sent is not the authority's.
    #[error("the key does not match the cluster CA")]
    OtherAuthority,
    /// A certificate that another node has issued cannot be used.
    #[error("a certificate from another node is malformed, or is not the one that was requested")]
    Issued,
    /// The name is not valid for a client.
    #[error("invalid client name {0:?}")]
    ClientName(String),
    /// The file of a client's identity is not valid.
    #[error("{0}")]
    Client(&'static str),
    /// The text is not an API token.
    #[error("invalid API token: it must start with \"godwit-token1_\" and have 100 characters")]
    ApiToken,
    /// The join token is not valid.
    #[error("{0}")]
    Token(&'static str),
}

impl IdentityError {
    /// The failure as told to a user.
    #[must_use]
    pub fn coded(&self) -> CodedError {
        let (code, fix) = match self {
            Self::File { .. } => (ErrorCode::Other, "check the data directory"),
            Self::Damaged { .. } => (
                ErrorCode::Other,
                "restore the file, or remove the node from the cluster and join it again",
            ),
            Self::NoAuthority => (
                ErrorCode::TokenInvalid,
                "run the command on a voter: `godwit cluster status` lists them",
            ),
            Self::OtherAuthority => (
                ErrorCode::CertificateInvalid,
                "check the identity directory of the node that sent the key",
            ),
            Self::Issued => (
                ErrorCode::CertificateInvalid,
                "if this persists, check the logs of the voters",
            ),
            Self::Token(_) => (
                ErrorCode::TokenInvalid,
                "create a new token with `godwit cluster token`",
            ),
            Self::ClientName(_) => (
                ErrorCode::Usage,
                "use 1 to 63 lowercase letters, digits or hyphens, with no leading or trailing hyphen",
            ),
            Self::Client(_) => (
                ErrorCode::CertificateInvalid,
                "create a new client identity with `godwit cluster client`",
            ),
            Self::ApiToken => (
                ErrorCode::Unauthenticated,
                "copy the whole token, or create a new one with `godwit identity create`",
            ),
            Self::Certificate(_) | Self::Random => (ErrorCode::Other, "try again"),
        };
        CodedError::from_error(code, self).with_fix(fix)
    }
}
