//! One client of a guest process: its hello, then its requests, until it leaves or the guest ends.

use std::os::unix::net::UnixStream;
use std::sync::Arc;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::MigrationId;
use godwit_proto::process::{
    ConsoleKind, ConsoleSession, ExitReason, HandedTap, REQUEST_LIMITS, Request, Response, VERSIONS,
};
use godwit_vmm::guest::{InheritedResources, PointInTime};

use super::connection::{Connection, ConnectionError, Received};
use super::guest_slot::GuestSlot;
use super::{capture, handover};

/// Serves a client until it leaves or the guest ends.
///
/// # Errors
/// Why the client was disconnected.
pub(super) fn serve(stream: UnixStream, machine: &Arc<GuestSlot>) -> Result<(), ConnectionError> {
    let mut connection = Connection::new(stream, REQUEST_LIMITS)?;
    let settled = connection.receive_hello(VERSIONS);
    // A client without a common version gets the hello too, and so learns this build's versions.
    if !matches!(settled, Err(ConnectionError::Closed)) {
        connection.send_hello(VERSIONS)?;
    }
    let version = *settled.as_ref().unwrap_or(&VERSIONS.newest());
    match settled.and_then(|version| requests(&mut connection, version, machine)) {
        Ok(End::Left) => Ok(()),
        Ok(End::Guest(reason)) => respond(&mut connection, version, &Response::Exited(reason)),
        Ok(End::Console(which)) => {
            attach(connection, version, |stream| machine.attach(which, stream))
        }
        Ok(End::Session(session)) => attach(connection, version, |stream| {
            machine.attach_session(*session, stream)
        }),
        Ok(End::Capture(disks)) => Ok(capture::serve(
            &connection.into_stream().0,
            &disks,
            machine.ended(),
        )?),
        Ok(End::HandOver(inherited, left_by)) => {
            hand_over(connection, version, &inherited, left_by)
        }
        Err(error) => {
            if error.code() == ErrorCode::PeerProtocol {
                // The client may not read this. The error that is returned is the one that counts.
                let _ = respond(&mut connection, version, &Response::Error(error.coded()));
            }
            Err(error)
        }
    }
}

/// Tells a client that there is no place for it, without waiting for the client.
pub(super) fn turn_away(stream: UnixStream, places: usize) {
    let error = CodedError::new(
        ErrorCode::Other,
        format!("too many clients: {places} are already connected to the VM process"),
    )
    .with_fix("disconnect one of them");
    let told = Connection::new(stream, REQUEST_LIMITS).map_err(ConnectionError::from);
    // The buffer of a new socket has room for two small frames.
    let told = told.and_then(|mut connection| {
        connection.send_hello(VERSIONS)?;
        respond(&mut connection, VERSIONS.newest(), &Response::Error(error))
    });
    tracing::warn!(
        places,
        told = told.is_ok(),
        "rejected a client: connection limit reached"
    );
}

/// Why the requests of a client ended.
enum End {
    /// The client left.
    Left,
    /// The guest ended.
    Guest(ExitReason),
    /// The client attaches to a console.
    Console(ConsoleKind),
    /// The client attaches to a console, and follows the VM.
    Session(Box<ConsoleSession>),
    /// The client reads the disks as they were.
    Capture(Vec<PointInTime>),
    /// The client takes over the guest's memory and taps, or the memory that the guest left by a
    /// migration.
    HandOver(InheritedResources, Option<MigrationId>),
}

