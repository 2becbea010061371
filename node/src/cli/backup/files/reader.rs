//! The jailed process that reads file systems for [`godwit_daemon::jobs::worker::files`].

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::ExitCode;

use godwit_boot_files::ReadAt;
use godwit_boot_files::browse::{self, Affected, Error, Event, Journal, Kind, Request};
use godwit_daemon::jobs::worker::files::{FINISHED, RESTORE_INSTEAD};
use godwit_proto::api::{Failure, FileEntry, FileKind, FileRecord, FileSearch};
use godwit_proto::codes::{CodedError, ErrorCode};

struct Disk<'a> {
    socket: &'a File,
    index: u64,
    size: u64,
}

impl ReadAt for Disk<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let (mut socket, request) = (self.socket, [self.index, offset, buffer.len() as u64]);
        socket.write_all(request.map(u64::to_le_bytes).as_flattened())?;
        socket.read_exact(buffer)
    }
}

pub(in crate::cli) fn read_files(mut socket: &File) -> ExitCode {
    let failure = read(socket).err().map(|error| {
        let (code, fix) = match error {
            Error::NotFound(_) => (
                ErrorCode::NotFound,
                "see `godwit backup ls`, or choose a file system with --disk and --partition".into(),
            ),
            Error::Choose(_) => (
                ErrorCode::RequestInvalid,
                format!("give --disk, --partition and a path within that file system, or {RESTORE_INSTEAD}"),
            ),
            Error::Unreadable(_) | Error::Output(_) => (ErrorCode::Disk, RESTORE_INSTEAD.into()),
        };
        let text = super::escape(error.to_string().as_bytes());
        Failure::from(&CodedError::new(code, text).with_fix(fix))
    });
    let result = serde_json::json!(failure).to_string();
    socket
        .write_all(&[&FINISHED.to_le_bytes()[..], result.as_bytes()].concat())
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn read(socket: &File) -> Result<(), Error> {
    let mut line = String::new();
    BufReader::new(socket).read_line(&mut line)?;
    let search: FileSearch = serde_json::from_str(&line).map_err(io::Error::from)?;
    let disks = Vec::from_iter(search.disks.iter().zip(0..).map(|(disk, index)| Disk {
        socket,
        index,
        size: disk.size_bytes,
    }));
    let names = search
        .disks
        .iter()
        .map(|it| it.file.trim_end_matches(".raw"));
    let disks = Vec::from_iter(names.zip(disks.iter().map(|disk| disk as &dyn ReadAt)));
    let query = &search.query;
    if query.lost {
        browse::affected(&disks, &search.lost, &mut |found| send_affected(&found))?;
        return Ok(io::stdout().flush()?);
    }
    let request = Request {
        path: &query.path,
        disk: query.disk.as_deref(),
        partition: query.partition,
        content: query.content,
    };
    browse::read(&disks, &request, &mut |event| send(&search, event))?;
    Ok(io::stdout().flush()?)
}

fn send_affected(affected: &Affected<'_>) -> io::Result<()> {
    let text = match affected {
        Affected::File { file_system, path } => format!("{} on {file_system}", super::escape(path)),
        Affected::Unreadable { file_system, path } => {
            format!(
                "{} on {file_system}, with anything below it",
                super::escape(path)
            )
        }
        Affected::Unknown {
            file_system,
            reason,
        } if file_system.contains(reason) => format!("unknown files on {file_system}"),
        Affected::Unknown {
            file_system,
            reason,
        } => format!("unknown files on {file_system} ({reason})"),
    };
    send_part(
        FileRecord::OFFSET,
        &serde_json::to_vec(&FileRecord::Lost(text))?,
    )
}

fn send(search: &FileSearch, event: Event<'_>) -> io::Result<()> {
    let record = |record: FileRecord| send_part(FileRecord::OFFSET, &serde_json::to_vec(&record)?);
    let warn = |text: &str| record(FileRecord::Warning(text.into()));
    match event {
        Event::Source {
            disks,
            description,
            journal,
        } => {
            record(FileRecord::Source {
                description: description.into(),
                unreplayed: journal == Journal::Unreplayed,
            })?;
            if journal == Journal::Replayed {
                warn(
                    "the file system was mounted; its journal is replayed, but unsynced writes are missing",
                )?;
            }
            if disks
                .iter()
                .any(|disk| search.disks[*disk].damage.is_some())
            {
                warn("the volume was damaged when it was backed up, so files may be wrong")?;
            }
            Ok(())
        }
        Event::Mount(path) => warn(&format!(
            "leaving out the file system on {path}; extract it separately"
        )),
        Event::Entry {
            depth,
            name,
            kind,
            size,
            attributes,
            target,
        } => record(FileRecord::Entry(FileEntry {
            depth,
            name: name.into(),
            kind: match kind {
                Kind::File => FileKind::File,
                Kind::Folder => FileKind::Directory,
                Kind::Link => FileKind::Link,
                Kind::Other => FileKind::Special,
            },
            size_bytes: size,
            mode: attributes.mode,
            owner: attributes.owner,
            modified: attributes.modified,
            target: target.as_deref().map(Into::into),
        })),
        Event::Data(offset, data) => send_part(offset, data),
    }
}

fn send_part(offset: u64, data: &[u8]) -> io::Result<()> {
    let length = (data.len() as u32).to_le_bytes();
    io::stdout().write_all(&[&offset.to_le_bytes()[..], &length, data].concat())
}
