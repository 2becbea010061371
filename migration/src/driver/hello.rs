//! Negotiates the version of the protocol, first of all on a control stream (MIG-01).

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::frame::FrameKind;
use godwit_proto::migrate::VERSIONS;
use godwit_proto::version::VersionRange;

use crate::transport::Framed;

/// How long to wait for the peer's hello, which it sends without being asked.
const PATIENCE: Duration = Duration::from_secs(5);

/// Sends the range of versions that this build speaks, receives that of the peer, and returns the
/// highest common version.
///
/// # Errors
/// When there is no common version, or the peer does not send a hello.
pub async fn settle(control: &mut Framed) -> Result<u16, CodedError> {
    let failed = |error: &dyn std::error::Error| {
        CodedError::from_error(ErrorCode::PeerProtocol, error)
            .with_fix("run compatible versions of Godwit on both hosts")
    };
    let sent = control.sender.send_hello(VERSIONS).await;
    sent.map_err(|error| failed(&error))?;
    let frame = control.receiver.receive(PATIENCE).await;
    let frame = frame.map_err(|error| failed(&error))?;
    if frame.kind != FrameKind::Hello {
        let text = format!(
            "expected a hello message from the peer, got {:?}",
            frame.kind
        );
        return Err(CodedError::new(ErrorCode::PeerProtocol, text));
    }
    let theirs = VersionRange::from_bytes(&frame.payload).map_err(|error| failed(&error))?;
    VERSIONS.settle(theirs).map_err(|error| failed(&error))
}
