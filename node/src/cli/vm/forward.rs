//! `godwit vm forward`: carries connections to a TCP port of a guest, from any node or client.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroU16;
use std::str::FromStr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use clap::Args;
use godwit_client::Channel;
use godwit_proto::api::Guest;
use godwit_proto::codes::CodedError;

use super::name::Name;
use super::wait_for_port;
use crate::cli::common::console;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::output::Output;
use crate::cli::common::session::{Reach, Session};

/// The most connections at a time. Others wait.
const MOST: usize = 128;
/// The pause after a connection that could not be accepted, for want of file descriptors for instance.
const AGAIN: Duration = Duration::from_millis(200);

/// Forward connections to a TCP port of a VM on a NAT network
///
/// With a local port, as in 8080:80, listens on that port until Ctrl-C, on localhost only unless an address is given.
/// With only a VM port, opens a single connection and attaches it to stdin and stdout.
#[derive(Args, Debug)]
pub(super) struct Forward {
    #[command(flatten)]
    guest: Name,
    /// VM port, optionally preceded by a local port; local port 0 picks a free port
    #[arg(value_name = "[[ADDRESS:]LOCAL:]PORT")]
    port: Ports,
    /// Seconds to wait for the guest to open the port; applies only without a local port
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    wait: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ports {
    local: Option<SocketAddr>,
    guest: NonZeroU16,
}

impl FromStr for Ports {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (local, guest) = match text.rsplit_once(':') {
            Some((local, guest)) => (Some(local), guest),
            None => (None, text),
        };
        let guest = guest.parse();
        let guest = guest.map_err(|_| "use the form 80, 8080:80 or 0.0.0.0:8080:80")?;
        let local = local.map(|local| {
            let port = local.parse::<u16>();
            let loopback = port.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
            loopback.or_else(|_| local.parse::<SocketAddr>()).map_err(|_| {
                format!("invalid local port {local:?}; an address must be numeric, as in 192.0.2.1:8080 or [::1]:8080")
            })
        });
        Ok(Self {
            local: local.transpose()?,
            guest,
        })
    }
}

impl Forward {
    pub(super) fn run(&self, session: &mut Session, reach: &Reach) -> Result<(), CodedError> {
        let named = self.guest.find(session, Purpose::Use)?;
        let channel = Channel::Tcp(self.port.guest);
        let Some(local) = self.port.local else {
            let timeout = Duration::from_secs(self.wait.into());
            return wait_for_port::attach(session, &named, self.port.guest, timeout);
        };
        let guest: Guest = session.get(&named)?;
        let failed = |error: io::Error| {
            let text = format!("cannot listen on {local}: {error}");
            usage(text, "choose another local port, or 0 for any free port")
        };
        let listener = TcpListener::bind(local).map_err(failed)?;
        let local = listener.local_addr().map_err(failed)?;
        session.say(&format!(
            "forwarding {local} to port {} of VM {}; press Ctrl-C to stop",
            self.port.guest, guest.name
        ));
        let accept = || listener.accept().map(|(connection, _)| Some(connection));
        // The name may belong to another guest later, the id never does.
        carry_all(session.output, reach, &guest.id, channel, accept)
    }
}

/// Carries each connection that `accept` returns to a VM, forever.
pub(super) fn carry_all(
    output: Output,
    reach: &Reach,
    guest: &str,
    channel: Channel,
    accept: impl Fn() -> io::Result<Option<TcpStream>>,
) -> ! {
    let carried = Arc::new(());
    loop {
        if Arc::strong_count(&carried) > MOST {
            thread::sleep(AGAIN);
            continue;
        }
        let connection = match accept() {
            Ok(Some(connection)) => connection,
            Ok(None) => continue,
            Err(_) => {
                thread::sleep(AGAIN);
                continue;
            }
        };
        let (guest, reach, held) = (guest.to_owned(), reach.clone(), Arc::clone(&carried));
        let carry = move || {
            let tunnel = |client| console::tunnel(&client, &guest, channel, connection);
            if let Err(error) = reach.client().and_then(tunnel) {
                output.say(&format!("a connection was closed: {error}"));
            }
            drop(held);
        };
        let started = thread::Builder::new()
            .name("connection".into())
            .spawn(carry);
        if let Err(error) = started {
            output.say(&format!("a connection was closed: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_port_is_for_this_machine_unless_an_address_is_given() {
        let of = |text: &str| {
            text.parse::<Ports>()
                .map(|ports| (ports.local, ports.guest.get()))
        };
        let at = |address: &str| Some(address.parse().unwrap());
        assert_eq!(of("22"), Ok((None, 22)));
        assert_eq!(of("8080:80"), Ok((at("127.0.0.1:8080"), 80)));
        assert_eq!(of("0:80"), Ok((at("127.0.0.1:0"), 80)));
        assert_eq!(of("0.0.0.0:8080:80"), Ok((at("0.0.0.0:8080"), 80)));
        assert_eq!(of("[::1]:8080:80"), Ok((at("[::1]:8080"), 80)));
        for text in [
            "",
            ":80",
            "80:",
            "80:0",
            "host:80:80",
            "99999:80",
            "8080:http",
            "::1:8080:80:",
        ] {
            assert!(of(text).is_err(), "{text:?}");
        }
    }
}
