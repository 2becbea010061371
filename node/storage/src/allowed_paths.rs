//! Decides which host files VMs may use.
//!
//! The path of a pool, a kernel or an initrd comes from an API client, and the daemon reads and writes it as root. So a
//! node uses only the locations that its own configuration allows, wherever the path came from and whatever symlinks it
//! contains. By default, it allows the usual locations of images and kernels.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use godwit_proto::cluster::Pool;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::directory::Directory;
use crate::{Layout, Storage};

/// System directories, which are denied unless the configuration allows them. Most of
/// `/var` is among them (logs, mail, backups of password files), but not `/var/lib`, where images are.
const SYSTEM: &[&str] = &[
    "/bin",
    "/dev",
    "/etc",
    "/lib",
    "/lib32",
    "/lib64",
    "/libx32",
    "/run",
    "/sbin",
    "/swap.img",
    "/swapfile",
    "/usr",
    "/var/backups",
    "/var/cache",
    "/var/db",
    "/var/lock",
    "/var/log",
    "/var/mail",
    "/var/run",
    "/var/spool",
];
/// Directories within those that hold kernels or images.
const DATA: &[&str] = &[
    "/lib/modules",
    "/run/media",
    "/usr/lib/modules",
    "/usr/local/share",
    "/usr/share",
    "/usr/src",
];
/// Directories in which hidden directories are allowed as well.
const TEMPORARY: &[&str] = &["/tmp", "/var/tmp"];
/// File systems of the kernel. No configuration can allow them.
const KERNEL_FILE_SYSTEMS: &[&str] = &["/proc", "/sys"];
/// The maximum number of warnings that are remembered in order to log each only once.
const MAX_WARNINGS: usize = 1000;
/// The maximum length of a path in a message, in characters.
const MAX_SHOWN: usize = 300;
/// The fix for a path that is not allowed.
const ALLOW: &str = "list all allowed directories with `godwit node --guest-files DIR,DIR` or in `guest_files` in \
                     the node's config.json";

impl Storage {
    /// Resolves the symlinks in `path`, and returns the result if VMs may use it. The file need not exist yet.
    ///
    /// # Errors
    /// The path is not allowed, or cannot be resolved. The error has `code`.
    pub fn resolve_allowed_path(&self, path: &str, code: ErrorCode) -> Result<PathBuf, CodedError> {
        let resolved = self.allowed.resolve(path);
        resolved.map_err(|error| error.coded(code))
    }
}

/// The locations from which this node's VMs may use files.
#[derive(Debug)]
pub(crate) struct AllowedPaths {
    /// The configured directories. If this is set, no others are allowed.
    roots: Option<Vec<PathBuf>>,
    /// Without configuration: the rule for each directory and what is below it, the longest path first.
    defaults: Vec<(PathBuf, DefaultRule)>,
    /// Paths that are never allowed, whatever is configured.
    reserved: Vec<PathBuf>,
    default_pool: PathBuf,
    data_dir: PathBuf,
    warned: Mutex<BTreeSet<String>>,
}

/// The rule for a directory when nothing is configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DefaultRule {
    Deny,
    /// Allowed, except names that begin with a dot: keys and passwords of users and programs.
    AllowVisible,
    AllowAll,
}

/// Why a path cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathError {
    #[error("VMs on this node cannot use {path}: it is outside the allowed paths ({roots})")]
    Outside { path: String, roots: String },
    #[error("VMs on this node cannot use {path}: {place} is not an allowed path")]
    Denied { path: String, place: String },
    #[error("VMs cannot use {path}: {place} is reserved for the node or the system")]
    Reserved { path: String, place: String },
    #[error("cannot access {path}")]
    Unreadable { path: String, source: io::Error },
    #[error("{path} is not a directory on this node")]
    Absent { path: String },
}

impl PathError {
    /// The error for users.
    pub(crate) fn coded(&self, code: ErrorCode) -> CodedError {
        let fix = match self {
            Self::Outside { .. } => format!("use a file under an allowed path, or {ALLOW}"),
            Self::Denied { .. } => {
                format!("use a file under /srv, /var/lib or another data location, or {ALLOW}")
            }
            Self::Reserved { .. } => "use a file in a different location".into(),
            Self::Unreadable { .. } => {
                "check the path and the permissions of its parent directories".into()
            }
            Self::Absent { .. } => "check that its file system is mounted".into(),
        };
        CodedError::from_error(code, self).with_fix(fix)
    }
}

