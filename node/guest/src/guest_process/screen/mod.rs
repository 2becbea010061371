//! A guest's screen, keyboard and pointer for VNC viewers (RFB protocol, RFC 6143).
//!
//! Each viewer has a thread, which compares the picture with the one that the viewer has. A process that can open the stream
//! may see, type and click: no password of this protocol would add to that.

mod input;
mod keys;
mod mouse;
mod pixels;
mod rfb;
#[cfg(test)]
mod tests;
mod wire;

use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::wait::Flag;
use godwit_vmm::guest::Screen;

use crate::locked;

/// The most viewers of a guest at once. Each needs memory for two pictures.
const MOST_VIEWERS: usize = 4;

/// The viewers of a guest.
pub(super) struct Viewers {
    screen: Screen,
    count: Arc<AtomicUsize>,
    /// For each session, the flag that hands it over.
    sessions: Mutex<Vec<Weak<Flag>>>,
}

impl Viewers {
    pub(super) fn new(screen: Screen) -> Self {
        Self {
            screen,
            count: Arc::default(),
            sessions: Mutex::default(),
        }
    }

    /// Whether another viewer may connect.
    pub(super) fn have_room(&self) -> Result<(), CodedError> {
        match self.count.load(Ordering::Acquire) {
            MOST_VIEWERS.. => Err(full()),
            _ => Ok(()),
        }
    }

    /// Serves a viewer until it leaves or the guest ends. A session has a `state`.
    pub(super) fn attach(
        &self,
        stream: UnixStream,
        state: Option<Vec<u8>>,
    ) -> Result<(), CodedError> {
        let place = Place::take(&self.count).ok_or_else(full)?;
        let screen = self.screen.clone();
        let failed = |error: std::io::Error| {
            CodedError::new(ErrorCode::Console, "cannot serve the VNC client")
                .with_fix(error.to_string())
        };
        let handover = Arc::new(Flag::new().map_err(failed)?);
        if state.is_some() {
            self.sessions().push(Arc::downgrade(&handover));
        }
        let serve = move || {
            let _place = place;
            if let Err(error) = rfb::serve(&stream, &screen, state.as_deref(), &handover) {
                tracing::info!(%error, "VNC client disconnected");
            }
        };
        let spawned = thread::Builder::new().name("screen".into()).spawn(serve);
        spawned.map(drop).map_err(failed)
    }

    /// Ends each session after its current message, without waiting for that.
    pub(super) fn hand_over(&self) {
        for flag in self.sessions().iter().filter_map(Weak::upgrade) {
            flag.raise();
        }
    }

    pub(super) fn has_sessions(&self) -> bool {
        !self.sessions().is_empty()
    }

    fn sessions(&self) -> MutexGuard<'_, Vec<Weak<Flag>>> {
        let mut sessions = locked(&self.sessions);
        sessions.retain(|flag| flag.strong_count() > 0);
        sessions
    }
}

fn full() -> CodedError {
    let text = format!("too many VNC clients: {MOST_VIEWERS} are already connected to this VM");
    CodedError::new(ErrorCode::Console, text).with_fix("disconnect one of them")
}

/// A viewer's place among [`MOST_VIEWERS`].
struct Place(Arc<AtomicUsize>);

impl Place {
    fn take(count: &Arc<AtomicUsize>) -> Option<Self> {
        let next = |taken| (taken < MOST_VIEWERS).then_some(taken + 1);
        let taken = count.try_update(Ordering::AcqRel, Ordering::Acquire, next);
        taken.ok().map(|_| Self(count.clone()))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
