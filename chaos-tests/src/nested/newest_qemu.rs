//! The newest QEMU that Debian offers, as the baseline of benchmarks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::apt::{Apt, AptError};
use super::assets::{self, AssetsError};

const SUITES: [&str; 2] = ["trixie", "trixie-backports"];
const PROGRAM: &str = "usr/bin/qemu-system-x86_64";
const LIBRARIES: &str = "usr/lib/x86_64-linux-gnu";
/// Part of the directory's name; raise it when the content changes.
const VERSION: u32 = 1;

/// Its packages and all their dependencies, unpacked below the target directory.
#[derive(Debug)]
pub struct NewestQemu(PathBuf);

impl NewestQemu {
    /// Finds or downloads it.
    ///
    /// # Errors
    /// [`AssetsError::Unavailable`] when this machine has no way to get it.
    pub fn fetch() -> Result<Self, AssetsError> {
        assets::fetched(&format!("newest-qemu-v{VERSION}"), unpack, |root| {
            assets::require(&[root.join(PROGRAM)]).map(|()| Self(root))
        })
    }

    /// The directory with the files of its packages.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.0
    }

    /// A command that runs it with its own C library, which may be newer than this machine's.
    #[must_use]
    pub fn command(&self) -> Command {
        let libraries = self.0.join(LIBRARIES);
        let mut command = Command::new(libraries.join("ld-linux-x86-64.so.2"));
        command.arg("--library-path").arg(libraries);
        command.arg(self.0.join(PROGRAM));
        for firmware in ["usr/share/qemu", "usr/share/seabios"] {
            command.arg("-L").arg(self.0.join(firmware));
        }
        command
    }
}

fn unpack(_: &Apt, root: &Path) -> Result<(), AptError> {
    let private = root.join("newer-apt");
    let apt = Apt::update_suites(&private, &SUITES)?;
    apt.unpack(&apt.closure("qemu-system-x86", SUITES[1])?, root)?;
    fs::remove_dir_all(&private).map_err(|source| AptError::Folder {
        path: private,
        source,
    })
}
