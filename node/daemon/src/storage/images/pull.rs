//! Downloads, verifies and converts an image. No parser sees the file before its checksum is verified.

use std::fs::File;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use godwit_api::{Pull, StoredImage};
use godwit_image::checksum::Checksum;
use godwit_image::checksum_file::published_digest;
use godwit_image::jailed::{self, Rejection};
use godwit_image::{ImageError, Source, inspect_system};
use godwit_proto::api::{Provisioning, PullPhase};
use godwit_proto::cluster::Resources;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_storage::DownloadFile;
use godwit_system::size::bytes;
use tokio::runtime::Handle;

use super::download::{Download, TRANSIENT, unwritable};
use super::{Images, UNDECIDED};
use crate::storage::retention::reclaim_on;
use crate::threads::locked;

/// The space that must be available to continue work of unknown size.
const STEP_BYTES: u64 = 2 << 20;
const LOCK_POLL: Duration = Duration::from_millis(250);

impl Images {
    /// Must be called in a blocking task.
    pub(super) fn pull(&self, pull: &Pull) -> Result<StoredImage, CodedError> {
        let download = self.download(pull)?;
        // The conversion reports an unreadable file. A compressed raw disk has no known size until then.
        let scratch = download.directory();
        if let Ok(info) = jailed::inspect(download.file(), &scratch)
            && let Some(size_bytes) = info.size_bytes
        {
            self.check_quota(pull, size_bytes)?;
        }
        let (image, _) = self.storage.create_image_for_job(pull.image)?;
        let size_bytes = self.convert(pull, &download, image.file())?;
        drop(download);
        self.check_quota(pull, size_bytes)?;
        let disk = source(image.file())?;
        let (startup, provisioning) = match jailed::inspect(image.file(), &scratch)
            .ok()
            .and_then(|info| info.cd_startup)
        {
            None => inspect_system(image.file()),
            cd => (cd, Provisioning::default()),
        };
        let hex = Checksum::Sha256.of(&disk, &mut |done, total| {
            pull.report(PullPhase::Storing, done, Some(total))
        })?;
        let mut digest = [0; 32];
        HEXLOWER
            .decode_mut(hex.as_bytes(), &mut digest)
            .expect("a digest is hexadecimal");
        locked(&self.imported).insert(pull.image, Instant::now() + UNDECIDED);
        image.complete()?;
        Ok(StoredImage {
            size_bytes,
            digest,
            startup,
            provisioning,
        })
    }

    /// Returns the verified file.
    fn download(&self, pull: &Pull) -> Result<DownloadFile, CodedError> {
        let remote = Download::new(&pull.url).ok_or_else(|| {
            invalid(
                "the image's URL is invalid",
                "check the URL or the image mirror",
            )
        })?;
        let (kind, expected) = expected_digest(pull, remote.path())?;
        let download = loop {
            report_download(pull, 0, None)?;
            match self
                .storage
                .open_download(&expected)
                .map_err(|error| unwritable(&error))?
            {
                Some(download) => break download,
                None => std::thread::sleep(LOCK_POLL),
            }
        };
        let completed = remote.complete(download.file(), &|done, total| {
            report_download(pull, done, total)?;
            self.check_space(&download, total.unwrap_or(0).saturating_sub(done))
        });
        if let Err(error) = completed {
            if error.code() == TRANSIENT {
                download.keep();
            }
            return Err(error);
        }
        let found = kind.of(&source(download.file())?, &mut |done, total| {
            pull.report(PullPhase::Verifying, done, Some(total))
        })?;
        if found != expected {
            return Err(invalid(
                &format!(
                    "checksum mismatch for {}: expected {expected}, got {found}",
                    remote.location()
                ),
                "the download was discarded; check the checksum, or pull again later if the image was just updated",
            ));
        }
        Ok(download)
    }

    /// Returns the size of the raw disk.
    fn convert(
        &self,
        pull: &Pull,
        download: &DownloadFile,
        disk: &File,
    ) -> Result<u64, CodedError> {
        let mut space = Ok(());
        let size = jailed::convert(
            download.file(),
            disk,
            &download.directory(),
            &mut |done, total| {
                if let Err(error) = self.check_space(download, 0) {
                    space = Err(error);
                    return ControlFlow::Break(());
                }
                pull.report(PullPhase::Converting, done, Some(total))
            },
        );
        space?;
        size.map_err(|error| match error {
            Rejection::BackingFile => invalid(
                "an image with a backing file cannot be pulled",
                "download both files, and use `godwit image import --follow-backing`",
            ),
            Rejection::Other(failure) => failure.into(),
        })
    }

    /// Only saves work: the quota is enforced when the image is committed.
    fn check_quota(&self, pull: &Pull, size_bytes: u64) -> Result<(), CodedError> {
        let name = pull.name();
        self.log
            .with_state(|state| state.check_quota(&name, Resources::disk(size_bytes)))
            .map_err(|refusal| refusal.to_coded_error())
    }

    /// Keeps a pull out of the reserve. Retained copies yield their space (RET-04).
    fn check_space(&self, download: &DownloadFile, needed_bytes: u64) -> Result<(), CodedError> {
        let needed_bytes = needed_bytes.max(STEP_BYTES);
        let shortage = || {
            download
                .available_bytes()
                .filter(|available| *available < needed_bytes)
        };
        if shortage().is_none() {
            return Ok(());
        }
        let device = download
            .file()
            .metadata()
            .map_err(|error| unwritable(&error))?
            .dev();
        Handle::current().block_on(reclaim_on(&self.log, &self.storage, device, needed_bytes));
        shortage().map_or(Ok(()), |available| {
            let text = format!(
                "not enough free space: the image needs at least {} more, but the node's data directory has {} available",
                bytes(needed_bytes),
                bytes(available)
            );
            Err(CodedError::new(ErrorCode::Disk, text)
                .with_fix("free up space on the node, or use another one"))
        })
    }
}

fn expected_digest(pull: &Pull, path: &str) -> Result<(Checksum, String), CodedError> {
    const FIX: &str =
        "specify a SHA-256 or SHA-512 digest, or the URL of a checksum file that lists the image";
    let Some(list) = Download::new(&pull.checksum) else {
        return published_digest(pull.checksum.as_bytes(), path)
            .ok_or_else(|| invalid("the checksum is invalid", FIX));
    };
    let text = list.text(&|done, total| report_download(pull, done, total))?;
    published_digest(&text, path).ok_or_else(|| {
        let file_name = path.rsplit('/').next().unwrap_or_default();
        invalid(
            &format!("{} has no checksum for {file_name}", list.location()),
            FIX,
        )
    })
}

fn report_download(pull: &Pull, done: u64, total: Option<u64>) -> Result<(), CodedError> {
    match pull.report(PullPhase::Downloading, done, total) {
        ControlFlow::Continue(()) => Ok(()),
        ControlFlow::Break(()) => Err(ImageError::Cancelled.into()),
    }
}

/// Without a path, an image cannot name a backing file on the node.
fn source(file: &File) -> Result<Source, ImageError> {
    Source::from_file(file.try_clone().map_err(ImageError::Read)?)
}

fn invalid(text: &str, fix: &str) -> CodedError {
    CodedError::new(ErrorCode::RequestInvalid, text).with_fix(fix)
}