impl AllowedPaths {
    /// Allows the files below `roots`, or those in the default locations if `roots` is `None`. The reserved paths of
    /// `layout` are never allowed.
    ///
    /// # Errors
    /// A root is not an absolute path.
    pub(crate) fn new(roots: Option<&[PathBuf]>, layout: &Layout) -> Result<Self, CodedError> {
        let relative = roots.into_iter().flatten().find(|root| !root.is_absolute());
        if let Some(root) = relative {
            let text = format!(
                "invalid allowed path {}: not an absolute path",
                root.display()
            );
            let error = CodedError::new(ErrorCode::Usage, text);
            return Err(error.with_fix("specify absolute paths with --guest-files"));
        }
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let all = |paths: &[&str], rule| {
            let both = |path: &&str| [PathBuf::from(path), real(Path::new(path))];
            let paths = paths.iter().flat_map(both);
            paths.map(|path| (path, rule)).collect::<Vec<_>>()
        };
        let mut defaults = vec![
            (real(&std::env::temp_dir()), DefaultRule::AllowAll),
            (layout.data_dir.clone(), DefaultRule::AllowAll),
        ];
        defaults.extend(all(TEMPORARY, DefaultRule::AllowAll));
        defaults.extend(all(DATA, DefaultRule::AllowVisible));
        defaults.extend(all(SYSTEM, DefaultRule::Deny));
        defaults.push(("/".into(), DefaultRule::AllowVisible));
        // For equal paths the first rule applies: the sort is stable.
        defaults.sort_by_key(|(path, _)| std::cmp::Reverse(path.components().count()));
        let mut reserved: Vec<_> = KERNEL_FILE_SYSTEMS.iter().map(PathBuf::from).collect();
        reserved.extend(layout.reserved.iter().cloned());
        Ok(Self {
            roots: roots.map(|roots| roots.iter().map(|root| real(root)).collect()),
            defaults,
            reserved,
            default_pool: layout.default_pool.clone(),
            data_dir: layout.data_dir.clone(),
            warned: Mutex::default(),
        })
    }

    /// Resolves the symlinks in `path`, and returns the result if VMs may use it. The file need not exist yet.
    ///
    /// # Errors
    /// VMs may not use it, or its symlinks cannot be resolved.
    pub(crate) fn resolve(&self, path: &str) -> Result<PathBuf, PathError> {
        let real = resolve_symlinks(Path::new(path)).map_err(|source| PathError::Unreadable {
            path: shown(path),
            source,
        })?;
        let named = || match real.as_os_str() == path {
            true => shown(path),
            false => format!(
                "{} (resolves to {})",
                shown(path),
                shown(&real.to_string_lossy())
            ),
        };
        self.check(&real, named)?;
        Ok(real)
    }

    /// Opens the directory of a pool. The default pool's directory is created if it is missing.
    ///
    /// # Errors
    /// VMs may not use files from there, or the directory cannot be opened.
    pub(crate) fn open_pool(&self, path: &str) -> Result<Directory, PathError> {
        let real = match path {
            Pool::IN_DATA_DIR => self.create_default_pool()?,
            _ if Pool::is_path_in_file(path) => self.data_dir.join(path),
            _ => self.resolve(path)?,
        };
        let path = shown(path);
        let directory = match Directory::open(&real) {
            Ok(directory) => directory,
            Err(source) => {
                return Err(match source.kind() {
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                        PathError::Absent { path }
                    }
                    _ => PathError::Unreadable { path, source },
                });
            }
        };
        if let Ok(Some(others)) = directory.other_writers() {
            self.warn_once(format!(
                "{others} can replace VM disks in pool {path}; make the daemon's user the owner of the directory and \
                 set its mode to 0700 or 0755"
            ));
        }
        Ok(directory)
    }

    /// The directory of the default pool. It is allowed only as a pool: if its absolute path were allowed, one VM's disk
    /// could be named as another's kernel.
    fn create_default_pool(&self) -> Result<PathBuf, PathError> {
        let path = self.default_pool.clone();
        // On a frozen file system, even an attempt to create it would block.
        if path.is_dir() {
            return Ok(path);
        }
        match fs::DirBuilder::new().mode(0o700).create(&path) {
            Err(source) if source.kind() != io::ErrorKind::AlreadyExists => {
                let path = path.display().to_string();
                Err(PathError::Unreadable { path, source })
            }
            _ => Ok(path),
        }
    }

    /// Logs a warning that would otherwise repeat.
    pub(crate) fn warn_once(&self, text: String) {
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        if warned.len() < MAX_WARNINGS && !warned.contains(&text) {
            tracing::warn!("{text}");
            warned.insert(text);
        }
    }

    /// Checks whether VMs may use `real`, a path without symlinks. `named` returns its name for messages.
    fn check(&self, real: &Path, named: impl Fn() -> String) -> Result<(), PathError> {
        let denied = |place: String| PathError::Denied {
            path: named(),
            place,
        };
        if let Some(place) = self.reserved.iter().find(|path| real.starts_with(path)) {
            return Err(PathError::Reserved {
                path: named(),
                place: place.display().to_string(),
            });
        }
        if let Some(roots) = &self.roots {
            let within = roots.iter().any(|root| real.starts_with(root));
            let roots = roots.iter().map(|root| root.display().to_string());
            return within.then_some(()).ok_or_else(|| PathError::Outside {
                path: named(),
                roots: match roots.collect::<Vec<_>>().join(", ") {
                    none if none.is_empty() => "none".into(),
                    roots => roots,
                },
            });
        }
        let found = self
            .defaults
            .iter()
            .find(|(path, _)| real.starts_with(path));
        let (place, rule) = found.expect("every absolute path begins with /");
        let rest = real.strip_prefix(place).unwrap_or(real);
        let is_hidden = |part: &std::ffi::OsStr| part.as_encoded_bytes().starts_with(b".");
        match rule {
            DefaultRule::Deny => Err(denied(place.display().to_string())),
            DefaultRule::AllowVisible if rest.iter().any(is_hidden) => {
                Err(denied("a hidden file or directory".into()))
            }
            // The directory itself holds the files of other programs.
            DefaultRule::AllowVisible if rest.as_os_str().is_empty() => {
                Err(denied(format!("{} itself", place.display())))
            }
            DefaultRule::AllowVisible | DefaultRule::AllowAll => Ok(()),
        }
    }
}

