//! `godwit backup ls` and `godwit backup extract`.

mod attach;
mod destination;
mod reader;

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use godwit_client::Part;
use godwit_daemon::jobs::worker::files::RESTORE_INSTEAD;
use godwit_proto::api::{Backup, BackupFileQuery, Consistency, FileEntry, FileKind, FileRecord};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Timestamp;
use godwit_system::interrupt::LastWords;
use godwit_system::size::bytes;
use serde_json::json;

use self::destination::Destination;
use super::select::{self, Which};
use super::{backups, print_list, target};
use crate::cli::common::session::Session;
use crate::cli::common::table::Table;

pub(super) use self::attach::Attach;
pub(in crate::cli) use self::reader::read_files;

/// List files in a backup
///
/// Without arguments, or with only the name of a VM, this lists backups as `godwit backup list` does.
#[derive(Args, Debug)]
pub(super) struct Ls {
    /// Backup ID, or the name of a VM for its latest backup
    #[arg(value_name = "BACKUP")]
    vm: Option<String>,
    /// File or directory in the guest [default: /]
    path: Option<String>,
    /// Read the whole backup, and list the ranges and files that are lost instead
    #[arg(long, requires = "vm", conflicts_with_all = ["path", "disk", "partition"])]
    lost: bool,
    #[command(flatten)]
    source: Source,
}

/// Copy a file or directory from a backup to this machine; this never overwrites a file
#[derive(Args, Debug)]
pub(super) struct Extract {
    /// Backup ID, or the name of a VM for its latest backup
    #[arg(value_name = "BACKUP")]
    vm: String,
    /// File or directory in the guest
    path: String,
    /// Name to create, or an existing directory to create it in
    #[arg(default_value = ".")]
    destination: PathBuf,
    #[command(flatten)]
    source: Source,
    /// Extract even if the journal cannot be replayed; files may be outdated or wrong
    #[arg(long)]
    ignore_journal: bool,
}

#[derive(Args, Debug)]
struct Source {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    target: target::Choice,
    /// Disk, such as disk1, or LVM volume, such as ubuntu-vg/ubuntu-lv [default: the one with the root file system]
    #[arg(long, value_name = "DISK", requires = "vm")]
    disk: Option<String>,
    /// Partition that the path is relative to, or 0 for a whole disk [default: as in the guest's /etc/fstab]
    #[arg(long, value_name = "N", requires = "vm")]
    partition: Option<u32>,
}

/// The backup whose ID begins with `name`, unless that is the name of a VM.
fn by_id<'a>(session: &Session, all: &'a [Backup], name: &str) -> Option<&'a Backup> {
    let is_vm = session
        .stored_name(name)
        .is_ok_and(|vm| all.iter().any(|backup| backup.vm == vm));
    let id = select::by_prefix(all.iter().map(|backup| &backup.id), name).ok()?;
    all.iter().find(|backup| backup.id == *id && !is_vm)
}

fn find_backup<'a>(
    session: &Session,
    which: &Which,
    all: &'a [Backup],
    name: Option<&str>,
) -> Result<&'a Backup, CodedError> {
    match name.and_then(|name| by_id(session, all, name)) {
        Some(_) if which.is_given() => Err(CodedError::new(
            ErrorCode::Usage,
            "--at, --backup and --vm-id need the name of a VM, not a backup ID",
        )),
        Some(backup) => Ok(backup),
        None => {
            let vm = name.map(|name| session.stored_name(name)).transpose()?;
            which.find(all, vm.as_deref(), |text| session.warn(&[text]))
        }
    }
}

impl Source {
    fn query(&self, backup: &Backup, path: &str, content: bool) -> BackupFileQuery {
        BackupFileQuery {
            backup: backup.id.clone(),
            path: path.into(),
            disk: self.disk.clone(),
            partition: self.partition,
            content,
            lost: false,
        }
    }
}

enum Item<'a> {
    Entry(FileEntry),
    Data(u64, &'a [u8]),
    Lost(String),
}

