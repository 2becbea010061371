//! Runs operations in `godwit rbd-helper`. librbd waits for Ceph indefinitely, so a timeout kills the process.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use godwit_proto::codes::CodedError;
use serde::de::DeserializeOwned;

use crate::protocol::{self, Operation, Response};
use crate::{Connection, PoolStatus, attachment, disk_error};

/// The timeouts of a status request and of one other operation fit into that of an API request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const METADATA_TIMEOUT: Duration = Duration::from_secs(15);
const CLONE_TIMEOUT: Duration = Duration::from_secs(120);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(600);
/// An import may take a minute, plus the time to copy at this rate.
const MIN_BYTES_PER_SECOND: u64 = 4 << 20;

/// The operations on one Ceph pool. They block, and fail if Ceph rejects them or does not respond in time.
#[derive(Clone, Debug)]
pub struct Client {
    /// The `godwit` binary.
    pub program: PathBuf,
    /// The node's data directory, which identifies its processes in a process list.
    pub data_dir: PathBuf,
    /// The pool.
    pub connection: Connection,
}

impl Client {
    /// Checks that this host can attach images. Only the monitors must respond, because a placement group that is
    /// down must not make the whole pool unavailable.
    pub fn status(&self) -> Result<PoolStatus, CodedError> {
        attachment::mount()?;
        self.run(&Operation::Status, STATUS_TIMEOUT)
    }

    /// Checks the user's permissions, by creating, locking and removing `image`.
    pub fn check(&self, image: String) -> Result<(), CodedError> {
        self.run(&Operation::Check { image }, METADATA_TIMEOUT)
    }

    /// Creates an image with `content`.
    pub fn import(&self, image: String, content: File) -> Result<(), CodedError> {
        self.upload(&Operation::Import { image }, content)
    }

    /// Creates a clone of `base`, which is first created from `content` if it is missing.
    pub fn clone_base(
        &self,
        base: String,
        content: File,
        image: String,
        size_bytes: u64,
    ) -> Result<(), CodedError> {
        self.upload(
            &Operation::Clone {
                base,
                image,
                size_bytes,
            },
            content,
        )
    }

    /// Creates a clone of the present content of `source`, or creates nothing and returns the obstacle. After an error,
    /// [removing](Self::remove) `image` undoes what was done.
    pub fn clone_image(
        &self,
        source: String,
        image: String,
        max_ancestors: usize,
    ) -> Result<Option<String>, CodedError> {
        self.run(
            &Operation::CloneImage {
                source,
                image,
                max_ancestors,
            },
            CLONE_TIMEOUT,
        )
    }

    /// The images whose names start with `prefix`.
    pub fn list(&self, prefix: String) -> Result<Vec<String>, CodedError> {
        self.run(&Operation::List { prefix }, METADATA_TIMEOUT)
    }

    /// Sets or removes a key in the pool's metadata.
    pub fn mark(&self, key: String, is_set: bool) -> Result<(), CodedError> {
        self.run(&Operation::Mark { key, is_set }, CLONE_TIMEOUT)
    }

    /// The first [marks](Self::mark) that start with `prefix`, without it.
    pub fn marks(&self, prefix: String) -> Result<Vec<String>, CodedError> {
        self.run(&Operation::ListMarks { prefix }, METADATA_TIMEOUT)
    }

    /// Renames an image.
    pub fn rename(&self, image: String, to: String) -> Result<(), CodedError> {
        self.run(&Operation::Rename { image, to }, REMOVE_TIMEOUT)
    }

    /// Removes an image, if it exists. Its clones keep their content.
    pub fn remove(&self, image: String) -> Result<(), CodedError> {
        self.run(&Operation::Remove { image }, REMOVE_TIMEOUT)
    }

    /// Completes the removal of an image that is no longer listed, if that was interrupted.
    pub fn finish_removal(&self, image: String) -> Result<(), CodedError> {
        self.run(&Operation::FinishRemoval { image }, REMOVE_TIMEOUT)
    }

    /// Removes a base image. One that still has clones is kept, but can no longer be cloned.
    pub fn remove_base(&self, base: String) -> Result<(), CodedError> {
        self.run(&Operation::RemoveBase { base }, REMOVE_TIMEOUT)
    }

    fn upload(&self, operation: &Operation, content: File) -> Result<(), CodedError> {
        let bytes = content.metadata().map_or(0, |found| found.len());
        let timeout = Duration::from_secs(60 + bytes / MIN_BYTES_PER_SECOND);
        self.run_with(operation, timeout, content.into(), Stdio::null())
    }

    fn run<T: DeserializeOwned>(
        &self,
        operation: &Operation,
        timeout: Duration,
    ) -> Result<T, CodedError> {
        self.run_with(operation, timeout, Stdio::null(), Stdio::null())
    }

    pub(crate) fn run_with<T: DeserializeOwned>(
        &self,
        operation: &Operation,
        timeout: Duration,
        input: Stdio,
        log: Stdio,
    ) -> Result<T, CodedError> {
        let failed = |error| disk_error(format!("cannot start the Ceph client process: {error}"));
        let (socket, remote) = UnixStream::pair().map_err(failed)?;
        socket.set_read_timeout(Some(timeout)).map_err(failed)?;
        socket.set_write_timeout(Some(timeout)).map_err(failed)?;
        let mut child = Command::new(&self.program)
            .arg0("godwit")
            .args(["rbd-helper", "--data-dir"])
            .arg(&self.data_dir)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| name == "LD_LIBRARY_PATH"))
            .current_dir("/")
            .stdin(input)
            .stdout(OwnedFd::from(remote))
            .stderr(log)
            .spawn()
            .map_err(failed)?;
        let response = protocol::send(&socket, &(&self.connection, operation))
            .and_then(|()| protocol::receive::<Response<T>>(&socket));
        if matches!((&response, operation), (Ok(Ok(_)), Operation::Attach(_))) {
            let reaper = thread::Builder::new().name("rbd-reaper".into());
            reaper.spawn(move || child.wait()).map_err(failed)?;
        } else {
            // It may have exited already.
            let _ = child.kill();
            child.wait().map_err(failed)?;
        }
        match response {
            Ok(Ok(value)) => Ok(value),
            Ok(Err((text, Some(fix)))) => Err(disk_error(text).with_fix(fix)),
            Ok(Err((text, None))) => Err(disk_error(text)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let text = format!("Ceph did not respond within {} s", timeout.as_secs());
                Err(disk_error(text).with_fix(
                    "check `ceph status`, and that this node can reach the monitors and OSDs",
                ))
            }
            Err(error) => Err(disk_error(format!(
                "the Ceph client process exited without a response: {error}"
            ))
            .with_fix(
                "check that `rbd ls` works on this node with the same configuration and keyring",
            )),
        }
    }
}
