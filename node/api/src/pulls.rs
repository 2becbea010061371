//! The image pulls of this node. They are only in memory: after a restart, a new pull resumes the partial file.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use godwit_proto::api::{ImagePull, PullPhase};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::ImageId;

use crate::service::lock;

/// They all write to the same disk.
const MAX_RUNNING: usize = 4;
/// Leaves room for other projects. It does not apply to cluster administrators.
const MAX_RUNNING_PER_PROJECT: usize = 2;
const MAX_LISTED: usize = 64;

/// A download that the daemon carries out.
#[derive(Debug)]
pub struct Pull {
    /// The ID of the new image.
    pub image: ImageId,
    /// The location of the file. It may contain credentials.
    pub url: String,
    /// A digest, or the URL of a checksum file.
    pub checksum: String,
    status: Mutex<ImagePull>,
    is_canceled: AtomicBool,
}

impl Pull {
    pub(crate) fn new(
        image: ImageId,
        name: String,
        source: &str,
        url: String,
        checksum: String,
    ) -> Self {
        let status = ImagePull {
            id: image.to_string(),
            name,
            source: source.into(),
            phase: PullPhase::Downloading,
            done_bytes: 0,
            total_bytes: None,
            error: None,
            warnings: Vec::new(),
        };
        Self {
            image,
            url,
            checksum,
            status: Mutex::new(status),
            is_canceled: AtomicBool::new(false),
        }
    }

    /// The name of the new image, with its project.
    pub fn name(&self) -> String {
        lock(&self.status).name.clone()
    }

    /// Records the progress, and breaks if the pull is canceled.
    pub fn report(
        &self,
        phase: PullPhase,
        done_bytes: u64,
        total_bytes: Option<u64>,
    ) -> ControlFlow<()> {
        let mut status = lock(&self.status);
        (status.phase, status.done_bytes, status.total_bytes) = (phase, done_bytes, total_bytes);
        match self.is_canceled() {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }

    /// Whether a user has canceled the pull.
    pub fn is_canceled(&self) -> bool {
        self.is_canceled.load(Ordering::Relaxed)
    }

    pub(crate) fn cancel(&self) {
        self.is_canceled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn status(&self) -> ImagePull {
        lock(&self.status).clone()
    }

    /// Records the warnings or the error.
    pub(crate) fn finish(&self, result: Result<Vec<String>, CodedError>) {
        let mut status = lock(&self.status);
        let error = match result {
            Ok(warnings) => {
                (status.phase, status.warnings) = (PullPhase::Done, warnings);
                return;
            }
            Err(_) if self.is_canceled() => {
                CodedError::new(ErrorCode::Cancelled, "the pull was canceled")
            }
            Err(error) => error,
        };
        tracing::warn!(image = %status.name, %error, "image pull failed");
        (status.phase, status.error) = (PullPhase::Failed, Some((&error).into()));
    }
}

/// The running and recent pulls, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pulls(Arc<Mutex<Vec<Arc<Pull>>>>);

impl Pulls {
    pub(crate) fn all(&self) -> Vec<Arc<Pull>> {
        lock(&self.0).clone()
    }

    /// Adds a pull, unless the same one is running, which is then returned.
    pub(crate) fn add(
        &self,
        new: &Arc<Pull>,
        is_admin: bool,
    ) -> Result<Option<Arc<Pull>>, CodedError> {
        let (mut pulls, name) = (lock(&self.0), new.name());
        let running = || pulls.iter().filter(|pull| pull.status().phase.is_running());
        if let Some(same) = running().find(|pull| pull.name() == name && !pull.is_canceled()) {
            if same.url == new.url && same.checksum == new.checksum {
                return Ok(Some(same.clone()));
            }
            let text = format!("image {name} is already being pulled from another source");
            let fix = format!("choose another name, or run `godwit image pull --cancel {name}`");
            return Err(CodedError::new(ErrorCode::AlreadyExists, text).with_fix(fix));
        }
        let project = project_name::project(&name);
        let in_project = running()
            .filter(|pull| project_name::project(&pull.name()) == project)
            .count();
        if !is_admin && in_project >= MAX_RUNNING_PER_PROJECT {
            let text =
                format!("project {project} is already pulling {in_project} images on this node");
            return Err(CodedError::new(ErrorCode::Busy, text)
                .with_fix("wait for one to finish, or cancel one"));
        }
        if running().count() >= MAX_RUNNING {
            let text = format!("this node is already pulling {MAX_RUNNING} images");
            return Err(CodedError::new(ErrorCode::Busy, text)
                .with_fix("wait for one to finish, or use another node"));
        }
        if pulls.len() >= MAX_LISTED
            && let Some(oldest) = pulls
                .iter()
                .position(|pull| !pull.status().phase.is_running())
        {
            pulls.remove(oldest);
        }
        pulls.push(new.clone());
        Ok(None)
    }
}
