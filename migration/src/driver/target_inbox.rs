//! Messages and links that reach the target's driver. Each link has a number.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::vec::Drain;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::{DiskPagesFound, FromSource};
use tokio::sync::{Notify, mpsc, oneshot};

use super::MAX_HEARD;
use super::hello::settle;
use super::pages::Destination;
use super::target::Prepared;
use crate::locked;
use crate::ports::FrameSink;
use crate::target::Event;
use crate::transport::{CloseCode, FrameReceiver, Peer, Receiver, TargetLink, TransportError};

/// Pause after an attempt of the source to connect again has failed.
const DOOR_PAUSE: Duration = Duration::from_millis(100);

/// In the middle of a round the driver hears of batches when this many have been applied, or with the first after this time.
/// Waking its thread for each would take a tenth of the processor time of a move.
const HELD_BATCHES: usize = 128;
const HELD_FOR: Duration = Duration::from_millis(20);

/// Something that the driver has to handle.
pub(super) enum Happening {
    Event(Event),
    /// Applied batches in one message. The driver's thread preempts the sender, and would otherwise wake for each.
    Batches(Vec<Event>),

    /// An event on the link of this number; ignored if that link has been replaced.
    FromLink(u64, Event),
    /// [`Command::Prepare`] is done; the destination is where the guest's pages go.
    Prepared(Prepared, Destination),
    /// An answer to send to the source.
    DiskPagesFound(Box<DiskPagesFound>),
    /// The disks have caught up with this round, which can now be acknowledged.
    Flushed(u32),
    /// The source closed the link of this number, because it needs nothing more from the target.
    Closed(u64),
    /// The source has connected again.
    Link(Box<TargetLink>),
}

/// The queue of happenings on the links that wait for the machine. When it is too long, the tasks
/// that read from the source pause, and QUIC's flow control holds the source back. Everything that
/// one read brings is queued regardless.
pub(super) struct Heard {
    happenings: mpsc::UnboundedReceiver<Happening>,
    backlog: Arc<Backlog>,
}

/// The sending end of [`Heard`].
#[derive(Clone)]
pub(super) struct Told {
    sender: mpsc::UnboundedSender<Happening>,
    backlog: Arc<Backlog>,
}

#[derive(Default)]
struct Backlog {
    waiting: AtomicUsize,
    room: Notify,
    held: Mutex<Held>,
    frames: OnceLock<FrameSink>,
}

impl Told {
    /// Frames bypass the driver, which may be waiting for the guest's reply to one.
    pub(super) fn deliver_frames_to(&self, sink: FrameSink) {
        self.backlog.frames.get_or_init(|| sink);
    }
}

/// Batches of which the driver has not heard yet.
#[derive(Default)]
struct Held {
    batches: Vec<Event>,
    /// Until when they may wait; `None` unless a round has begun and the source has said nothing since.
    until: Option<Instant>,
}

impl Held {
    /// Takes a batch that was applied at `now`; returns those that the driver is to hear of.
    fn batch(&mut self, applied: Event, now: Instant) -> Drain<'_, Event> {
        self.batches.push(applied);
        if self.batches.len() < HELD_BATCHES && self.until.is_some_and(|until| now < until) {
            return self.batches.drain(..0);
        }
        self.until = self.until.map(|_| now + HELD_FOR);
        self.batches.drain(..)
    }

    /// Takes note of an event of the control stream; returns the batches that were applied before it.
    fn control(&mut self, event: &Event, now: Instant) -> Drain<'_, Event> {
        let begins = matches!(event, Event::Control(FromSource::RoundBegin { .. }));
        self.until = begins.then_some(now);
        self.batches.drain(..)
    }
}

/// Creates the queue for what happens on the links to a source.
pub(super) fn hearing() -> (Told, Heard) {
    let (sender, happenings) = mpsc::unbounded_channel();
    let backlog = Arc::<Backlog>::default();
    let told = Told {
        sender,
        backlog: backlog.clone(),
    };
    let heard = Heard {
        happenings,
        backlog,
    };
    (told, heard)
}

impl Heard {
    /// The next happening; `None` when all senders are gone.
    pub(super) async fn next(&mut self) -> Option<Happening> {
        let happening = self.happenings.recv().await?;
        if self.backlog.waiting.fetch_sub(1, Ordering::AcqRel) == MAX_HEARD {
            self.backlog.room.notify_waiters();
        }
        Some(happening)
    }
}

/// A handle by which the tasks of a link report to the driver.
#[derive(Clone)]
pub(super) struct Events {
    pub(super) told: Told,
    /// The number of the link.
    pub(super) number: u64,
    pub(super) peer: Peer,
}

impl Events {
    pub(super) fn tell(&self, happening: Happening) {
        self.told.backlog.waiting.fetch_add(1, Ordering::AcqRel);
        // Without a receiver the migration has ended.
        let _ = self.told.sender.send(happening);
    }

    /// Reports a batch that was applied, perhaps later: nothing waits for it before the source says that its round ends.
    pub(super) fn tell_of_batch(&self, applied: Event) {
        self.release(locked(&self.told.backlog.held).batch(applied, Instant::now()));
    }

