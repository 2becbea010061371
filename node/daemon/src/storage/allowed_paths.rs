//! Decides which files of this machine guests may use.
//!
//! The path of a pool, a kernel or an initrd comes from a client of the API, and the daemon reads and writes it as
//! root. So a node only uses files in places that its own configuration allows, wherever the path came from and
//! whatever links it contains. Without configuration, it allows the usual places of images and kernels.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use godwit_proto::cluster::Pool;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::config::DataDir;
use crate::storage::directory::Directory;

/// Directories of the system and of its programs: guests get no files from there unless it is configured. Most of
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
const KERNEL_S_OWN: &[&str] = &["/proc", "/sys"];
/// The most warnings that are remembered, to log each only once.
const MAX_TOLD: usize = 1000;
/// The most characters of a path that a message repeats.
const MAX_SHOWN: usize = 300;
/// The fix for a place that is not allowed.
const ALLOW: &str = "list all allowed directories with `godwit node --guest-files DIR,DIR` or in `guest_files` in \
                     the node's config.json";

/// The places from which guests of this node may use files.
#[derive(Debug)]
pub(crate) struct GuestFiles {
    /// The configured directories. If this is set, no others are allowed.
    roots: Option<Vec<PathBuf>>,
    /// Without configuration: the rule for each directory and what is below it, the longest path first.
    usual: Vec<(PathBuf, Usual)>,
    /// Paths that are never allowed, whatever is configured.
    never: Vec<PathBuf>,
    data: DataDir,
    told: Mutex<BTreeSet<String>>,
}

/// The rule for a directory when nothing is configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Usual {
    Closed,
    /// Allowed, except names that begin with a dot: keys and passwords of users and programs.
    Open,
    OpenWhole,
}

/// The reasons against a path.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("VMs on this node cannot use {path}: it is outside the allowed paths ({roots})")]
    Outside { path: String, roots: String },
    #[error("VMs on this node cannot use {path}: {place} is not an allowed path")]
    Closed { path: String, place: String },
    #[error("VMs cannot use {path}: {place} is reserved for the node or the system")]
    Never { path: String, place: String },
    #[error("cannot access {path}")]
    Unreadable { path: String, source: io::Error },
    #[error("{path} is not a directory on this node")]
    Absent { path: String },
}

impl Refusal {
    /// The refusal as told to a client or a user.
    pub(crate) fn coded(&self, code: ErrorCode) -> CodedError {
        let fix = match self {
            Self::Outside { .. } => format!("use a file under an allowed path, or {ALLOW}"),
            Self::Closed { .. } => {
                format!("use a file under /srv, /var/lib or another data location, or {ALLOW}")
            }
            Self::Never { .. } => "use a file in a different location".into(),
            Self::Unreadable { .. } => {
                "check the path and the permissions of its parent directories".into()
            }
            Self::Absent { .. } => "check that its file system is mounted".into(),
        };
        CodedError::from_error(code, self).with_fix(fix)
    }
}

impl GuestFiles {
    /// Allows the files below `roots`, or those in the usual places if `roots` is `None`. The node's own files, which
    /// are in `data`, are never allowed.
    ///
    /// # Errors
    /// A root is not an absolute path.
    pub(crate) fn new(roots: Option<&[PathBuf]>, data: &DataDir) -> Result<Self, CodedError> {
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
        let mut usual = vec![
            (real(&std::env::temp_dir()), Usual::OpenWhole),
            (data.path().to_owned(), Usual::OpenWhole),
        ];
        usual.extend(all(TEMPORARY, Usual::OpenWhole));
        usual.extend(all(DATA, Usual::Open));
        usual.extend(all(SYSTEM, Usual::Closed));
        usual.push(("/".into(), Usual::Open));
        // For equal paths the first rule applies: the sort is stable.
        usual.sort_by_key(|(path, _)| std::cmp::Reverse(path.components().count()));
        let mut never: Vec<_> = KERNEL_S_OWN.iter().map(PathBuf::from).collect();
        never.extend(data.own());
        Ok(Self {
            roots: roots.map(|roots| roots.iter().map(|root| real(root)).collect()),
            usual,
            never,
            data: data.clone(),
            told: Mutex::default(),
        })
    }

    /// The node's data directory.
    pub(crate) fn data_dir(&self) -> &Path {
        self.data.path()
    }

    /// The same, with the paths of the node's files.
    pub(crate) fn data(&self) -> &DataDir {
        &self.data
    }

