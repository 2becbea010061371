//! Finds the files that a configuration names, and decides whether the import may read them.

use std::ffi::OsStr;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use crate::archive::outside_package;
use crate::error::{ImportError, quoted};
use crate::vm::DiskFormat;

/// What the user says about the disks. Unlike the configuration, this is trusted.
#[derive(Clone, Debug, Default)]
pub struct Search {
    /// Directories from which disks may be read.
    pub directories: Vec<PathBuf>,
    /// The directory of each Proxmox storage or libvirt pool.
    pub storages: Vec<(String, PathBuf)>,
    /// Files that replace those in the configuration, by disk ID.
    pub files: Vec<(String, PathBuf)>,
    /// Formats that replace those in the configuration, by disk ID.
    pub formats: Vec<(String, DiskFormat)>,
}

/// The directories from which the files of one disk may be read, as canonical paths.
#[derive(Debug)]
pub(crate) struct Scope {
    own: Option<PathBuf>,
    allowed: Vec<PathBuf>,
    is_package: bool,
}

impl Scope {
    /// The configuration's directory, and those that the user has named.
    pub(crate) fn new(own: Option<&Path>, search: &Search) -> Result<Self, ImportError> {
        let storages = search.storages.iter().map(|(_, directory)| directory);
        let allowed = search.directories.iter().chain(storages);
        Ok(Self {
            own: own.map(Path::to_owned),
            allowed: allowed
                .map(|path| canonical(path))
                .collect::<Result<_, _>>()?,
            is_package: false,
        })
    }

    /// Only the directory of an OVF.
    pub(crate) fn package(own: Option<&Path>) -> Self {
        Self {
            own: own.map(Path::to_owned),
            allowed: Vec::new(),
            is_package: true,
        }
    }

    /// The file `name` of the disk `id`. A relative name starts at `base`, or else at the configuration.
    pub(crate) fn file(
        &self,
        id: &str,
        name: &str,
        base: Option<&Path>,
    ) -> Result<PathBuf, ImportError> {
        let named = match base.or(self.own.as_deref()) {
            Some(base) => base.join(name),
            None => name.into(),
        };
        let mut candidates = vec![named];
        let fix = if self.is_package {
            "put all files of the package in the directory of its OVF".into()
        } else {
            // Files that were copied from another host keep only their names.
            candidates.extend(self.with_name_of(name));
            format!(
                "add --disk-dir DIR for its directory, or --disk {}=FILE",
                quoted(id)
            )
        };
        self.first(id, name, &candidates, fix)
    }

    /// The file of a volume.
    pub(crate) fn volume(
        &self,
        id: &str,
        storage: &str,
        name: &str,
        search: &Search,
    ) -> Result<PathBuf, ImportError> {
        // A linked clone is `100/base-100-disk-0.qcow2/101/vm-101-disk-0.qcow2`.
        let parts: Vec<_> = name.split('/').collect();
        let last = |count: usize| parts[parts.len().saturating_sub(count)..].join("/");
        let candidates = match lookup(&search.storages, storage) {
            Some(directory) => vec![
                directory.join("images").join(last(2)),
                directory.join("template").join(last(2)),
                directory.join(last(2)),
                directory.join(last(1)),
            ],
            None => self.with_name_of(name),
        };
        let fix = format!(
            "add --storage {}=DIR with the directory of that storage, or --disk {}=FILE",
            quoted(storage),
            quoted(id)
        );
        self.first(id, &format!("{storage}:{name}"), &candidates, fix)
    }

    fn with_name_of(&self, path: &str) -> Vec<PathBuf> {
        let directories = self.allowed.iter().chain(&self.own);
        directories
            .filter_map(|directory| Some(directory.join(Path::new(path).file_name()?)))
            .collect()
    }

    /// The first candidate that exists, if it may be read.
    fn first(
        &self,
        id: &str,
        name: &str,
        candidates: &[PathBuf],
        fix: String,
    ) -> Result<PathBuf, ImportError> {
        for candidate in candidates {
            match candidate.canonicalize() {
                Ok(path) => return self.check(id, candidate, path),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(ImportError::read(candidate)(error)),
            }
        }
        let name = name.into();
        Err(ImportError::Missing { name, fix })
    }

    /// Checks the canonical `path` that `named` leads to.
    fn check(&self, id: &str, named: &Path, path: PathBuf) -> Result<PathBuf, ImportError> {
        let metadata = path.metadata().map_err(ImportError::read(&path))?;
        let is_device = metadata.file_type().is_block_device();
        let is_allowed = if is_device {
            // LVM and ZFS volumes are links such as /dev/pve/vm-100-disk-0, which lead to /dev/dm-3.
            let directory = named.parent().and_then(|parent| parent.canonicalize().ok());
            directory
                .is_some_and(|found| found.starts_with("/dev") && self.allowed.contains(&found))
        } else {
            let mut directories = self.allowed.iter();
            self.is_own(&path) || directories.any(|directory| path.starts_with(directory))
        };
        if is_allowed {
            return Ok(path);
        }
        if self.is_package {
            return Err(outside_package(&path));
        }
        let option = match path.parent().filter(|_| !is_device) {
            Some(directory) => format!("--disk-dir {}", quoted(&directory.to_string_lossy())),
            None => format!("--disk {}", quoted(&format!("{id}={}", named.display()))),
        };
        let fix = format!("if it belongs to this VM, add {option}");
        Err(ImportError::Outside { path, fix })
    }

    /// A download may be unpacked in a home directory, whose subdirectories and hidden files hold keys.
    fn is_own(&self, path: &Path) -> bool {
        let is_visible = |name: &OsStr| !name.as_encoded_bytes().starts_with(b".");
        path.parent() == self.own.as_deref() && path.file_name().is_some_and(is_visible)
    }
}

/// The last value that the user gave for `key`.
pub(crate) fn lookup<'a, T>(options: &'a [(String, T)], key: &str) -> Option<&'a T> {
    let found = options
        .iter()
        .rfind(|(found, _)| found.eq_ignore_ascii_case(key));
    found.map(|(_, value)| value)
}

pub(crate) fn canonical(path: &Path) -> Result<PathBuf, ImportError> {
    path.canonicalize().map_err(ImportError::read(path))
}
