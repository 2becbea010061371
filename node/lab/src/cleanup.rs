//! Removes a lab, even after its creator was killed.
//!
//! The creator holds a lock on a manifest that lists the lab's files. A watchdog process removes the lab when the
//! creator exits without dismissing it. If both are killed, the next lab in the same place finds the manifest unlocked.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use godwit_proto::cluster::Pool;
use rustix::mount::{UnmountFlags, unmount};

use crate::kernel::LoopMount;
use crate::processes;

/// The hidden subcommand that calls [`watch`].
pub const WATCHDOG_COMMAND: &str = "lab-watchdog";
const MANIFEST: &str = "godwit-lab.lock";
/// In a manifest: [`Owned::Everything`].
const WHOLE: &str = ".";
/// In a manifest: [`Owned::DirectoryIfEmpty`].
const CREATED: &str = "./";

/// What is removed with a lab, besides the entries that it has claimed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Owned {
    /// Nothing.
    Entries,
    /// The directory, which the user named and the lab created, unless the user has saved files there.
    DirectoryIfEmpty,
    /// The directory with all its content.
    Everything,
}

/// The creator's hold on a lab's directory.
#[derive(Debug)]
pub(crate) struct Claim {
    dir: PathBuf,
    /// Locked.
    manifest: File,
    watchdog: Child,
}

impl Claim {
    /// Claims `dir`, of which the lab owns as much as `owned` says.
    pub(crate) fn new(program: &Path, dir: &Path, owned: Owned) -> io::Result<Self> {
        let mut manifest = File::create_new(dir.join(MANIFEST))?;
        manifest.lock()?;
        let first_line = match owned {
            Owned::Entries => "",
            Owned::DirectoryIfEmpty => CREATED,
            Owned::Everything => WHOLE,
        };
        writeln!(manifest, "{first_line}")?;
        let watchdog = Command::new(program)
            .arg(WATCHDOG_COMMAND)
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // Signals for the creator's process group must not reach it.
            .process_group(0)
            .spawn()?;
        Ok(Self {
            dir: dir.into(),
            manifest,
            watchdog,
        })
    }

    /// Claims an entry of the directory that does not exist yet.
    pub(crate) fn add(&mut self, entry: &str) -> io::Result<()> {
        match self.dir.join(entry).symlink_metadata() {
            Ok(_) => Err(io::Error::other(format!("{entry} already exists"))),
            Err(_) => writeln!(self.manifest, "{entry}"),
        }
    }

    /// Leaves whatever remains of the lab to the user.
    pub(crate) fn release(mut self) {
        let _ = fs::remove_file(self.dir.join(MANIFEST));
        let _ = self.watchdog.kill();
        let _ = self.watchdog.wait();
    }
}

/// Waits for the end of stdin, which the creator holds open, and then removes the lab in `dir`.
///
/// # Errors
/// There is no lab in `dir`, or a file cannot be removed.
pub fn watch(dir: &Path) -> io::Result<()> {
    io::copy(&mut io::stdin(), &mut io::sink())?;
    let lock = File::open(dir.join(MANIFEST))?;
    lock.lock()?;
    remove(dir)
}

/// Removes this user's abandoned labs in `parent` whose names begin with `prefix`.
pub(crate) fn sweep(parent: &Path, prefix: &str) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let user = rustix::process::geteuid().as_raw();
        let is_ours = |found: fs::Metadata| found.is_dir() && found.uid() == user;
        if entry.file_name().to_string_lossy().starts_with(prefix)
            && entry.metadata().is_ok_and(is_ours)
            && let Ok(mut lock) = File::open(entry.path().join(MANIFEST))
            // An empty manifest is about to be locked by its creator.
            && lock.read(&mut [0]).is_ok_and(|length| length > 0)
            && lock.try_lock().is_ok()
        {
            let _ = remove(&entry.path());
        }
    }
}

/// Kills the processes of the lab in `dir`, and unmounts its disks.
pub(crate) fn stop(dir: &Path) -> io::Result<()> {
    // XFS fails even `stat` after it was shut down.
    let has_failed = |path: &Path| {
        let metadata = path.symlink_metadata();
        metadata.is_err_and(|error| error.raw_os_error() == Some(libc::EIO))
    };
    let entries = entries(dir)?.into_iter().filter(|entry| entry != WHOLE);
    let paths = Vec::from_iter(entries.map(|entry| dir.join(entry)));
    let paths = paths.iter().map(PathBuf::as_path);
    let paths = Vec::from_iter(paths.filter(|path| path.is_dir() || has_failed(path)));
    let found = processes::below_any(&paths);
    for path in &paths {
        // A process that waits for a frozen file system cannot be killed. The mount may be in another namespace.
        let roots = found.iter().filter(|found| found.path.starts_with(path));
        let roots = roots.map(|found| format!("/proc/{}/root", found.pid));
        for root in roots.chain(["/".into()]) {
            let path = Path::new(&root).join(path.strip_prefix("/").unwrap_or(path));
            for path in [path.join(Pool::IN_DATA_DIR), path] {
                let _ = LoopMount::open(&path).and_then(|mount| mount.set_frozen(false));
            }
        }
    }
    processes::kill_below(&paths);
    for path in paths {
        if has_failed(path) || LoopMount::open(path).is_ok() {
            unmount(path, UnmountFlags::DETACH)?;
        }
    }
    Ok(())
}

/// Stops the lab in `dir` and removes its files.
pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    stop(dir)?;
    let entries = entries(dir)?;
    if entries.iter().any(|entry| entry == WHOLE) {
        return fs::remove_dir_all(dir);
    }
    let manifest = fs::read_to_string(dir.join(MANIFEST))?;
    for entry in entries.iter().map(String::as_str).chain([MANIFEST]) {
        let path = dir.join(entry);
        let removed = match path.is_dir() {
            true => fs::remove_dir_all(path),
            false => fs::remove_file(path),
        };
        match removed {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    if manifest.lines().any(|line| line == CREATED) {
        let _ = fs::remove_dir(dir);
    }
    Ok(())
}

fn entries(dir: &Path) -> io::Result<Vec<String>> {
    let text = fs::read_to_string(dir.join(MANIFEST))?;
    let is_name = |line: &&str| !line.is_empty() && !line.contains('/') && *line != "..";
    Ok(text.lines().filter(is_name).map(String::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_removes_abandoned_labs_and_nothing_else() {
        let parent = tempfile::tempdir().unwrap();
        let lab = |name: &str, manifest: Option<&str>| {
            let dir = parent.path().join(name);
            fs::create_dir_all(dir.join("a")).unwrap();
            fs::write(dir.join("notes"), "").unwrap();
            if let Some(manifest) = manifest {
                fs::write(dir.join(MANIFEST), manifest).unwrap();
            }
            dir
        };
        let abandoned = lab("lab-1", Some("a\n."));
        let borrowed = lab("lab-2", Some("a\n..\n"));
        let running = lab("lab-3", Some("a\n."));
        let kept = lab("lab-4", None);
        let with_user_file = lab("lab-5", Some("./\na\n"));
        let created = lab("lab-6", Some("./\na\nnotes\n"));
        let lock = File::open(running.join(MANIFEST)).unwrap();
        lock.lock().unwrap();
        sweep(parent.path(), "lab-");
        assert!(!abandoned.exists() && !created.exists());
        assert!(!with_user_file.join("a").exists() && with_user_file.join("notes").exists());
        assert!(!borrowed.join("a").exists() && borrowed.join("notes").exists());
        assert!(running.join("a").exists() && kept.join("a").exists());
    }
}
