//! Sends and receives messages, each as one frame on a QUIC stream.

use futures_util::FutureExt;
use godwit_proto::frame::{Frame, FrameDecoder, Limits};
use godwit_proto::peer::{LIMITS, PeerRequest, PeerResponse, VERSIONS};
use quinn::{RecvStream, SendStream};

/// The limits for a joining machine, which only sends a key and a short text.
pub(super) const JOIN_LIMITS: Limits = Limits {
    max_payload_bytes: 16 << 10,
    ..LIMITS
};

/// The most bytes that are read from a stream at once.
const READ_BYTES: usize = 256 << 10;

/// The reasons why a message was not sent or received.
#[derive(Debug, thiserror::Error)]
pub(super) enum WireError {
    #[error("the stream closed before a complete message was received")]
    Ended,
    #[error("cannot read from the peer")]
    Read(#[from] quinn::ReadError),
    #[error("cannot write to the peer")]
    Write(#[from] quinn::WriteError),
    #[error("the peer's frame is malformed")]
    Frame(#[from] godwit_proto::frame::FrameError),
    #[error("the message is malformed")]
    Message(#[from] godwit_proto::peer::MessageError),
}

/// Receives the next frame, and the bytes that arrived after it.
async fn receive(stream: &mut RecvStream, limits: Limits) -> Result<(Frame, Vec<u8>), WireError> {
    let mut decoder = FrameDecoder::new(limits);
    loop {
        if let Some(frame) = decoder.pop()? {
            return Ok((frame, decoder.into_rest()));
        }
        let chunk = stream.read_chunk(READ_BYTES, true).await?;
        let mut bytes = chunk.ok_or(WireError::Ended)?.bytes;
        while !bytes.is_empty() {
            let taken = decoder.push(&bytes);
            // The decoder takes fewer bytes than it is given only if a frame is complete.
            if taken == 0 {
                break;
            }
            bytes = bytes.split_off(taken);
        }
        if !bytes.is_empty() {
            return match decoder.pop()? {
                Some(frame) => {
                    let mut rest = decoder.into_rest();
                    rest.extend_from_slice(&bytes);
                    Ok((frame, rest))
                }
                None => Err(WireError::Ended),
            };
        }
    }
}

/// Drops a stream whose message has been received. Its end usually arrives with the message. Unless that is read, QUIC asks
/// the peer to stop sending, and the packets and timers for that wake both nodes at every heartbeat.
pub(super) fn discard(mut stream: RecvStream) {
    let _ = stream.read_chunk(1, true).now_or_never();
}

/// Lets messages go before what is sent on this stream: raw bytes may be many, and leases depend on heartbeats.
pub(super) fn give_way(stream: &SendStream) {
    // This fails only when the stream has ended.
    let _ = stream.set_priority(-1);
}

pub(super) async fn receive_request(
    stream: &mut RecvStream,
    limits: Limits,
) -> Result<PeerRequest, WireError> {
    let (frame, _) = receive(stream, limits).await?;
    Ok(PeerRequest::from_frame(&frame)?)
}

/// Receives the response, and the raw bytes that arrived after it.
pub(super) async fn receive_response(
    stream: &mut RecvStream,
) -> Result<(PeerResponse, Vec<u8>), WireError> {
    let (frame, rest) = receive(stream, LIMITS).await?;
    Ok((PeerResponse::from_frame(&frame)?, rest))
}

pub(super) async fn send_request(
    stream: &mut SendStream,
    request: &PeerRequest,
) -> Result<(), WireError> {
    let frame = request.to_frame(VERSIONS.newest())?;
    Ok(stream.write_all(&frame).await?)
}

pub(super) async fn send_response(
    stream: &mut SendStream,
    response: &PeerResponse,
) -> Result<(), WireError> {
    let frame = response.to_frame(VERSIONS.newest())?;
    Ok(stream.write_all(&frame).await?)
}
