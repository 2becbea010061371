//! The protocol between the daemon and a process that has replicas: a VM process, or a replica's server.
//!
//! Each connection to the process's [`SOCKET`] carries one byte with the descriptors of [`ReplicaFiles`] if there are any, an
//! [`Order`] as JSON, and then a [`Status`] as JSON in return. Both describe the whole state, so the daemon may restart at any time.
//! Processes outlive upgrades: a new field must have a default.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use godwit_proto::cluster::{ReplicaId, ReplicaProblem, ReplicaServer, Replication, WriterReport};
use godwit_proto::id::{Epoch, VolumeId};
use godwit_system::unix_path;
use godwit_system::wait::{self, Watched};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The name of the socket in the process's directory.
pub const SOCKET: &str = "mirror.sock";
const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_MESSAGE_BYTES: u64 = 256 << 10;

/// The open files of a replica.
#[derive(Debug)]
pub struct ReplicaFiles {
    /// The data.
    pub data: File,
    /// The data, opened again for the guest: the kernel reports a write error only once to each open file.
    pub guest_data: File,
    /// The metadata.
    pub metadata: File,
}

/// The committed state of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The volume.
    pub volume: VolumeId,
    /// Its replicas.
    pub replication: Replication,
    /// Its size.
    #[serde(default)]
    pub size_bytes: u64,
    /// The limit for each resync, in bytes per second.
    pub resync_rate: Option<u64>,
    /// The replicas whose pools use direct I/O.
    #[serde(default)]
    pub direct_io: Vec<ReplicaId>,
    /// The epoch of the VM process that gets this order.
    pub epoch: Option<Epoch>,
    /// The replica whose files come with this order.
    pub files: Option<ReplicaId>,
    /// This node's replicas that cannot be used. The log may not have that yet.
    pub problems: Vec<(ReplicaId, ReplicaProblem)>,
    /// Whether the log accepts the drop of a primary (REP-33).
    #[serde(default)]
    pub may_detach: bool,
    /// How to treat digests. `None` below feature level 5.
    #[serde(default)]
    pub digests: Option<DigestOrder>,
}

/// A part of [`Order`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestOrder {
    /// How long a region must be idle before it gets a digest. `None` leaves that to scrubs.
    pub idle_time: Option<Duration>,
    /// Whether the writer may read for that now.
    pub has_turn: bool,
    /// Whether the guest's reads are checked (DIG-08).
    pub verifies_reads: bool,
}

/// A primary that has not finished a call for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    /// The writer's term.
    pub term: u64,
    /// The device number of the primary's file system.
    pub device: u64,
    /// The time without progress.
    pub time: Duration,
    /// Whether another in-sync replica has just written and synced, so that the VM could continue on it.
    pub has_spare: bool,
}

impl Stall {
    /// A disk hangs if it makes no progress for this long.
    pub const HANG_TIME: Duration = Duration::from_secs(2);
    /// No call may take longer, even if others end. Linux guests time a request out after 30 s.
    pub const LIMIT: Duration = Duration::from_secs(20);
}

/// What a process needs from the daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// What to propose, each with the writer's term.
    pub reports: Vec<(u64, WriterReport)>,
    /// A replica whose files the process lacks.
    pub needs_files: Option<ReplicaId>,
    /// Whether the writer has repaired a read since the last status (REP-24).
    pub needs_scrub: bool,
    /// Whether the writer has digests to record, and needs a [turn](DigestOrder::has_turn). `None` without an open writer.
    pub wants_to_record: Option<bool>,
    /// Whether more reports will follow soon.
    pub is_busy: bool,
    /// Whether it has no work, and tells its [subscribers](crate::idle::subscribe) when that changes.
    pub is_idle: bool,
    /// Why the process cannot use its primary.
    pub failure: Option<String>,
    /// The replica that has failed. A process has two during a move to another pool.
    pub failed_replica: Option<ReplicaId>,
    /// See [`Writer::equal_version`](crate::rules::Writer::equal_version).
    pub equal_version: Option<u64>,
    /// How to reach the process, if it is a server.
    pub server: Option<ReplicaServer>,
    /// Whether the process knows generations and votes. One of format version 3 does not.
    pub has_generations: bool,
    /// Present while the disk of an in-sync primary may be hanging.
    pub stall: Option<Stall>,
}

/// Sends an order to the process in `dir`.
///
/// # Errors
/// The process is gone, or does not respond in time.
pub fn call(dir: &Path, order: &Order, files: Option<&ReplicaFiles>) -> io::Result<Status> {
    let stream = unix_path::connect_at_once(&dir.join(SOCKET))?;
    set_timeouts(&stream)?;
    let descriptors = files.map(|files| {
        [
            files.data.as_fd(),
            files.guest_data.as_fd(),
            files.metadata.as_fd(),
        ]
    });
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if let Some(descriptors) = &descriptors {
        ancillary.push(SendAncillaryMessage::ScmRights(descriptors));
    }
    sendmsg(
        &stream,
        &[IoSlice::new(&[0])],
        &mut ancillary,
        SendFlags::NOSIGNAL,
    )?;
    send(&stream, order)?;
    receive(&stream)
}

/// Starts a thread that passes the daemon's orders to `handle` for as long as the process lives.
///
/// # Errors
/// The thread cannot be created.
pub fn serve(
    listener: UnixListener,
    handle: impl Fn(Order, Option<ReplicaFiles>) -> Status + Send + 'static,
) -> io::Result<()> {
    let respond = move || {
        wait::ready([Watched::readable(&listener)], None)?;
        let (stream, _) = listener.accept()?;
        set_timeouts(&stream)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut first = [0];
        recvmsg(
            &stream,
            &mut [IoSliceMut::new(&mut first)],
            &mut ancillary,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        if first == [crate::idle::SUBSCRIBE] {
            return crate::idle::add_subscriber(stream);
        }
        let files = ancillary.drain().find_map(|message| {
            let RecvAncillaryMessage::ScmRights(descriptors) = message else {
                return None;
            };
            let mut files = descriptors.map(File::from);
            Some(ReplicaFiles {
                data: files.next()?,
                guest_data: files.next()?,
                metadata: files.next()?,
            })
        });
        send(&stream, &handle(receive(&stream)?, files))
    };
    let run = move || loop {
        if let Err(error) = respond() {
            tracing::debug!(%error, "cannot respond to the daemon");
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    std::thread::Builder::new()
        .name("mirror-control".into())
        .spawn(run)
        .map(drop::<std::thread::JoinHandle<()>>)
}

fn set_timeouts(stream: &UnixStream) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?)?;
    stream.shutdown(Shutdown::Write)
}

fn receive<T: DeserializeOwned>(stream: &UnixStream) -> io::Result<T> {
    let (mut bytes, mut buffer, began) = (Vec::new(), [0; 4096], Instant::now());
    let mut stream = stream.take(MAX_MESSAGE_BYTES);
    while began.elapsed() < TIMEOUT {
        match stream.read(&mut buffer)? {
            0 => return Ok(serde_json::from_slice(&bytes)?),
            length => bytes.extend(&buffer[..length]),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}
