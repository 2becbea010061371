//! A port of this machine for the screen of a guest in the foreground.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use godwit_guest::guest_process::guest_slot::GuestSlot;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::ConsoleKind;
use godwit_system::own_user::OwnPort;

use crate::cli::common::output::Output;

/// The ports that VNC viewers try.
pub(crate) const VNC_PORTS: std::ops::Range<u16> = 5900..6000;
/// The pause after a connection that could not be accepted, for want of file descriptors for instance.
const AGAIN: Duration = Duration::from_millis(200);

/// Listens on `port`, or on the first free one for VNC viewers.
pub(crate) fn bind(port: Option<u16>) -> Result<OwnPort, CodedError> {
    let bound = match port {
        Some(port) => OwnPort::bind([port]),
        None => OwnPort::bind(VNC_PORTS),
    };
    bound.map_err(|error| {
        let port = port.map_or("any VNC port".into(), |port| format!("port {port}"));
        CodedError::new(
            ErrorCode::Usage,
            format!("cannot listen on {port}: {error}"),
        )
        .with_fix("choose another port, or 0 for any free port")
    })
}

/// Connects viewers to the guest's screen for as long as the process runs.
pub(crate) fn serve(port: OwnPort, machine: Arc<GuestSlot>, output: Output) -> io::Result<()> {
    let address = port.address();
    output.say(&format!(
        "VNC console: vncviewer {}::{}",
        address.ip(),
        address.port()
    ));
    let accept = move || {
        loop {
            match port.accept() {
                Ok(Some(viewer)) => {
                    // The calls for both kinds of sockets are the same.
                    let viewer = UnixStream::from(OwnedFd::from(viewer));
                    if let Err(error) = machine.attach(ConsoleKind::Screen, viewer) {
                        tracing::warn!(%error, "cannot serve a VNC client");
                    }
                }
                Ok(None) => tracing::warn!("rejected a VNC connection from another user"),
                Err(_) => thread::sleep(AGAIN),
            }
        }
    };
    let thread = thread::Builder::new().name("viewers".into());
    thread.spawn(accept).map(drop)
}