/// Succeeds only if the stream is complete.
fn receive(
    session: &Session,
    target: &str,
    backup: &Backup,
    query: &BackupFileQuery,
    ignore_journal: bool,
    mut take: impl FnMut(Item<'_>) -> Result<(), CodedError>,
) -> Result<(), CodedError> {
    session.client.block_on(async {
        let mut stream = session.client.query_backup_files(target, query).await?;
        loop {
            let record = match stream.next().await? {
                Part::Data(FileRecord::OFFSET, record) => serde_json::from_slice(record),
                Part::Data(offset, data) => {
                    take(Item::Data(offset, data))?;
                    continue;
                }
                Part::End(_) => return Ok(()),
            };
            match record.map_err(|_| {
                CodedError::new(ErrorCode::PeerProtocol, "the daemon sent an invalid record")
            })? {
                FileRecord::Entry(entry) => take(Item::Entry(entry))?,
                FileRecord::Lost(text) => take(Item::Lost(text))?,
                FileRecord::Warning(text) => session.warn(&[escape(text.as_bytes())]),
                FileRecord::Source {
                    description,
                    unreplayed,
                } => {
                    session.say(&format!(
                        "reading {} in {}",
                        escape(description.as_bytes()),
                        select::describe(backup)
                    ));
                    if unreplayed {
                        session.warn(&[journal_warning(backup, ignore_journal)?.into()]);
                    }
                }
            }
        }
    })
}

fn journal_warning(backup: &Backup, ignore_journal: bool) -> Result<&'static str, CodedError> {
    const FROZEN: &str = "the journal is not replayed; this is safe if the file system was among those that the guest agent froze";
    const MOUNTED: &str = "the file system was mounted and its journal cannot be replayed, so files may be missing, outdated or wrong";
    match backup.consistency {
        // Freezing XFS writes all changes in place, but does not mark its log as clean.
        Some(Consistency::FileSystem) => Ok(FROZEN),
        _ if ignore_journal => Ok(MOUNTED),
        _ => Err(
            CodedError::new(ErrorCode::WrongState, MOUNTED).with_fix(format!(
                "accept that with --ignore-journal, or {RESTORE_INSTEAD}"
            )),
        ),
    }
}

impl Ls {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let (source, name) = (&self.source, self.vm.as_deref());
        let target = source.target.find(session)?;
        let list = backups(session, &target)?;
        let wants_files = self.path.is_some()
            || self.lost
            || source.which.is_given()
            || source.disk.is_some()
            || source.partition.is_some()
            || name.is_some_and(|name| by_id(session, &list.items, name).is_some());
        // In released versions, `ls` is an alias of `list`.
        if !wants_files {
            return print_list(session, list, name);
        }
        let backup = find_backup(session, &source.which, &list.items, name)?;
        let query = source.query(backup, self.path.as_deref().unwrap_or("/"), false);
        if self.lost {
            return list_lost(
                session,
                &target,
                backup,
                &BackupFileQuery {
                    lost: true,
                    ..query
                },
            );
        }
        let mut entries = Vec::new();
        receive(session, &target, backup, &query, true, |item| {
            if let Item::Entry(entry) = item
                && (entry.depth > 0 || entry.kind != FileKind::Directory)
            {
                entries.push(entry);
            }
            Ok(())
        })?;
        if !session.output.is_for_people() {
            return session.done(&json!({"backup": backup.id, "items": entries}), "");
        }
        let mut table = Table::new(&["TYPE", "MODE", "OWNER", "SIZE", "MODIFIED", "NAME"]);
        for entry in entries {
            table.row(row(&entry));
        }
        session.done(&(), &table.to_string())
    }
}

fn list_lost(
    session: &Session,
    target: &str,
    backup: &Backup,
    query: &BackupFileQuery,
) -> Result<(), CodedError> {
    let mut lost = Vec::new();
    receive(session, target, backup, query, true, |item| {
        if let Item::Lost(text) = item {
            lost.push(text.replace(char::is_control, " "));
        }
        Ok(())
    })?;
    let text = match lost.is_empty() {
        true => "nothing is lost".into(),
        false => lost.join("\n"),
    };
    session.done(&json!({"backup": backup.id, "lost": lost}), &text)
}

