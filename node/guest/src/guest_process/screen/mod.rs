//! A guest's screen, keyboard and pointer for VNC viewers (RFB protocol, RFC 6143).
//!
//! Each viewer has a thread, which compares the picture with the one that the viewer has. A process that can open the stream
//! may see, type and click: no password of this protocol would add to that.

mod keys;
mod mouse;
mod pixels;
mod rfb;
#[cfg(test)]
mod tests;

use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_vmm::guest::Screen;

/// The most viewers of a guest at once. Each needs memory for two pictures.
const MOST_VIEWERS: usize = 4;

/// The viewers of a guest.
pub(super) struct Viewers {
    screen: Screen,
    count: Arc<AtomicUsize>,
}

impl Viewers {
    pub(super) fn new(screen: Screen) -> Self {
        Self {
            screen,
            count: Arc::default(),
        }
    }

    /// Whether another viewer may connect.
    pub(super) fn have_room(&self) -> Result<(), CodedError> {
        match self.count.load(Ordering::Acquire) {
            MOST_VIEWERS.. => Err(full()),
            _ => Ok(()),
        }
    }

    /// Serves a viewer until it leaves or the guest ends.
    pub(super) fn attach(&self, stream: UnixStream) -> Result<(), CodedError> {
        let place = Place::take(&self.count).ok_or_else(full)?;
        let screen = self.screen.clone();
        let serve = move || {
            let _place = place;
            if let Err(error) = rfb::serve(&stream, &screen) {
                tracing::info!(%error, "VNC client disconnected");
            }
        };
        let spawned = thread::Builder::new().name("screen".into()).spawn(serve);
        spawned.map(drop).map_err(|error| {
            CodedError::new(ErrorCode::Console, "cannot serve the VNC client")
                .with_fix(error.to_string())
        })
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
        let taken = count.fetch_update(Ordering::AcqRel, Ordering::Acquire, next);
        taken.ok().map(|_| Self(count.clone()))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
