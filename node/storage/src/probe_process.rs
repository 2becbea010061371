//! Makes the calls of the disk probes in a separate process (HLT-02).
//!
//! A process with a thread that waits for a hanging disk can neither exit nor replace itself, and keeps its sockets. So in the
//! daemon, a probe would prevent a restart. Each request has two descriptors: the file, and a pipe for the error number.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Direct I/O needs a buffer and a length that are multiples of the largest sector size.
const SECTOR_BYTES: usize = 4096;

/// The daemon's end of `godwit disk-probe`, which is started on demand and exits with the daemon.
#[derive(Debug)]
pub struct ProbeProcess {
    program: PathBuf,
    socket: Mutex<Option<UnixStream>>,
}

impl ProbeProcess {
    /// `program` is the `godwit` binary.
    #[must_use]
    pub const fn new(program: PathBuf) -> Self {
        Self {
            program,
            socket: Mutex::new(None),
        }
    }

    /// The main function of the process.
    pub fn main() -> ExitCode {
        while let Some([file, pipe]) = receive(io::stdin().as_fd()) {
            // Without a thread, the daemon finds the pipe closed.
            let _ = thread::Builder::new().spawn(move || {
                let error = test(&file.into())
                    .err()
                    .and_then(|error| error.raw_os_error());
                let _ = File::from(pipe).write_all(&error.unwrap_or(0).to_ne_bytes());
            });
        }
        ExitCode::SUCCESS
    }

    /// Reads `file` from its disk or server, and writes zero bytes to it. That takes as long as the disk hangs.
    pub(crate) fn test(&self, file: &File) -> io::Result<()> {
        match self.request(file) {
            Ok(0) => Ok(()),
            Ok(number) => Err(io::Error::from_raw_os_error(number)),
            Err(error) => {
                tracing::debug!(%error, "cannot use the disk probe's process; testing without it");
                test(file)
            }
        }
    }

    fn request(&self, file: &File) -> io::Result<i32> {
        let (mut reader, writer) = io::pipe()?;
        {
            let mut current = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
            let socket = current.take().map_or_else(|| self.start(), Ok)?;
            send(&socket, &[file.as_fd(), writer.as_fd()])?;
            *current = Some(socket);
        }
        drop(writer);
        let mut number = [0; 4];
        reader.read_exact(&mut number)?;
        Ok(i32::from_ne_bytes(number))
    }

    fn start(&self) -> io::Result<UnixStream> {
        let (own, other) = UnixStream::pair()?;
        let mut child = Command::new(&self.program)
            .arg("disk-probe")
            .current_dir("/")
            .stdin(OwnedFd::from(other))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let builder = thread::Builder::new().name("probe-reaper".into());
        builder.spawn(move || child.wait())?;
        Ok(own)
    }
}

fn send(socket: &UnixStream, descriptors: &[BorrowedFd<'_>; 2]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(descriptors));
    let byte = [IoSlice::new(&[0])];
    retry_on_intr(|| sendmsg(socket, &byte, &mut ancillary, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// `None` once the daemon has exited.
fn receive(socket: BorrowedFd<'_>) -> Option<[OwnedFd; 2]> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let mut byte = [IoSliceMut::new(&mut byte)];
    retry_on_intr(|| recvmsg(socket, &mut byte, &mut ancillary, RecvFlags::empty())).ok()?;
    let RecvAncillaryMessage::ScmRights(mut descriptors) = ancillary.drain().next()? else {
        return None;
    };
    Some([descriptors.next()?, descriptors.next()?])
}

fn test(file: &File) -> io::Result<()> {
    let mut buffer = vec![0; 2 * SECTOR_BYTES];
    let start = buffer.as_ptr().align_offset(SECTOR_BYTES);
    let read = fcntl_setfl(file, OFlags::DIRECT)
        .map_err(io::Error::from)
        .and_then(|()| file.read_at(&mut buffer[start..start + SECTOR_BYTES], 0));
    fcntl_setfl(file, OFlags::empty())?;
    match read {
        // Some file systems have no direct I/O.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => {
            file.read_at(&mut buffer, 0)
        }
        read => read,
    }?;
    file.write_at(&[], 0).map(drop)
}
