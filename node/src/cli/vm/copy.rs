//! `godwit vm copy`.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use godwit_client::GuestPath;
use godwit_proto::api::{Guest, GuestFile};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::size::bytes;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use tempfile::TempPath;

use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;

/// Copy a file into or out of a VM through its guest agent, without a network
///
/// One of the two is VM:PATH, as in `godwit vm copy web:/etc/hosts .`. The destination may be a directory. It is replaced only
/// by a complete copy, and keeps its permissions. A new file in the guest belongs to root, and a new local file is private.
#[derive(Args, Debug)]
pub(super) struct Copy {
    /// A local file, - for stdin, or VM:PATH
    #[arg(value_name = "SOURCE")]
    source: String,
    /// VM:PATH, a local path, or - for stdout
    #[arg(value_name = "DESTINATION")]
    destination: String,
}

/// The VM and the path of `VM:PATH`. A local path with a colon begins with a dot or a slash.
fn in_guest(argument: &str) -> Option<(&str, &str)> {
    argument
        .split_once(':')
        .filter(|(vm, _)| !vm.is_empty() && !vm.starts_with(['.', '/']))
}

fn failed(verb: &str, path: &Path) -> impl Fn(io::Error) -> CodedError {
    move |error| {
        CodedError::new(
            ErrorCode::Disk,
            format!("cannot {verb} {}: {error}", path.display()),
        )
    }
}

impl Copy {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let (vm, path, is_upload) = match (in_guest(&self.source), in_guest(&self.destination)) {
            (Some((vm, path)), None) => (vm, path, false),
            (None, Some((vm, path))) => (vm, path, true),
            _ => {
                let fix =
                    "use VM:PATH for one of them, and begin a local name that has a colon with ./";
                return Err(usage(
                    "exactly one of the source and the destination must be in a VM",
                    fix,
                ));
            }
        };
        if !path.starts_with('/') && !path.get(1..).is_some_and(|rest| rest.starts_with(":\\")) {
            return Err(usage(
                "the path in the VM is not absolute",
                format!("begin it with a slash, as in {vm}:/tmp/"),
            ));
        }
        let guest = session.lookup::<Guest>(vm, Purpose::End)?;
        let copied = match is_upload {
            true => self.upload(session, &guest, path)?,
            false if self.destination == "-" => return print(session, &guest, path),
            false => self.download(session, &guest, path)?,
        };
        let place = if is_upload {
            format!("{}:", guest.name)
        } else {
            String::new()
        };
        let line = format!(
            "copied {} to {place}{}",
            bytes(copied.size_bytes),
            copied.path.escape_debug()
        );
        session.done(&copied, &line)
    }

    fn upload(
        &self,
        session: &Session,
        guest: &Guest,
        path: &str,
    ) -> Result<GuestFile, CodedError> {
        let source = Path::new(&self.source);
        let unreadable = failed("read", source);
        let (mut file, name) = match self.source == "-" {
            true => (File::open("/dev/stdin").map_err(&unreadable)?, ""),
            false => (
                File::open(source).map_err(&unreadable)?,
                source
                    .file_name()
                    .and_then(|name| name.to_str())
                    .unwrap_or(""),
            ),
        };
        let metadata = file.metadata().map_err(&unreadable)?;
        if metadata.is_dir() {
            return Err(usage(
                format!("{} is a directory", self.source),
                "pack it with tar, and copy that",
            ));
        }
        let (mut size, mut mode) = (metadata.len(), metadata.permissions().mode() & 0o755);
        // The size tells the node that the copy is complete, and a pipe or a file in /proc has none.
        if !metadata.is_file() || size == 0 {
            let mut spool = tempfile::tempfile().map_err(&unreadable)?;
            (size, mode) = (
                io::copy(&mut file, &mut spool).map_err(&unreadable)?,
                if metadata.is_file() { mode } else { 0o600 },
            );
            spool.rewind().map_err(&unreadable)?;
            file = spool;
        }
        let (client, to) = (&session.client, GuestPath { path, name, mode });
        Ok(client.block_on(client.write_guest_file(&guest.id, to, file, size))?)
    }

    fn download(
        &self,
        session: &Session,
        guest: &Guest,
        path: &str,
    ) -> Result<GuestFile, CodedError> {
        let mut target = PathBuf::from(&self.destination);
        if target.is_dir() || self.destination.ends_with('/') {
            target.push(path.rsplit(['/', '\\']).next().unwrap_or_default());
        }
        // A link stays, and its target is replaced.
        let target = fs::canonicalize(&target).unwrap_or(target);
        let (unwritable, old) = (failed("write", &target), fs::metadata(&target).ok());
        if old.as_ref().is_some_and(|old| !old.is_file()) {
            let text = format!("{} is not a regular file", target.display());
            return Err(usage(
                text,
                "name a file on both sides, or use - for stdout",
            ));
        }
        let directory = target
            .parent()
            .filter(|parent| !parent.is_empty())
            .unwrap_or(Path::new("."));
        let mut partial = Partial::new(directory).map_err(&unwritable)?;
        let client = &session.client;
        let size_bytes =
            client.block_on(client.read_guest_file(&guest.id, path, &mut partial.file))?;
        if let Some(old) = old {
            use std::os::unix::fs::MetadataExt;
            // Only root can keep another user's ownership.
            let _ = std::os::unix::fs::fchown(&partial.file, Some(old.uid()), Some(old.gid()));
            let permissions = fs::Permissions::from_mode(old.mode() & 0o777);
            partial
                .file
                .set_permissions(permissions)
                .map_err(&unwritable)?;
        }
        partial.commit(directory, &target).map_err(&unwritable)?;
        Ok(GuestFile {
            path: target.display().to_string(),
            size_bytes,
        })
    }
}

