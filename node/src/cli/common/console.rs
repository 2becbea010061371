//! Connects the terminal, or a local connection, to a VM's console or port.

use std::io::{self, Read, Write};
use std::thread;
use std::time::Duration;

use godwit_client::{Channel, Client, Stream};
use godwit_proto::api::Guest;
use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use godwit_system::signals::Signals;
use godwit_system::wait::{self, Watched};

use crate::foreground::keys::{Action, Input, Keys};
use crate::foreground::terminal::RawTerminal;

/// The most pieces of input that wait for the console.
const MAX_WAITING: usize = 16;
/// How long a closed console waits for its VM to finish migrating, and how often it checks.
const FOLLOW_TIME: Duration = Duration::from_secs(30);
const FOLLOW_POLL: Duration = Duration::from_millis(50);

/// Connects this terminal to a VM, until the other end closes or the user detaches. If stdin is not a terminal, output
/// continues after its end.
pub(crate) fn attach(client: &Client, guest: &str, channel: Channel) -> Result<(), CodedError> {
    client.block_on(carry(client, guest, channel))
}

/// Connects `local` to a VM, until both ends have closed or one has failed.
pub(crate) fn tunnel(
    client: &Client,
    guest: &str,
    channel: Channel,
    local: std::net::TcpStream,
) -> Result<(), CodedError> {
    let failed = |error: io::Error| CodedError::from_error(ErrorCode::LinkLost, &error);
    local.set_nonblocking(true).map_err(failed)?;
    client.block_on(async {
        let mut remote = client.connect(guest, channel).await?;
        let mut local = TcpStream::from_std(local).map_err(failed)?;
        // Either end may drop the connection at any time, which is not an error.
        let _ = copy_bidirectional(&mut local, &mut remote).await;
        Ok(())
    })
}

/// The console of a VM that has left the process with the epoch `left`, with its new epoch. `None` if the VM has not moved
/// to another process.
async fn follow(
    client: &Client,
    id: &str,
    channel: Channel,
    left: Option<u64>,
) -> Option<(Box<dyn Stream>, Option<u64>)> {
    loop {
        let vm = client.show::<Guest>(id).await.map_err(CodedError::from);
        if vm
            .as_ref()
            .is_err_and(|error| error.code() != ErrorCode::NoQuorum)
        {
            return None;
        }
        if let Ok(vm) = vm
            && vm.moving.is_none()
        {
            let has_moved = vm.epoch.is_some() && vm.epoch != left;
            has_moved.then_some(())?;
            if let Ok(stream) = client.connect(id, channel).await {
                return Some((stream, vm.epoch));
            }
        }
        tokio::time::sleep(FOLLOW_POLL).await;
    }
}

/// Discards input until the user detaches.
async fn until_detached(input: &mut mpsc::Receiver<Typed>) {
    while let Some(typed) = input.recv().await {
        if matches!(typed, Typed::Leave) {
            return;
        }
    }
    std::future::pending::<()>().await;
}

/// Copies bytes both ways. The node keeps the stream open through a live migration. If a console closes all the same, because
/// of an older version or an offline migration, or because that node has stopped, this connects again.
async fn carry(client: &Client, guest: &str, channel: Channel) -> Result<(), CodedError> {
    // A TCP connection survives a migration by itself.
    let mut vm = match channel {
        Channel::Serial | Channel::Virtio => client
            .show::<Guest>(guest)
            .await
            .ok()
            .map(|vm| (vm.id, vm.epoch)),
        _ => None,
    };
    let stream = client.connect(guest, channel).await?;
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
    // Output must be read while input waits, or a guest that echoes would never read more.
    let mut unsent = Vec::new();
    loop {
        tokio::select! {
            read = from.read(&mut chunk) => match read {
                Ok(length @ 1..) => {
                    let mut stdout = io::stdout();
                    let written = stdout.write_all(&chunk[..length]);
                    written.and_then(|()| stdout.flush()).map_err(failed)?;
                }
                Err(error) if error.kind() != io::ErrorKind::ConnectionReset => return Err(failed(error)),
                _ => {
                    // Piped input would continue with a gap.
                    if let Some((id, epoch)) = &mut vm && (escapes || !has_input) {
                        let followed = tokio::select! {
                            followed = timeout(FOLLOW_TIME, follow(client, id, channel, *epoch)) => followed,
                            () = until_detached(&mut input) => return Ok(()),
                            _ = &mut asked_to_end => return Ok(()),
                        };
                        if let Ok(Some((stream, new))) = followed {
                            *epoch = new;
                            let _ = write!(io::stderr(), "\r\ngodwit: reconnected; output may be missing or repeated\r\n");
                            (from, to) = tokio::io::split(stream);
                            continue;
                        }
                    }
                    if escapes {
                        let _ = write!(io::stderr(), "\r\ngodwit: the console closed\r\n");
                    }
                    return Ok(());
                }
            },
            written = to.write(&unsent), if !unsent.is_empty() => match written {
                Ok(count) => drop(unsent.drain(..count)),
                // A console that has just closed is noticed when it is read.
                Err(_) if escapes => unsent.clear(),
                Err(error) => return Err(failed(error)),
            },
            typed = input.recv(), if has_input && unsent.is_empty() => match typed {
                Some(Typed::Bytes(bytes)) => unsent = bytes,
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