fn row(entry: &FileEntry) -> Vec<String> {
    let kind = match entry.kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Link => "link",
        FileKind::Special => "special",
    };
    let time = entry
        .modified
        .map(|seconds| Timestamp::from_millis(seconds.max(0).saturating_mul(1000).cast_unsigned()));
    let name = escape(entry.name.as_bytes());
    vec![
        kind.into(),
        format!("{:04o}", entry.mode),
        format!("{}:{}", entry.owner.0, entry.owner.1),
        match entry.kind {
            FileKind::File => bytes(entry.size_bytes),
            _ => String::new(),
        },
        time.map(|time| select::local_time(time.into()))
            .unwrap_or_default(),
        match &entry.target {
            Some(target) => format!("{name} -> {}", escape(target.as_bytes())),
            None => name,
        },
    ]
}

impl Extract {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let path = match Path::new(&self.path).file_name() {
            Some(name) if self.destination.is_dir() => self.destination.join(name),
            _ => self.destination.clone(),
        };
        let shown = path.display().to_string();
        if path.symlink_metadata().is_ok() || path == Path::new("-") {
            let text = format!("{shown} is not a new file or directory");
            return Err(CodedError::new(ErrorCode::AlreadyExists, text)
                .with_fix("give a new name as the destination, after the path"));
        }
        let failed = |error: io::Error| {
            let text = format!("cannot extract to {shown}: {error}");
            CodedError::new(ErrorCode::Disk, text).with_fix(match error.kind() {
                io::ErrorKind::InvalidData => RESTORE_INSTEAD,
                _ => "check the directory, its permissions and its free space",
            })
        };
        let target = self.source.target.find(session)?;
        let list = backups(session, &target)?;
        let backup = find_backup(session, &self.source.which, &list.items, Some(&self.vm))?;
        let query = self.source.query(backup, &self.path, true);
        let mut destination = Destination::new(&path).map_err(failed)?;
        let staging = destination.staging().to_owned();
        let _cleanup = LastWords::new(move || {
            // Renamed first, so that a half-deleted tree can neither grow nor get the final name.
            let aborted = staging.with_extension("aborted");
            let _ =
                std::fs::rename(staging, &aborted).and_then(|()| std::fs::remove_dir_all(&aborted));
        });
        let (mut files, mut size) = (0_u64, 0_u64);
        let take = |item: Item<'_>| match item {
            Item::Data(offset, data) => destination.write(offset, data).map_err(failed),
            Item::Lost(_) => Ok(()),
            Item::Entry(entry) => {
                match entry.kind {
                    FileKind::File => {
                        (files, size) = (files + 1, size.saturating_add(entry.size_bytes));
                    }
                    FileKind::Special => session.warn(&[format!(
                        "skipping {}: it is a device, socket or pipe",
                        escape(entry.name.as_bytes())
                    )]),
                    FileKind::Directory | FileKind::Link => {}
                }
                destination.add(entry).map_err(failed)
            }
        };
        receive(session, &target, backup, &query, self.ignore_journal, take)?;
        destination.finish().map_err(failed)?;
        let noun = if files == 1 { "file" } else { "files" };
        session.done(
            &json!({"backup": backup.id, "destination": shown, "files": files, "size_bytes": size}),
            &format!("extracted {files} {noun} ({}) to {shown}", bytes(size)),
        )
    }
}

/// Makes a name from a backup safe for a terminal.
fn escape(name: &[u8]) -> String {
    let mut text = String::new();
    for chunk in name.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\'' | '"' | '\\' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_from_a_backup_are_escaped() {
        assert_eq!(
            super::escape(b"\xc3\xa9 '\n\x1b[2J\xff\xe2\x80\xae"),
            r"é '\n\u{1b}[2J\xff\u{202e}"
        );
    }
}