/// A download. Where the file system allows it, it has no name until it is complete, so that Ctrl-C leaves nothing.
struct Partial {
    file: File,
    name: Option<TempPath>,
}

impl Partial {
    fn names() -> tempfile::Builder<'static, 'static> {
        let mut builder = tempfile::Builder::new();
        builder.prefix(".godwit-").suffix(".partial");
        builder
    }

    fn new(directory: &Path) -> io::Result<Self> {
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        if let Ok(file) = rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR) {
            return Ok(Self {
                file: file.into(),
                name: None,
            });
        }
        let (file, name) = Self::names().tempfile_in(directory)?.into_parts();
        Ok(Self {
            file,
            name: Some(name),
        })
    }

    fn commit(self, directory: &Path, target: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        let own = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let link = |path: &Path| {
            Ok(rustix::fs::linkat(
                CWD,
                &own,
                CWD,
                path,
                AtFlags::SYMLINK_FOLLOW,
            )?)
        };
        let name = match self.name {
            Some(name) => name,
            None => Self::names().make_in(directory, link)?.into_temp_path(),
        };
        Ok(name.persist(target)?)
    }
}

/// Keeps the guest from controlling a terminal.
struct Printable(super::logs::Filter, io::Stdout);

impl Write for Printable {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut text = String::from_utf8_lossy(bytes).into_owned();
        text.retain(|next| self.0.keeps(next));
        self.1.write_all(text.as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.1.flush()
    }
}

fn print(session: &Session, guest: &Guest, path: &str) -> Result<(), CodedError> {
    let mut stdout: Box<dyn Write> = match io::stdout().is_terminal() {
        true => Box::new(Printable(Default::default(), io::stdout())),
        false => Box::new(io::stdout()),
    };
    let client = &session.client;
    client.block_on(client.read_guest_file(&guest.id, path, &mut stdout))?;
    stdout.flush().map_err(failed("write", Path::new("stdout")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_replaces_its_destination_only_when_it_is_committed() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("hosts");
        fs::write(&target, "old").unwrap();
        let mut partial = Partial::new(dir.path()).unwrap();
        partial.file.write_all(b"new").unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"old");
        partial.commit(dir.path(), &target).unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_colon_names_a_vm_unless_the_argument_is_clearly_a_path() {
        assert_eq!(in_guest("red/web:/a:b"), Some(("red/web", "/a:b")));
        assert!(
            ["./a:b", "/a:b", "../a:b", ":b", "a"]
                .into_iter()
                .all(|local| in_guest(local).is_none())
        );
    }
}
