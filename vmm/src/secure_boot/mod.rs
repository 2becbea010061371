//! Secure Boot, with an OVMF that does not need System Management Mode (SMM).
//!
//! OVMF boots anything, without a message, if it was built without Secure Boot or finds no platform key. File names and
//! QEMU's firmware descriptors do not show the former. So the code and the variables are inspected before every boot.

#[cfg(test)]
mod tests;
mod variables;

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use crate::boot::open_file;
use crate::devices::firmware::{VariableFlash, empty_variable_store};
use crate::memory::layout::{FIRMWARE_BYTES, VARIABLES_BYTES};
use crate::opened::OpenedFiles;

/// The variable stores with Microsoft's keys: Debian and Ubuntu, openSUSE.
pub(crate) const TEMPLATES: [&str; 2] = [
    "/usr/share/OVMF/OVMF_VARS_4M.ms.fd",
    "/usr/share/qemu/ovmf-x86_64-ms-4m-vars.bin",
];

/// Why Secure Boot would not be enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecureBootError {
    /// The firmware or the template cannot be read.
    #[error("cannot read the OVMF files for Secure Boot: {0}; reinstall the ovmf package")]
    Read(io::ErrorKind),
    /// The firmware does not check signatures.
    #[error(
        "the firmware cannot enforce Secure Boot because {0}; use a 4 MiB OVMF with Secure Boot and without SMM, such as OVMF_CODE_4M.fd of Debian 12, or use --secure-boot off"
    )]
    Firmware(&'static str),
    /// The host has no keys.
    #[error("this host has no Secure Boot keys; install an ovmf package that has {}, or use --secure-boot off", TEMPLATES[0])]
    NoKeys,
    /// The VM's variables turn it off.
    #[error(
        "the VM would boot without Secure Boot because its UEFI variables {0}; start it with --secure-boot off, enable Secure Boot or reset its keys in the firmware setup, and try again"
    )]
    Variables(&'static str),
}

/// Checks that this host can start a new VM with Secure Boot and the OVMF code at `firmware`. Daemons ask every few seconds,
/// so the files are read again only when one of them has changed.
///
/// # Errors
/// What the host lacks.
pub fn probe(firmware: &Path) -> Result<(), SecureBootError> {
    type Version = (PathBuf, [Option<SystemTime>; 3]);
    static LAST: Mutex<Option<(Version, Result<(), SecureBootError>)>> = Mutex::new(None);

    let modified = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    let [debian, suse] = TEMPLATES.map(Path::new);
    let version = (firmware.to_owned(), [firmware, debian, suse].map(modified));
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, result)) = last.as_ref().filter(|(checked, _)| *checked == version) {
        return *result;
    }
    // These errors are not remembered: a read may succeed the next time.
    variables::missing_keys(
        &empty_variable_store(),
        || template(&OpenedFiles::default()),
    )?;
    let result = check_code(&read(open_file(firmware)?)?);
    last.insert((version, result)).1
}

/// Whether the UEFI variables in `store` have a platform key, and do not disable Secure Boot.
#[must_use]
pub fn is_enforced(store: &[u8]) -> bool {
    variables::missing_keys(store, || Err(SecureBootError::NoKeys)) == Ok(None)
}

/// Ensures that the firmware `code` will enforce Secure Boot. A `flash` without keys gets the host's; no variable is changed.
pub(crate) fn prepare(
    code: &[u8],
    flash: &VariableFlash,
    files: &OpenedFiles,
) -> Result<(), SecureBootError> {
    check_code(code)?;
    if let Some((offset, keys)) = variables::missing_keys(&flash.content(), || template(files))? {
        tracing::info!("adding the host's Secure Boot keys to the VM's UEFI variables");
        flash.program(offset, &keys);
    }
    Ok(())
}

fn check_code(code: &[u8]) -> Result<(), SecureBootError> {
    // Other builds do not find the flash, and so have no keys.
    if code.len() as u64 != FIRMWARE_BYTES - VARIABLES_BYTES {
        return Err(SecureBootError::Firmware("it is not a 4 MiB build"));
    }
    godwit_ovmf::check_secure_boot(code).map_err(SecureBootError::Firmware)
}

fn template(files: &OpenedFiles) -> Result<Vec<u8>, SecureBootError> {
    for path in TEMPLATES.map(Path::new) {
        match files.find(path).unwrap_or_else(|| open_file(path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => return Ok(read(opened?)?),
        }
    }
    Err(SecureBootError::NoKeys)
}

fn read(mut file: File) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    file.rewind()?;
    file.take(FIRMWARE_BYTES).read_to_end(&mut content)?;
    Ok(content)
}

impl From<io::Error> for SecureBootError {
    fn from(error: io::Error) -> Self {
        Self::Read(error.kind())
    }
}
