//! Turns an HTTP connection into one to a console.

use std::io::{self, Read, Write};
use std::thread;

use godwit_proto::api::CONSOLE_PROTOCOL;
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::upgrade::Upgraded;
use hyper::{Method, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::{ANSWER_TIME, Client, SendError, collect, refused, request, send};
use crate::foreground::keys::{Action, Input, Keys};
use crate::foreground::terminal::RawTerminal;
use godwit_system::signals::Signals;
use godwit_system::wait::{self, Watched};

/// The most pieces of input that wait for the console.
const MAX_WAITING: usize = 16;

impl Client {
    /// Connects this terminal to the console at `path`, until the other end closes or the user
    /// leaves. If stdin is not a terminal, output continues after its end.
    pub(in super::super) fn console(&mut self, path: &str) -> Result<(), CodedError> {
        self.upgrade(path, carry)
    }

    /// Connects `local` to the stream at `path`, until both ends have closed it or one has failed.
    pub(in super::super) fn tunnel(
        &mut self,
        path: &str,
        local: std::net::TcpStream,
    ) -> Result<(), CodedError> {
        let failed = |error: io::Error| CodedError::from_error(ErrorCode::LinkLost, &error);
        local.set_nonblocking(true).map_err(failed)?;
        self.upgrade(path, async |mut stream| {
            let mut local = TcpStream::from_std(local).map_err(failed)?;
            // A connection that breaks is nothing to report: either end may do that at any time.
            let _ = copy_bidirectional(&mut local, &mut stream).await;
            Ok(())
        })
    }

    /// Turns the request for `path` into a stream, and carries that by `carry`.
    fn upgrade(
        &mut self,
        path: &str,
        carry: impl AsyncFnOnce(TokioIo<Upgraded>) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let request = request(&Method::GET, path, None, None);
        let mut request = request.map_err(|error| error.coded())?;
        for (name, value) in [
            (header::CONNECTION, "upgrade"),
            (header::UPGRADE, CONSOLE_PROTOCOL),
        ] {
            let headers = request.headers_mut();
            headers.insert(name, header::HeaderValue::from_static(value));
        }
        let (way, connection) = (&self.endpoint, &mut self.connection);
        self.runtime.block_on(async {
            let connected = async {
                let response = send(way, connection, request).await;
                let response = response.map_err(|error| error.coded())?;
                if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                    let reply = collect(response).await.map_err(|error| error.coded())?;
                    return Err(refused(&reply));
                }
                let upgraded = hyper::upgrade::on(response).await;
                upgraded.map_err(|error| SendError::Broke(error).coded())
            };
            let upgraded = timeout(ANSWER_TIME, connected).await;
            let upgraded = upgraded.unwrap_or_else(|_| Err(SendError::TimedOut.coded()))?;
            *connection = None;
            carry(TokioIo::new(upgraded)).await
        })
    }
}

/// Copies bytes both ways.
async fn carry<S: tokio::io::AsyncRead + tokio::io::AsyncWrite>(
    stream: S,
) -> Result<(), CodedError> {
    let failed = |error: io::Error| CodedError::from_error(ErrorCode::Console, &error);
    let terminal = RawTerminal::enter(&io::stdin()).map_err(failed)?;
    let escapes = terminal.is_some();
    if escapes {
        let _ = writeln!(
            io::stderr(),
            "godwit: press Ctrl-A x to detach from the console; the VM keeps running"
        );
    }
    let mut asked_to_end = watch_signals().map_err(failed)?;
    let mut input = read_stdin(escapes);
    let (mut from, mut to) = tokio::io::split(stream);
    let mut chunk = [0; 4096];
    let mut has_input = true;
    loop {
        tokio::select! {
            read = from.read(&mut chunk) => match read {
                Ok(0) => {
                    if escapes {
                        let what = "godwit: the console closed: the VM stopped, or migrated to another node";
                        let _ = write!(io::stderr(), "\r\n{what}\r\n");
                    }
                    return Ok(());
                }
                Ok(length) => {
                    let mut stdout = io::stdout();
                    let written = stdout.write_all(&chunk[..length]);
                    written.and_then(|()| stdout.flush()).map_err(failed)?;
                }
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(()),
                Err(error) => return Err(failed(error)),
            },
            typed = input.recv(), if has_input => match typed {
                // A signal also ends a console that reads no input.
                Some(Typed::Bytes(bytes)) => tokio::select! {
                    written = to.write_all(&bytes) => written.map_err(failed)?,
                    _ = &mut asked_to_end => return Ok(()),
                },
                Some(Typed::Leave) => return Ok(()),
                None => has_input = false,
            },
            _ = &mut asked_to_end => return Ok(()),
        }
    }
}

/// Ready once a signal asks the program to end. The console must end first, because a terminal must
/// not stay raw.
fn watch_signals() -> io::Result<oneshot::Receiver<()>> {
    let signals = Signals::install()?;
    let (sender, receiver) = oneshot::channel();
    thread::spawn(move || {
        // If waiting fails, signals would have no effect, so the console ends at once.
        let _ = wait::ready([Watched::readable(&signals)], None);
        let _ = sender.send(());
    });
    Ok(receiver)
}

/// The user's input.
enum Typed {
    Bytes(Vec<u8>),
    Leave,
}

/// Reads stdin in a thread of its own, which ends with stdin or with the program.
fn read_stdin(escapes: bool) -> mpsc::Receiver<Typed> {
    let (sender, receiver) = mpsc::channel(MAX_WAITING);
    thread::spawn(move || {
        let mut keys = Keys::default();
        let mut chunk = [0; 4096];
        loop {
            let typed = match io::stdin().read(&mut chunk) {
                Ok(0) => return,
                Ok(length) if escapes => keys.read(&chunk[..length]),
                Ok(length) => vec![Input::Guest(chunk[..length].to_vec())],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => return,
            };
            for input in typed {
                let typed = match input {
                    Input::Guest(bytes) => Typed::Bytes(bytes),
                    Input::Do(Action::Leave) => Typed::Leave,
                    // The other keys control only guests in the foreground.
                    Input::Do(_) => continue,
                };
                if sender.blocking_send(typed).is_err() {
                    return;
                }
            }
        }
    });
    receiver
}
