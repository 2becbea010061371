//! Bochs, which emulates Intel's VT-x, and the kernel of its hosts (see `nested/intel.sh`).

use std::fs;
use std::path::{Path, PathBuf};

use super::apt::{Apt, AptError, RELEASE};
use super::assets::{self, AssetsError};

/// Debian 12's Bochs lacks the newer CPU models.
const BOCHS_SUITE: &str = "trixie";
const PACKAGES: &str = "bochs bochs-term bochsbios vgabios";
/// The cloud kernel has no driver for any NIC of Bochs.
const KERNEL_PACKAGE: &str = "linux-image-amd64";
/// Part of the directory's name; raise it when the content changes.
const VERSION: u32 = 1;

/// The directory with `bochs` and `kernel`, fetched below the target directory.
///
/// # Errors
/// [`AssetsError::Unavailable`] when this machine has no way to get them.
pub fn fetch() -> Result<PathBuf, AssetsError> {
    assets::fetched(&format!("bochs-v{VERSION}"), unpack, |folder| {
        assets::require(&[folder.join("bochs/usr/bin/bochs-bin")]).map(|()| folder)
    })
}

fn unpack(apt: &Apt, folder: &Path) -> Result<(), AptError> {
    let kernel = apt.dependency_of(KERNEL_PACKAGE, RELEASE)?;
    apt.unpack(&[kernel], &folder.join("kernel"))?;
    let private = folder.join("newer-apt");
    let newer = Apt::update_suites(&private, &[BOCHS_SUITE])?;
    newer.unpack(
        &newer.closure(PACKAGES, BOCHS_SUITE)?,
        &folder.join("bochs"),
    )?;
    fs::remove_dir_all(&private).map_err(|source| AptError::Folder {
        path: private,
        source,
    })
}
