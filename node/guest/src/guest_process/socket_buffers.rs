//! Full buffers for the UDP sockets of a jailed VM process (PROC-32).
//!
//! Only a privileged process can exceed `net.core.rmem_max`. The VM process therefore passes each new socket to its daemon,
//! which enlarges the buffers during the QUIC handshake and closes its copy. Unlike a stock of sockets from before the jail,
//! this never runs out, and the process gets no socket that belongs to root.

use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{LazyLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use godwit_migration::transport::{SOCKET_BUFFER_BYTES, delegate_buffers, enlarge_buffers};
use godwit_system::socket::{Socket, SocketError};
use godwit_system::unix_path;
use godwit_system::wait::{self, Watched};
use rustix::net::{ipproto, sockopt};

use super::handover;

/// The Unix socket in the directory of the process. The daemon connects to it, because nothing leads out of the jail.
const NAME: &str = "udp.sock";
/// How many sockets wait for a daemon that is restarting, and for how long.
const MAX_WAITING: usize = 512;
const DAEMON_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after each socket, which limits the CPU time that a compromised process can cost the daemon.
const PAUSE: Duration = Duration::from_micros(100);

/// In the VM process, before it enters its jail: passes all later sockets to the daemon.
///
/// # Errors
/// The Unix socket cannot be created in `dir`.
pub fn delegate_to_daemon(dir: &Path) -> Result<(), SocketError> {
    delegate_buffers(Box::new(delegate(Socket::bind(&dir.join(NAME))?)));
    Ok(())
}

/// In the daemon: serves the VM process in `dir` until it exits.
pub fn serve(dir: &Path) {
    let path = dir.join(NAME);
    let serve = move || {
        // Released versions and processes without a jail do not listen.
        let Ok(stream) = unix_path::connect(&path) else {
            return;
        };
        while let Ok(file) = handover::receive_one(&stream) {
            if sockopt::socket_protocol(&file) == Ok(Some(ipproto::UDP)) {
                enlarge_buffers(&OwnedFd::from(file).into(), SOCKET_BUFFER_BYTES);
            }
            thread::sleep(PAUSE);
        }
    };
    // A dedicated thread, because closing a file from an untrusted process can block.
    if let Err(error) = thread::Builder::new().name("buffers".into()).spawn(serve) {
        tracing::warn!(%error, "cannot enlarge the UDP buffers of a VM process");
    }
}

fn delegate(socket: Socket) -> impl Fn(&UdpSocket) + Send + Sync {
    // A process must have a single thread when it enters its jail.
    let queue = LazyLock::new(move || {
        let (queue, waiting) = mpsc::sync_channel::<(File, Instant)>(MAX_WAITING);
        // Without the thread the queue is closed, which is reported below.
        let _ = thread::Builder::new()
            .name("buffers".into())
            .spawn(move || {
                let mut daemon = None;
                for (udp, deadline) in waiting {
                    warn_on(pass(socket.listener(), &mut daemon, &udp, deadline));
                }
            });
        queue
    });
    move |udp| {
        warn_on(udp.try_clone().and_then(|udp| {
            let entry = (OwnedFd::from(udp).into(), Instant::now() + DAEMON_TIMEOUT);
            queue.try_send(entry).map_err(io::Error::other)
        }));
    }
}

fn pass(
    listener: &UnixListener,
    daemon: &mut Option<UnixStream>,
    udp: &File,
    deadline: Instant,
) -> io::Result<()> {
    while daemon
        .as_ref()
        .is_none_or(|daemon| handover::put(daemon, std::iter::once(udp)).is_err())
    {
        if wait::ready([Watched::readable(listener)], Some(deadline))? == [false] {
            return Err(io::ErrorKind::TimedOut.into());
        }
        *daemon = Some(listener.accept()?.0);
    }
    Ok(())
}

fn warn_on(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "the daemon did not enlarge a UDP socket's buffers; check that it is running and up to date");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_gets_its_buffers_from_a_daemon_that_has_restarted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(NAME);
        let delegate = delegate(Socket::bind(&path).unwrap());
        let earlier = UnixStream::connect(&path).unwrap();
        earlier.shutdown(std::net::Shutdown::Both).unwrap();
        let [udp, expected] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        sockopt::set_socket_recv_buffer_size(&udp, 4096).unwrap();
        enlarge_buffers(&expected, SOCKET_BUFFER_BYTES);
        delegate(&udp);
        serve(dir.path());
        let deadline = Instant::now() + DAEMON_TIMEOUT;
        while sockopt::socket_recv_buffer_size(&udp) != sockopt::socket_recv_buffer_size(&expected)
        {
            assert!(Instant::now() < deadline);
            thread::sleep(Duration::from_millis(1));
        }
    }
}
