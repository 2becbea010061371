//! Snapshots. The guest process writes them to a directory; one in a jail writes them to files that the client
//! opens.

use std::fs::File;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Instant;

use godwit_proto::codes::ErrorCode;
use godwit_proto::guest::GuestSpec;
use godwit_proto::process::{Request, Response, SnapshotReport};
use godwit_vmm::guest::PartialSnapshot;

use super::{ANSWER_TIME, Client, ClientError, wrong_answer};

impl Client {
    /// Writes a snapshot to `dir`, the absolute path of a new directory.
    ///
    /// # Errors
    /// As [`Client::request`], or [`ClientError::Snapshot`]; nothing is left at `dir` then.
    pub fn snapshot(&mut self, dir: &str) -> Result<SnapshotReport, ClientError> {
        self.snapshot_unless(dir, None)
    }

    /// As [`Client::snapshot`], but stops waiting when `stop` is readable. A guest process that is not in a jail
    /// still finishes the snapshot.
    ///
    /// # Errors
    /// As [`Client::snapshot`], and [`ClientError::Interrupted`]. The connection cannot be used after
    /// that.
    pub fn snapshot_unless(
        &mut self,
        dir: &str,
        stop: Option<BorrowedFd<'_>>,
    ) -> Result<SnapshotReport, ClientError> {
        match self.request_unless(&Request::Snapshot { dir: dir.into() }, stop) {
            Err(ClientError::Refused(error)) if error.code() == ErrorCode::InJail => {
                self.snapshot_by_files(Path::new(dir), stop)
            }
            answer => report(&answer?),
        }
    }

    /// Builds a guest with the memory and the device state that a capture has written to `memory`.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn create_from_memory(
        &mut self,
        spec: &GuestSpec,
        memory: &File,
    ) -> Result<(), ClientError> {
        self.request_with_files(
            &Request::CreateFromMemory(Box::new(spec.clone())),
            [memory].into_iter(),
        )
        .map(drop)
    }

    /// Sends a request that files follow, and returns the second response.
    pub(in crate::guest_process) fn request_with_files<'a>(
        &mut self,
        request: &Request,
        files: impl Iterator<Item = &'a File>,
    ) -> Result<Response, ClientError> {
        self.send_files("a request with files", request, files)?;
        self.response()
    }

    pub(in crate::guest_process) fn into_stream(self) -> UnixStream {
        self.connection.into_stream().0
    }

    fn snapshot_by_files(
        &mut self,
        dir: &Path,
        stop: Option<BorrowedFd<'_>>,
    ) -> Result<SnapshotReport, ClientError> {
        let begin = Instant::now();
        let partial = PartialSnapshot::create(dir).map_err(Box::new)?;
        let files = [
            partial.memory().map_err(Box::new)?,
            partial.state().map_err(Box::new)?,
        ];
        self.send_files("snapshot-into", &Request::SnapshotInto, files.iter())?;
        let report = report(&self.receive(stop, ANSWER_TIME)?)?;
        partial.publish().map_err(Box::new)?;
        Ok(SnapshotReport {
            // Includes the time to sync the files, for which the guest process does not wait.
            total_ns: begin.elapsed().as_nanos() as u64,
            ..report
        })
    }
}

fn report(answer: &Response) -> Result<SnapshotReport, ClientError> {
    match answer {
        Response::Snapshot(report) => Ok(*report),
        _ => Err(wrong_answer("snapshot")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;
    use std::thread;

    use godwit_proto::codes::CodedError;
    use godwit_proto::process::{REQUEST_LIMITS, VERSIONS};

    use super::*;
    use crate::guest_process::connection::{Connection, Received};
    use crate::guest_process::handover;
    use godwit_system::wait::Flag;

    type End<'stop> = dyn Fn(&mut Connection) + Sync + 'stop;

    /// Plays a guest process in a jail: answers, takes the files, writes a part of the first, and does
    /// `then`.
    fn half_done(stream: UnixStream, then: impl FnOnce(&mut Connection)) {
        let mut connection = Connection::new(stream, REQUEST_LIMITS).unwrap();
        let version = connection.receive_hello(VERSIONS).unwrap();
        connection.send_hello(VERSIONS).unwrap();
        let refusal = Response::Error(CodedError::new(ErrorCode::InJail, "in a jail"));
        for answer in [refusal, Response::Ok] {
            let received = connection.receive(None, None).unwrap();
            assert!(matches!(received, Received::Frame(_)), "{received:?}");
            connection.send(&answer.to_frame(version).unwrap()).unwrap();
        }
        let files = connection.aside(|stream| handover::take(stream, 2));
        (&files.unwrap()[0]).write_all(b"half").unwrap();
        then(&mut connection);
    }

    #[test]
    fn a_snapshot_that_a_jailed_process_does_not_finish_leaves_nothing_behind() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("snap");
        let stop = Flag::new().unwrap();
        let full = |connection: &mut Connection| {
            let error = CodedError::new(ErrorCode::SnapshotWrite, "the disk is full");
            let answer = Response::Error(error).to_frame(VERSIONS.newest());
            connection.send(&answer.unwrap()).unwrap();
        };
        let told_to_stop = |connection: &mut Connection| {
            stop.raise();
            let left = connection.receive(None, None);
            assert!(matches!(left, Ok(Received::Closed)), "{left:?}");
        };
        let ends: [(&End<'_>, &str); 3] = [
            (&full, "the disk is full"),
            (&|_| {}, "closed"),
            (&told_to_stop, "interrupted"),
        ];
        for (end, said) in ends {
            let (ours, theirs) = UnixStream::pair().unwrap();
            thread::scope(|scope| {
                scope.spawn(|| half_done(theirs, end));
                let mut client = Client::over(ours).unwrap();
                let taken = client.snapshot_unless(dir.to_str().unwrap(), Some(stop.as_fd()));
                let error = taken.unwrap_err().to_string();
                assert!(error.contains(said), "{error}");
            });
            assert_eq!(
                std::fs::read_dir(place.path()).unwrap().count(),
                0,
                "{said}"
            );
        }
    }
}