    /// Reports an event of the control stream, after the batches that were applied before it.
    fn tell_of_control(&self, event: Event) {
        let mut held = locked(&self.told.backlog.held);
        if !matches!(event, Event::Control(FromSource::DiskPages(_))) {
            self.release(held.control(&event, Instant::now()));
        }
        self.tell(Happening::FromLink(self.number, event));
    }

    fn release(&self, batches: Drain<'_, Event>) {
        if batches.len() > 0 {
            self.tell(Happening::Batches(batches.collect()));
        }
    }

    /// Waits until fewer than [`MAX_HEARD`] happenings wait for the machine.
    pub(super) async fn room(&self) {
        let backlog = &self.told.backlog;
        loop {
            let room = backlog.room.notified();
            if backlog.waiting.load(Ordering::Acquire) < MAX_HEARD {
                return;
            }
            room.await;
        }
    }

    /// The control stream carried something that is not a valid message.
    fn malformed(&self, error: &dyn std::error::Error) -> Happening {
        let error = CodedError::from_error(ErrorCode::PeerProtocol, error);
        tracing::warn!(%error, "protocol violation by the source");
        Happening::FromLink(self.number, Event::Malformed(error))
    }

    /// Closes the link after the source broke the protocol; the source may make another one.
    pub(super) fn link_is_useless(&self) -> Happening {
        let peer = self.peer.clone();
        tokio::spawn(async move { peer.close(CloseCode::Protocol, "").await });
        Happening::FromLink(self.number, Event::LinkLost)
    }
}

/// Accepts the links that the source makes after the first, until the sender of `shutting` is
/// dropped.
pub(super) async fn await_again(
    mut receiver: Receiver,
    sender: mpsc::UnboundedSender<Happening>,
    mut shutting: oneshot::Receiver<()>,
) -> Receiver {
    tokio::select! {
        () = take_in(&mut receiver, sender) => {}
        _ = &mut shutting => return receiver,
    }
    // No further links can be accepted; the receiver is still needed by the caller.
    let _ = shutting.await;
    receiver
}

async fn take_in(receiver: &mut Receiver, sender: mpsc::UnboundedSender<Happening>) {
    const PATIENCE: Duration = Duration::from_secs(3600);
    loop {
        match receiver.accept_resumed(PATIENCE).await {
            Ok(mut link) => {
                if let Err(error) = settle(&mut link.control).await {
                    tracing::debug!(%error, "the source came again and did not greet");
                    continue;
                }
                if sender.send(Happening::Link(Box::new(link))).is_err() {
                    return;
                }
            }
            Err(TransportError::ClosedHere) => return,
            Err(error) => {
                tracing::debug!(%error, "the source did not come again");
                tokio::time::sleep(DOOR_PAUSE).await;
            }
        }
    }
}

/// Turns the messages of the source into events, until the link ends.
pub(super) async fn listen(mut control: FrameReceiver, events: Events) {
    loop {
        events.room().await;
        let event = match control.next().await {
            Ok(frame) => match FromSource::from_frame(&frame) {
                Ok(FromSource::Frames(frames))
                    if let Some(sink) = events.told.backlog.frames.get() =>
                {
                    sink(frames);
                    continue;
                }
                Ok(message) => Event::Control(message),
                Err(error) => return events.tell(events.malformed(&error)),
            },
            Err(error @ TransportError::Frame { .. }) => {
                return events.tell(events.malformed(&error));
            }
            Err(TransportError::Closed { code, .. } | TransportError::StreamEnded { code, .. })
                if code == CloseCode::Done =>
            {
                return events.tell(Happening::Closed(events.number));
            }
            Err(error) => {
                tracing::debug!(%error, "the link to the source has ended");
                Event::LinkFailed(CodedError::from_error(ErrorCode::LinkLost, &error))
            }
        };
        let over = matches!(event, Event::LinkFailed(_));
        events.tell_of_control(event);
        if over {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPLIED: Event = Event::BatchApplied {
        round: 1,
        stream: 0,
        pages: 1,
    };

    #[test]
    fn batches_are_told_in_groups_only_while_nothing_waits_for_them() {
        let (mut held, now) = (Held::default(), Instant::now());
        assert_eq!(held.batch(APPLIED, now).len(), 1, "before a round");
        let begins = Event::Control(FromSource::RoundBegin {
            round: 1,
            pages: 99,
        });
        assert_eq!(held.control(&begins, now).len(), 0);
        assert_eq!(held.batch(APPLIED, now).len(), 1, "the first of a round");
        for _ in 1..HELD_BATCHES {
            assert_eq!(held.batch(APPLIED, now).len(), 0);
        }
        assert_eq!(held.batch(APPLIED, now).len(), HELD_BATCHES);
        assert_eq!(held.batch(APPLIED, now).len(), 0);
        let later = now + HELD_FOR;
        assert_eq!(held.batch(APPLIED, later).len(), 2);
        assert_eq!(held.batch(APPLIED, later).len(), 0);
        assert_eq!(held.control(&Event::LinkLost, later).len(), 1);
        assert_eq!(held.batch(APPLIED, later).len(), 1, "after a round");
    }
}
