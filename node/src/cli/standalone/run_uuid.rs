//! The SMBIOS UUID of a standalone VM.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::GuestSpec;
use godwit_proto::id::GuestId;
use godwit_system::random;

use super::run_image::{cannot_open, folder_of};

/// Gives the VM a random UUID unless it has one. With a persistent disk `keep`, the UUID is stored next to that file.
pub(crate) fn assign(spec: &mut GuestSpec, keep: Option<&Path>) -> Result<(), CodedError> {
    if spec.uuid.is_none() {
        let new = GuestId::from_bytes(random::id()?);
        spec.uuid = Some(match keep {
            Some(keep) => load_or_store(&keep.with_added_extension("uuid"), new)?,
            None => new,
        });
    }
    Ok(())
}

fn load_or_store(path: &Path, new: GuestId) -> Result<GuestId, CodedError> {
    let stored = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            store(path, new).map(|()| new.to_string())
        }
        read => read,
    };
    let stored = stored.map_err(|error| cannot_open(path, &error))?;
    stored.trim().parse().map_err(|error| {
        CodedError::new(
            ErrorCode::ConfigInvalid,
            format!("{}: {error}", path.display()),
        )
        .with_fix("correct the file, or delete it to generate a new UUID")
    })
}

fn store(path: &Path, uuid: GuestId) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(folder_of(path))?;
    writeln!(file, "{uuid}")?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    Ok(())
}
