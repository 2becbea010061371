//! The file with the user's contexts. It names the files of credentials, and has no secret itself.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::encoding;
use serde::{Deserialize, Serialize};

use crate::{Settings, variable};

/// The user's contexts.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ContextFile {
    /// The one chosen with `godwit context use`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// All of them, by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, Settings>,
}

impl ContextFile {
    /// A user without a home directory, or without access to it, has no contexts.
    pub fn load() -> Result<Self, CodedError> {
        let Some(path) = path().ok().filter(|path| path.exists()) else {
            return Ok(Self::default());
        };
        let failed = |error: &dyn Display| {
            let text = format!("cannot read {}: {error}", path.display());
            CodedError::new(ErrorCode::ConfigInvalid, text).with_fix("fix or remove the file")
        };
        let bytes = fs::read(&path).map_err(|error| failed(&error))?;
        let text = encoding::decode(&bytes).map_err(|error| failed(&error))?;
        serde_json::from_str(&text).map_err(|error| failed(&error))
    }

    /// Changes the file atomically, unless `change` fails.
    pub fn update(
        change: impl FnOnce(&mut Self) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let path = path()?;
        let dir = path.parent().unwrap_or(Path::new("/"));
        let failed = |error: io::Error| {
            let text = format!("cannot write {}: {error}", path.display());
            CodedError::new(ErrorCode::Disk, text)
                .with_fix("check the directory's permissions, or set XDG_CONFIG_HOME")
        };
        fs::create_dir_all(dir).map_err(failed)?;
        let directory = File::open(dir).map_err(failed)?;
        // Keeps concurrent commands from losing each other's changes. NFS cannot lock a directory.
        let _ = directory.lock();
        let mut contexts = Self::load()?;
        change(&mut contexts)?;
        let replace = || -> io::Result<()> {
            // Its mode is 0600.
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            writeln!(file, "{}", serde_json::to_string_pretty(&contexts)?)?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            directory.sync_all()
        };
        replace().map_err(failed)
    }

    /// The name of the context that commands use by default.
    pub fn selected(&self) -> Option<String> {
        variable("GODWIT_CONTEXT").or_else(|| self.current.clone())
    }

    /// A context that can be used.
    pub fn named(&self, name: &str) -> Result<&Settings, CodedError> {
        let context = self.contexts.get(name).ok_or_else(|| not_found(name))?;
        match context.has_address() {
            true => Ok(context),
            false => Err(no_address(name)),
        }
    }
}

pub(crate) fn path() -> Result<PathBuf, CodedError> {
    // The XDG Base Directory Specification says to ignore a relative path.
    let dir = |name: &str| {
        let dir = std::env::var_os(name).map(PathBuf::from);
        dir.filter(|dir| dir.is_absolute())
    };
    let base = dir("XDG_CONFIG_HOME").or_else(|| dir("HOME").map(|home| home.join(".config")));
    base.map(|base| base.join("godwit/contexts.json"))
        .ok_or_else(|| {
            CodedError::new(ErrorCode::Usage, "there is no directory for contexts")
                .with_fix("set HOME or XDG_CONFIG_HOME")
        })
}

/// The error for an unknown context.
pub fn not_found(name: &str) -> CodedError {
    CodedError::new(ErrorCode::NotFound, format!("context {name:?} not found"))
        .with_fix("see `godwit context list`")
}

/// The error for a context that names no daemon.
pub fn no_address(name: &str) -> CodedError {
    CodedError::new(ErrorCode::Usage, format!("context {name:?} has no address"))
        .with_fix("give it one with `godwit context set` and --api or --socket")
}
