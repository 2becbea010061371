//! `godwit vm screen`: a guest's screen in a VNC viewer.

use std::env;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use clap::Args;
use godwit_client::Channel;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::forward::carry_all;
use super::name::Name;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::{Reach, Session};
use crate::foreground::screen;

/// Programs that show a screen, with the beginning and the end of their argument around the port.
const VIEWERS: [(&str, &str); 3] = [
    ("remote-viewer", "vnc://127.0.0.1:"),
    ("vncviewer", "127.0.0.1::"),
    ("xtigervncviewer", "127.0.0.1::"),
];

/// Show the screen of a UEFI or BIOS VM in a VNC viewer
///
/// Listens on 127.0.0.1 until Ctrl-C, and accepts connections from the current user only. On a desktop, opens
/// remote-viewer or vncviewer if one is installed. The viewer stays connected when the VM migrates.
#[derive(Args, Debug)]
pub(super) struct Screen {
    #[command(flatten)]
    guest: Name,
    /// Port to listen on [default: the first free port from 5900]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Do not open a viewer
    #[arg(long)]
    no_viewer: bool,
}

impl Screen {
    pub(super) fn run(&self, session: &mut Session, reach: &Reach) -> Result<(), CodedError> {
        let guest = self.guest.lookup(session, Purpose::Use)?;
        if guest.firmware.is_none() {
            let text = format!("VM {} has no screen: it has no firmware", guest.name);
            return Err(CodedError::new(ErrorCode::Console, text)
                .with_fix("use its serial port: `godwit vm console`"));
        }
        let port = screen::bind(self.port)?;
        let address = port.address();
        session.say(&format!(
            "VNC console of VM {}: vncviewer {}::{}; press Ctrl-C to stop",
            guest.name,
            address.ip(),
            address.port()
        ));
        if !self.no_viewer {
            open_viewer(address);
        }
        // The name may belong to another guest later, the id never does.
        carry_all(session.output, reach, &guest.id, Channel::Screen, || {
            port.accept()
        })
    }
}

/// Starts the first viewer that is installed, on a desktop.
fn open_viewer(address: SocketAddr) {
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"]
        .into_iter()
        .any(|name| env::var_os(name).is_some());
    if !has_desktop {
        return;
    }
    for (program, beginning) in VIEWERS {
        let mut viewer = Command::new(program);
        viewer.arg(format!("{beginning}{}", address.port()));
        viewer
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        if viewer.spawn().is_ok() {
            return;
        }
    }
}