/// A path for messages: on one line, of bounded length.
fn shown(path: &str) -> String {
    let shown = path.chars().take(MAX_SHOWN);
    shown
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Resolves the symlinks in a path, as far as it exists.
fn resolve_symlinks(path: &Path) -> io::Result<PathBuf> {
    if !path.is_absolute() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "not an absolute path",
        ));
    }
    let mut absent = Vec::new();
    let mut there = path;
    let found = loop {
        match there.canonicalize() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // A dangling symlink: its target could be created later, anywhere.
                if fs::symlink_metadata(there).is_ok() {
                    return Err(error);
                }
                let (Some(parent), Some(name)) = (there.parent(), there.file_name()) else {
                    return Err(error);
                };
                absent.push(name);
                there = parent;
            }
            found => break found?,
        }
    };
    Ok(absent
        .iter()
        .rev()
        .fold(found, |path, name| path.join(name)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::test_node::layout;

    /// Whether VMs may use this path. The path is not accessed.
    fn allows(files: &AllowedPaths, path: &str) -> bool {
        files.check(Path::new(path), || path.into()).is_ok()
    }

    #[test]
    fn by_default_data_directories_are_allowed_and_system_directories_are_denied() {
        let (_dir, _, data) = layout();
        let files = AllowedPaths::new(None, &data).unwrap();
        for path in [
            "/boot/vmlinuz-6.12",
            "/data/images",
            "/lib/modules/6.12/vmlinuz",
            "/mnt",
            "/opt/kernels/vmlinuz",
            "/run/media/eve/disk/images",
            "/srv/images",
            "/tank",
            "/tmp/.tmpa1b2/pool",
            "/usr/lib/modules/6.12/vmlinuz",
            "/usr/share/kernels/vmlinuz",
            "/var/lib/godwit-images",
            "/var/lib/libvirt/images",
            "/var/tmp/x",
        ] {
            assert!(allows(&files, path), "{path}");
        }
        for path in [
            "/",
            "/dev/mem",
            "/etc",
            "/etc/cron.d",
            "/etc/shadow",
            "/proc/kcore",
            "/run/secrets/token",
            "/srv/app/.env",
            "/swapfile",
            "/sys/kernel/notes",
            "/usr/bin",
            "/var/backups/shadow.bak",
            "/var/log/auth.log",
            "/var/spool/cron/crontabs",
        ] {
            assert!(!allows(&files, path), "{path}");
        }
        // Home directories, except their hidden files.
        for home in ["/root", "/home"] {
            for (name, allowed) in [
                ("eve/kernel", true),
                (".ssh", false),
                ("eve/.aws/keys", false),
            ] {
                assert_eq!(
                    allows(&files, &format!("{home}/{name}")),
                    allowed,
                    "{home} {name}"
                );
            }
        }
    }

    #[test]
    fn the_configuration_can_allow_system_paths_but_not_reserved_ones() {
        let (_dir, _, data) = layout();
        let own = data.data_dir.to_str().unwrap();
        let everything = ["/".into(), data.data_dir.clone()];
        for roots in [None, Some(&everything[..])] {
            let files = AllowedPaths::new(roots, &data).unwrap();
            assert!(!allows(&files, &format!("{own}/identity/node.key")));
            assert!(allows(&files, &format!("{own}/images")));
            assert!(!allows(&files, "/proc/kcore"));
        }
        let files = AllowedPaths::new(Some(&everything), &data).unwrap();
        assert!(allows(&files, "/etc/kernels/vmlinuz"), "it was allowed");
    }

    #[test]
    fn a_path_outside_the_roots_is_rejected_with_a_helpful_message() {
        let (_dir, path, data) = layout();
        for name in ["open", "closed"] {
            fs::create_dir(path.join(name)).unwrap();
            fs::write(path.join(name).join("file"), "text").unwrap();
        }
        // A link that leads out, one that stays inside, and one to a missing file.
        symlink(path.join("closed"), path.join("open/out")).unwrap();
        symlink("file", path.join("open/in")).unwrap();
        symlink(path.join("closed/later"), path.join("open/dangling")).unwrap();
        let roots = [path.join("open")];
        let files = AllowedPaths::new(Some(&roots), &data).unwrap();
        let find = |name: &str| files.resolve(path.join(name).to_str().unwrap());
        assert_eq!(find("open/in").unwrap(), path.join("open/file"));
        assert_eq!(find("open/a/b").unwrap(), path.join("open/a/b"));
        for name in [
            "closed/file",
            "open/out/file",
            "open/out/later",
            "open/../closed/file",
            "open/dangling",
            "open/a/../../closed/file",
            "opened",
        ] {
            assert!(find(name).is_err(), "{name}");
        }
        assert!(files.resolve("open/file").is_err(), "a relative path");
        let message = find("open/out/file").unwrap_err();
        let message = message.coded(ErrorCode::RequestInvalid).to_string();
        let (root, led) = (roots[0].display(), path.join("closed/file"));
        for part in [
            &*format!("allowed paths ({root})"),
            led.to_str().unwrap(),
            "--guest-files",
            "config.json",
        ] {
            assert!(message.contains(part), "{part}: {message}");
        }
    }

    #[test]
    fn a_pool_must_be_an_allowed_directory() {
        let (_dir, path, data) = layout();
        fs::create_dir(path.join("pool")).unwrap();
        fs::write(path.join("file"), "").unwrap();
        symlink("pool", path.join("link")).unwrap();
        let files = AllowedPaths::new(None, &data).unwrap();
        let pool = |name: &str| files.open_pool(path.join(name).to_str().unwrap());
        assert_eq!(pool("link").unwrap().path(), path.join("pool"));
        for name in ["file", "absent"] {
            assert!(
                matches!(pool(name), Err(PathError::Absent { .. })),
                "{name}"
            );
        }
        assert!(matches!(
            pool("node/identity"),
            Err(PathError::Reserved { .. })
        ));
    }

    #[test]
    fn the_default_pool_is_allowed_only_as_a_pool() {
        let (_dir, path, data) = layout();
        let own = path.join("node/guest-volumes");
        // The allowed paths restrict only the paths that clients supply.
        for roots in [None, Some(&[PathBuf::from("/srv")][..])] {
            let files = AllowedPaths::new(roots, &data).unwrap();
            assert_eq!(files.open_pool("guest-volumes").unwrap().path(), own);
            for name in ["guest-volumes/x", "./guest-volumes", "identity", "."] {
                assert!(files.open_pool(name).is_err(), "{name}");
            }
            assert!(files.resolve("guest-volumes").is_err());
            for name in [own.clone(), own.join("disk")] {
                let found = files.resolve(name.to_str().unwrap());
                assert!(matches!(found, Err(PathError::Reserved { .. })));
            }
        }
        // A symlink in place of the directory.
        fs::remove_dir(&own).unwrap();
        symlink(path.join("node/identity"), &own).unwrap();
        let files = AllowedPaths::new(None, &data).unwrap();
        assert!(files.open_pool("guest-volumes").is_err());
    }

    #[test]
    fn a_root_is_an_absolute_path() {
        let (_dir, _, data) = layout();
        let error = AllowedPaths::new(Some(&["images".into()]), &data).unwrap_err();
        assert!(error.to_string().contains("--guest-files"), "{error}");
    }
}
