//! The steps and the check for disk images. An image that the cluster has reported must be intact on two nodes, and an
//! interrupted pull or import must succeed when it is repeated.

mod transfer;

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use godwit_lab::Lab;
use godwit_proto::api::Image;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::ImageId;

use self::transfer::{IMAGE_BYTES, Transfer, content, name};
use crate::faults::FaultyLab;
use crate::journal::Check;
use crate::workload::{Failure, Target, Workload, require, retry};

const COPIES: usize = 2;
/// Short, so that a fault in the next step hits the stage that was waited for.
const POLL: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Pull,
    Import,
}

/// When a step returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImageStage {
    /// Half of the image has been sent.
    Copying,
    /// The node is about to store and commit it.
    Sent,
    Finished,
}

impl ImageStage {
    pub(crate) const NAMES: [(&str, Self); 3] = [
        ("copying", Self::Copying),
        ("sent", Self::Sent),
        ("finished", Self::Finished),
    ];
}

enum State {
    /// No attempt has succeeded, and none is running.
    Pending,
    Running(Transfer),
    Created,
}

struct Requested {
    number: u64,
    node: usize,
    method: Method,
    state: State,
}

impl Requested {
    /// Starts a transfer if one is needed. Returns whether it has reached `stage`.
    fn advance(&mut self, lab: &Lab, stage: ImageStage) -> Result<bool, Failure> {
        self.state = match std::mem::replace(&mut self.state, State::Pending) {
            State::Pending => State::Running(
                Transfer::start(lab, self.node, self.method, self.number)
                    .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?,
            ),
            State::Running(Transfer { thread, .. }) if thread.is_finished() => {
                thread.join().expect("a transfer does not panic")?;
                State::Created
            }
            unchanged => unchanged,
        };
        Ok(match (&self.state, stage) {
            (State::Running(sending), ImageStage::Copying) => {
                sending.sent_bytes() >= IMAGE_BYTES / 2
            }
            (State::Running(sending), ImageStage::Sent) => sending.sent_bytes() >= IMAGE_BYTES,
            (state, _) => matches!(state, State::Created),
        })
    }

    fn wait(
        &mut self,
        target: &mut FaultyLab,
        stage: ImageStage,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + timeout;
        while !self.advance(&target.lab, stage)? {
            require(Instant::now() < deadline, || {
                "the image is still being transferred".into()
            })?;
            target.sleep(POLL)?;
        }
        Ok(())
    }

    /// Returns the number of copies.
    fn verify(&self, target: &FaultyLab) -> Result<usize, Failure> {
        let image: Image = target.api().show(&name(self.number)).wait()?;
        require(
            self.method == Method::Pull || image.startup.is_some(),
            || format!("{} has lost its boot method", image.name),
        )?;
        let mut copies = stored_files(&target.lab);
        copies.retain(|path| path.ends_with(&image.id));
        let (expected, count) = (content(self.number), copies.len());
        for path in copies {
            require(fs::read(&path).is_ok_and(|found| found == expected), || {
                format!("{} differs from {}", path.display(), image.name)
            })?;
        }
        require(count >= COPIES.min(target.lab.api_nodes().len()), || {
            format!("{} has only {count} of {COPIES} copies", image.name)
        })?;
        Ok(count)
    }
}

/// The images of a run.
#[derive(Default)]
pub(crate) struct Images {
    /// Those since the last check.
    requested: Vec<Requested>,
    count: u64,
    pub(crate) verified_files: u64,
}

impl Images {
    pub(crate) fn add(
        &mut self,
        target: &mut FaultyLab,
        node: &str,
        method: Method,
        until: ImageStage,
        timeout: Duration,
    ) -> Result<String, Failure> {
        let mut members = target.lab.api_nodes().into_iter();
        let node = members
            .find(|index| target.lab.names()[*index] == node)
            .ok_or_else(|| Failure::Step(format!("node {node} is a worker")))?;
        // A step that is retried keeps its image.
        let failed = self.requested.pop_if(|last| {
            matches!(last.state, State::Pending) && (last.node, last.method) == (node, method)
        });
        self.count += u64::from(failed.is_none());
        let mut image = failed.unwrap_or(Requested {
            number: self.count,
            node,
            method,
            state: State::Pending,
        });
        let outcome = image
            .wait(target, until, timeout)
            .map(|()| name(image.number));
        self.requested.push(image);
        outcome
    }

    /// Completes, reads and deletes the images.
    pub(crate) fn check(
        &mut self,
        workload: &Workload,
        target: &mut FaultyLab,
        timeout: Duration,
    ) -> Result<(), CodedError> {
        if self.requested.is_empty() || workload.journal.has_violations() {
            return Ok(());
        }
        let checked = self.verify_and_delete(target, timeout);
        workload.judge(checked, Check::Images, timeout).map(drop)
    }

    fn verify_and_delete(
        &mut self,
        target: &mut FaultyLab,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let names = Vec::from_iter(self.requested.iter().map(|image| name(image.number)));
        for mut image in self.requested.drain(..) {
            self.verified_files += retry(target, timeout, |target| {
                image.wait(target, ImageStage::Finished, timeout)?;
                image.verify(target)
            })? as u64;
        }
        retry(target, timeout, |target| {
            let api = target.api();
            let all = api.list::<Image>().wait()?.items;
            for image in all.iter().filter(|image| names.contains(&image.name)) {
                api.delete::<Image>(&image.id).wait()?;
            }
            // A complete file may stay for minutes, until its node knows that no image will use it.
            stored_files(&target.lab).iter().try_for_each(|path| {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                require(name.parse::<ImageId>().is_ok(), || {
                    format!("the temporary file {} remains", path.display())
                })
            })
        })
    }
}

/// The files in the image stores of all nodes.
fn stored_files(lab: &Lab) -> Vec<PathBuf> {
    let stores = lab
        .data_dirs()
        .into_iter()
        .map(|dir| dir.join("disk-images"));
    let entries = stores.flat_map(fs::read_dir).flatten().flatten();
    let names = entries.filter(|entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        !name.ends_with(".digests") && name != ".scrubbed"
    });
    names.map(|entry| entry.path()).collect()
}