    /// Resolves the links in `path`, and returns the result if guests may use it. The file need not exist yet.
    ///
    /// # Errors
    /// Guests may not use it, or its links cannot be resolved.
    pub(crate) fn find(&self, path: &str) -> Result<PathBuf, Refusal> {
        let real = without_links(Path::new(path)).map_err(|source| Refusal::Unreadable {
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
        self.judge(&real, named)?;
        Ok(real)
    }

    /// Opens the directory of a pool. That in the node's data directory is created if it is missing.
    ///
    /// # Errors
    /// Guests may not use files from there, or the directory cannot be opened.
    pub(crate) fn pool(&self, path: &str) -> Result<Directory, Refusal> {
        let real = match path {
            Pool::IN_DATA_DIR => self.own_pool()?,
            _ => self.find(path)?,
        };
        let path = shown(path);
        let directory = match Directory::open(&real) {
            Ok(directory) => directory,
            Err(source) => {
                return Err(match source.kind() {
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                        Refusal::Absent { path }
                    }
                    _ => Refusal::Unreadable { path, source },
                });
            }
        };
        if let Ok(Some(others)) = directory.open_to() {
            self.tell_once(format!(
                "{others} can replace VM disks in pool {path}; make the daemon's user the owner of the directory and \
                 set its mode to 0700 or 0755"
            ));
        }
        Ok(directory)
    }

    /// The directory of the pool in the data directory. It is the only place there that guests get files from, and only as a
    /// pool: by its absolute path, the disk of one guest could be named as the kernel of another.
    fn own_pool(&self) -> Result<PathBuf, Refusal> {
        let path = self.data.volumes();
        match fs::DirBuilder::new().mode(0o700).create(&path) {
            Err(source) if source.kind() != io::ErrorKind::AlreadyExists => {
                let path = path.display().to_string();
                Err(Refusal::Unreadable { path, source })
            }
            _ => Ok(path),
        }
    }

    /// Logs a warning that would otherwise repeat.
    pub(crate) fn tell_once(&self, text: String) {
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        if told.len() < MAX_TOLD && !told.contains(&text) {
            tracing::warn!("{text}");
            told.insert(text);
        }
    }

    /// Checks whether guests may use `real`, a path without links. `named` returns its name for messages.
    fn judge(&self, real: &Path, named: impl Fn() -> String) -> Result<(), Refusal> {
        let closed = |place: String| Refusal::Closed {
            path: named(),
            place,
        };
        if let Some(place) = self.never.iter().find(|never| real.starts_with(never)) {
            return Err(Refusal::Never {
                path: named(),
                place: place.display().to_string(),
            });
        }
        if let Some(roots) = &self.roots {
            let within = roots.iter().any(|root| real.starts_with(root));
            let roots = roots.iter().map(|root| root.display().to_string());
            return within.then_some(()).ok_or_else(|| Refusal::Outside {
                path: named(),
                roots: match roots.collect::<Vec<_>>().join(", ") {
                    none if none.is_empty() => "none".into(),
                    roots => roots,
                },
            });
        }
        let found = self.usual.iter().find(|(path, _)| real.starts_with(path));
        let (place, rule) = found.expect("every absolute path begins with /");
        let rest = real.strip_prefix(place).unwrap_or(real);
        let is_hidden = |part: &std::ffi::OsStr| part.as_encoded_bytes().starts_with(b".");
        match rule {
            Usual::Closed => Err(closed(place.display().to_string())),
            Usual::Open if rest.iter().any(is_hidden) => {
                Err(closed("a hidden file or directory".into()))
            }
            // The directory itself holds the files of other programs.
            Usual::Open if rest.as_os_str().is_empty() => {
                Err(closed(format!("{} itself", place.display())))
            }
            Usual::Open | Usual::OpenWhole => Ok(()),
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

/// Resolves the links in a path, as far as it exists.
fn without_links(path: &Path) -> io::Result<PathBuf> {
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
                // A dangling link: its target could be created later, anywhere.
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

    /// A node's data directory, and the directory around it.
    fn place() -> (tempfile::TempDir, PathBuf, DataDir) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let data = DataDir::open(&path.join("node")).unwrap();
        (dir, path, data)
    }

    /// Whether guests may use this path. The path is not accessed.
    fn allows(files: &GuestFiles, path: &str) -> bool {
        files.judge(Path::new(path), || path.into()).is_ok()
    }

    #[test]
    fn without_configuration_images_and_kernels_are_where_they_usually_are_and_the_system_is_closed()
     {
        let (_dir, _, data) = place();
        let files = GuestFiles::new(None, &data).unwrap();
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
    fn what_is_the_node_s_own_is_no_guest_s_whatever_is_configured() {
        let (_dir, _, data) = place();
        let own = data.path().to_str().unwrap();
        let everything = ["/".into(), data.path().to_owned()];
        for roots in [None, Some(&everything[..])] {
            let files = GuestFiles::new(roots, &data).unwrap();
            for name in [
                "identity/node.key",
                "join-tokens",
                "replica/log",
                "guests",
                "config.json",
            ] {
                assert!(!allows(&files, &format!("{own}/{name}")), "{name}");
            }
            assert!(allows(&files, &format!("{own}/images")));
            assert!(!allows(&files, "/proc/kcore"));
        }
        let files = GuestFiles::new(Some(&everything), &data).unwrap();
        assert!(allows(&files, "/etc/kernels/vmlinuz"), "it was allowed");
    }

    #[test]
    fn with_roots_everything_else_is_refused_by_path_roots_and_option() {
        let (_dir, path, data) = place();
        for name in ["open", "closed"] {
            fs::create_dir(path.join(name)).unwrap();
            fs::write(path.join(name).join("file"), "text").unwrap();
        }
        // A link that leads out, one that stays inside, and one to a missing file.
        symlink(path.join("closed"), path.join("open/out")).unwrap();
        symlink("file", path.join("open/in")).unwrap();
        symlink(path.join("closed/later"), path.join("open/dangling")).unwrap();
        let roots = [path.join("open")];
        let files = GuestFiles::new(Some(&roots), &data).unwrap();
        let find = |name: &str| files.find(path.join(name).to_str().unwrap());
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
        assert!(files.find("open/file").is_err(), "a relative path");
        let told = find("open/out/file").unwrap_err();
        let told = told.coded(ErrorCode::RequestInvalid).to_string();
        let (root, led) = (roots[0].display(), path.join("closed/file"));
        for part in [
            &*format!("allowed paths ({root})"),
            led.to_str().unwrap(),
            "--guest-files",
            "config.json",
        ] {
            assert!(told.contains(part), "{part}: {told}");
        }
    }

    #[test]
    fn a_pool_is_a_directory_that_guests_may_have() {
        let (_dir, path, data) = place();
        fs::create_dir(path.join("pool")).unwrap();
        fs::write(path.join("file"), "").unwrap();
        symlink("pool", path.join("link")).unwrap();
        let files = GuestFiles::new(None, &data).unwrap();
        let pool = |name: &str| files.pool(path.join(name).to_str().unwrap());
        assert_eq!(pool("link").unwrap().path(), path.join("pool"));
        for name in ["file", "absent"] {
            assert!(matches!(pool(name), Err(Refusal::Absent { .. })), "{name}");
        }
        assert!(matches!(pool("node/identity"), Err(Refusal::Never { .. })));
    }

    #[test]
    fn of_the_data_directory_guests_get_the_pool_there_and_only_as_a_pool() {
        let (_dir, path, data) = place();
        let own = path.join("node/guest-volumes");
        // Directories that are open to guests are for what clients name.
        for roots in [None, Some(&[PathBuf::from("/srv")][..])] {
            let files = GuestFiles::new(roots, &data).unwrap();
            assert_eq!(files.pool("guest-volumes").unwrap().path(), own);
            for name in ["guest-volumes/x", "./guest-volumes", "identity", "."] {
                assert!(files.pool(name).is_err(), "{name}");
            }
            assert!(files.find("guest-volumes").is_err());
            for name in [own.clone(), own.join("disk")] {
                let found = files.find(name.to_str().unwrap());
                assert!(matches!(found, Err(Refusal::Never { .. })));
            }
        }
        // Somebody's link in its place.
        fs::remove_dir(&own).unwrap();
        symlink(path.join("node/identity"), &own).unwrap();
        let files = GuestFiles::new(None, &data).unwrap();
        assert!(files.pool("guest-volumes").is_err());
    }

    #[test]
    fn a_root_is_an_absolute_path() {
        let (_dir, _, data) = place();
        let error = GuestFiles::new(Some(&["images".into()]), &data).unwrap_err();
        assert!(error.to_string().contains("--guest-files"), "{error}");
    }
}