fn requests(
    connection: &mut Connection,
    version: u16,
    machine: &Arc<GuestSlot>,
) -> Result<End, ConnectionError> {
    loop {
        let frame = match connection.receive(Some(machine.ended()), None)? {
            Received::Frame(frame) => frame,
            Received::Closed => return Ok(End::Left),
            Received::Woken => {
                let reason = machine.exit_reason();
                return Ok(End::Guest(reason.unwrap_or(ExitReason::Stopped)));
            }
        };
        let request = Request::from_frame(&frame)?;
        // Freeing the memory of a VM that has left takes long, and can wait until the client has the report.
        let _memory = matches!(request, Request::Migrate(_)).then(|| machine.hold_memory());
        // Tells the client that it may send the files of its request, and receives them.
        let mut take_files = |count| -> Result<_, ConnectionError> {
            respond(connection, version, &Response::Ok)?;
            Ok(connection.aside(|stream| handover::take(stream, count))?)
        };
        let response = match request {
            Request::AttachConsole { which } => match machine.can_attach(which) {
                Ok(()) => return Ok(End::Console(which)),
                Err(error) => Response::Error(error),
            },
            Request::ConsoleSession(session) => match machine.can_attach_session(session.which) {
                Ok(()) => return Ok(End::Session(session)),
                Err(error) => Response::Error(error),
            },
            Request::HandOver => match machine.inherited() {
                Ok((inherited, left_by)) => return Ok(End::HandOver(inherited, left_by)),
                Err(error) => Response::Error(error),
            },
            Request::ShareMemory => match machine.share_memory() {
                Ok(memory) => return Ok(End::HandOver(memory, None)),
                Err(error) => Response::Error(error),
            },
            Request::TakeMemory => {
                machine.keep_shared_memory(take_files(1)?.remove(0));
                Response::Ok
            }
            Request::TakeTaps { taps } => match machine.can_take_taps(&taps) {
                Ok(queues) => {
                    let queues = take_files(queues)?;
                    machine.take_taps(taps, queues);
                    Response::Ok
                }
                Err(error) => Response::Error(error),
            },
            Request::SnapshotInto => match machine.can_snapshot() {
                Ok(()) => {
                    let files = take_files(2)?;
                    let written = machine.snapshot_into(&files[0], &files[1]);
                    written.map_or_else(Response::Error, Response::Snapshot)
                }
                Err(error) => Response::Error(error),
            },
            Request::Capture { memory } => match machine.disk_count() {
                Ok(disks) => {
                    let mut files = take_files(disks + usize::from(memory))?;
                    let memory = files.split_off(disks);
                    match machine.capture(files, memory.first()) {
                        Ok((disks, captured)) => {
                            let text =
                                serde_json::to_string(&captured).map_err(std::io::Error::from)?;
                            respond(connection, version, &Response::Json(text))?;
                            return Ok(End::Capture(disks));
                        }
                        Err(error) => Response::Error(error),
                    }
                }
                Err(error) => Response::Error(error),
            },
            Request::CreateFromMemory(spec) => {
                let files = take_files(1)?;
                machine
                    .create_from_memory(&spec, &files[0])
                    .map_or_else(Response::Error, |()| Response::Ok)
            }
            Request::Control(control) => {
                let receive = |count| {
                    respond(connection, version, &Response::Ok).map_err(std::io::Error::other)?;
                    connection.aside(|stream| handover::take(stream, count))
                };
                machine
                    .control(*control, receive)
                    .unwrap_or_else(Response::Error)
            }
            request => machine.serve(request),
        };
        if let Response::Exited(reason) = response {
            return Ok(End::Guest(reason));
        }
        respond(connection, version, &response)?;
    }
}

fn attach(
    mut connection: Connection,
    version: u16,
    to_console: impl FnOnce(UnixStream) -> Result<(), CodedError>,
) -> Result<(), ConnectionError> {
    respond(&mut connection, version, &Response::Ok)?;
    let (stream, rest) = connection.into_stream();
    if !rest.is_empty() {
        tracing::info!(
            bytes = rest.len(),
            "a client sent console input before it was attached"
        );
        return Ok(());
    }
    if let Err(error) = to_console(stream) {
        // The guest ended just now; the client sees that its stream is closed.
        tracing::info!(%error, "cannot attach the console");
    }
    Ok(())
}

fn hand_over(
    mut connection: Connection,
    version: u16,
    inherited: &InheritedResources,
    left_by: Option<MigrationId>,
) -> Result<(), ConnectionError> {
    let taps = inherited.taps.as_deref().unwrap_or_default();
    let response = Response::HandedOver {
        taps: taps
            .iter()
            .map(|(id, queues)| HandedTap {
                id: id.clone(),
                queues: queues.len() as u16,
            })
            .collect(),
        left_by,
    };
    respond(&mut connection, version, &response)?;
    let queues = taps.iter().flat_map(|(_, queues)| queues);
    let files = std::iter::once(&inherited.memory).chain(queues);
    let (stream, _) = connection.into_stream();
    Ok(handover::send(&stream, files)?)
}

fn respond(
    connection: &mut Connection,
    version: u16,
    response: &Response,
) -> Result<(), ConnectionError> {
    connection.send(&response.to_frame(version)?)
}
