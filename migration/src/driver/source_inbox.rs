//! Messages and links that reach the source's driver.

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::frame::Frame;
use godwit_proto::migrate::{DiskPages, FromTarget};
use tokio::sync::mpsc;

use crate::source::Event;
use crate::transport::{FrameReceiver, SourceLink, TransportError};

/// Something that the driver has to handle.
pub(super) enum Happening {
    Event(Event),
    /// An event on the link of this number; ignored if that link has been replaced.
    FromLink(u64, Event),
    /// [`Command::Redial`](crate::source::Command::Redial) is done.
    Link(Box<SourceLink>),
    /// A request to send to the target.
    DiskPages(Box<DiskPages>),
}

/// Turns the messages of the target into events, until the link ends.
pub(super) async fn listen(
    mut control: FrameReceiver,
    number: u64,
    sender: mpsc::Sender<Happening>,
) {
    loop {
        let event = from_target(control.next().await);
        let over = matches!(event, Event::LinkFailed(_) | Event::Malformed(_));
        let told = sender.send(Happening::FromLink(number, event)).await;
        if told.is_err() || over {
            return;
        }
    }
}

/// The event that a frame of the target is, or the end of its stream.
pub(super) fn from_target(frame: Result<Frame, TransportError>) -> Event {
    let malformed = |error: &dyn std::error::Error| {
        let told = CodedError::from_error(ErrorCode::PeerProtocol, error);
        tracing::warn!(error = %told, "protocol violation by the target");
        Event::Malformed(told)
    };
    match frame {
        Ok(frame) => match FromTarget::from_frame(&frame) {
            Ok(message) => Event::Control(message),
            Err(error) => malformed(&error),
        },
        Err(error @ TransportError::Frame { .. }) => malformed(&error),
        Err(error) => {
            tracing::debug!(%error, "the link to the target has ended");
            Event::LinkFailed(CodedError::from_error(ErrorCode::LinkLost, &error))
        }
    }
}
