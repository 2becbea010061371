//! The control connection: the offer, and then heartbeats until one end leaves.

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::frame::Frame;
use godwit_proto::migrate::{Accept, FromSource, FromTarget, Offer, VERSIONS};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use super::{link_lost, violation};
use crate::driver::{send_message, settle};
use crate::fault::Side;
use crate::transport::{CloseCode, Framed, Peer, TransportError, Tuning};

/// How long the standby may take to build the VM.
const OFFER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an end waits for its last message to arrive.
const GOODBYE_TIMEOUT: Duration = Duration::from_millis(250);

/// What one end tells the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Signal {
    /// It is alive. A standby has applied this checkpoint.
    Alive(u64),
    /// It ends the stream on purpose; without an error if that is planned.
    Goodbye(Option<CodedError>),
    /// It leaves without a goodbye, after which a standby takes over.
    Lost(CodedError),
}

/// What happens on the control connection.
#[derive(Debug)]
pub enum Event {
    /// The time between two heartbeats has passed.
    Tick,
    /// From the other end.
    Heard(Signal),
}

/// The settings of a link whose ends give up on each other after `timeout`. The transport waits longer than they do.
#[must_use]
pub fn tuning(timeout: Duration) -> Tuning {
    let limit = (2 * timeout).clamp(Duration::from_secs(15), Duration::from_secs(600));
    Tuning {
        protocol: b"godwit-standby/1",
        bulk_streams: 1,
        bulk_connections: 1,
        stream_window_bytes: 8 << 20,
        keep_alive: Duration::from_secs(2),
        dead_after: limit,
        stall_limit: limit,
        ..Tuning::default()
    }
}

/// Offers the VM, and waits until the standby has built it and accepts it.
///
/// # Errors
/// The standby's reason for rejecting it, or the link failed.
pub async fn send_offer(control: &mut Framed, offer: &Offer) -> Result<Accept, CodedError> {
    settle(control).await?;
    to_standby(control, FromSource::Offer(Box::new(offer.clone()))).await?;
    let frame = control.receiver.receive(OFFER_TIMEOUT).await;
    match FromTarget::from_frame(&frame.map_err(|error| link_lost(&error))?) {
        Ok(FromTarget::Accept(accept)) => Ok(accept),
        Ok(FromTarget::Abort(error)) => Err(error),
        _ => Err(violation("expected a response to the offer")),
    }
}

/// Waits for the primary's offer.
///
/// # Errors
/// It sent something else, or the link failed.
pub async fn receive_offer(control: &mut Framed) -> Result<Offer, CodedError> {
    settle(control).await?;
    let frame = control.receiver.receive(OFFER_TIMEOUT).await;
    match FromSource::from_frame(&frame.map_err(|error| link_lost(&error))?) {
        Ok(FromSource::Offer(offer)) => Ok(*offer),
        _ => Err(violation("expected an offer")),
    }
}

/// Accepts the offer, unless there is a `rejection`.
///
/// # Errors
/// The rejection, or the link failed.
pub async fn answer_offer(
    control: &mut Framed,
    rejection: Option<CodedError>,
) -> Result<(), CodedError> {
    let Some(error) = rejection else {
        let accept = Accept {
            reads_disks: true,
            ..Accept::default()
        };
        return to_primary(control, FromTarget::Accept(accept)).await;
    };
    say_goodbye(Side::Target, control, Some(error.clone())).await;
    Err(error)
}

/// Sends the value of `signals` whenever it changes and every `period`, until either end leaves. Then closes the whole link.
pub async fn exchange_signals(
    side: Side,
    (mut control, peer): (Framed, Peer),
    period: Duration,
    mut signals: watch::Receiver<Signal>,
    mut report: impl FnMut(Event),
) {
    let mut ticks = interval(period.max(Duration::from_millis(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            frame = control.receiver.next() => {
                let signal = decode(side, frame);
                let is_alive = matches!(signal, Signal::Alive(_));
                report(Event::Heard(signal));
                if is_alive {
                    continue;
                }
                break;
            }
            changed = signals.changed() => if changed.is_err() {
                break;
            },
            _ = ticks.tick() => report(Event::Tick),
        }
        let signal = signals.borrow_and_update().clone();
        let sent = match (signal, side) {
            (Signal::Alive(nonce), Side::Source) => {
                to_standby(&mut control, FromSource::Ping { nonce }).await
            }
            (Signal::Alive(nonce), Side::Target) => {
                to_primary(&mut control, FromTarget::Pong { nonce }).await
            }
            (Signal::Goodbye(error), _) => {
                say_goodbye(side, &mut control, error).await;
                return peer.leave().await;
            }
            (Signal::Lost(_), _) => break,
        };
        if let Err(error) = sent {
            // The receiver reports the end of the link, after any goodbye that is still unread.
            tracing::debug!(%error, "cannot send a heartbeat");
        }
    }
    peer.close(CloseCode::Abandoned, "").await;
}

fn decode(side: Side, frame: Result<Frame, TransportError>) -> Signal {
    let frame = match frame {
        Ok(frame) => frame,
        Err(TransportError::Closed {
            code: CloseCode::Done,
            ..
        }) => return Signal::Goodbye(None),
        Err(error) => return Signal::Lost(link_lost(&error)),
    };
    let error = match side {
        Side::Source => match FromTarget::from_frame(&frame) {
            Ok(FromTarget::Pong { nonce }) => return Signal::Alive(nonce),
            Ok(FromTarget::Abort(error)) => error,
            _ => violation("expected a heartbeat"),
        },
        Side::Target => match FromSource::from_frame(&frame) {
            Ok(FromSource::Ping { nonce }) => return Signal::Alive(nonce),
            Ok(FromSource::Abort(error)) => error,
            _ => violation("expected a heartbeat"),
        },
    };
    Signal::Goodbye((error.code() != ErrorCode::Cancelled).then_some(error))
}

/// A goodbye that is lost can only cause a takeover, which is safe.
async fn say_goodbye(side: Side, control: &mut Framed, error: Option<CodedError>) {
    let error =
        error.unwrap_or_else(|| CodedError::new(ErrorCode::Cancelled, "the standby was removed"));
    let sent = match side {
        Side::Source => to_standby(control, FromSource::Abort(error)).await,
        Side::Target => to_primary(control, FromTarget::Abort(error)).await,
    };
    if sent.is_ok() {
        control.sender.finish_within(GOODBYE_TIMEOUT).await;
    }
}

pub(super) async fn to_standby(
    control: &mut Framed,
    message: FromSource,
) -> Result<(), CodedError> {
    let payload = message.to_payload(VERSIONS.newest());
    let sent = send_message(&mut control.sender, FromSource::FRAME_KIND, payload).await;
    sent.map_err(|error| link_lost(&*error))
}

pub(super) async fn to_primary(
    control: &mut Framed,
    message: FromTarget,
) -> Result<(), CodedError> {
    let payload = message.to_payload(VERSIONS.newest());
    let sent = send_message(&mut control.sender, FromTarget::FRAME_KIND, payload).await;
    sent.map_err(|error| link_lost(&*error))
}
