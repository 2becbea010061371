//! `godwit volume export`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use godwit_client::Part;
use godwit_image::DiskWriter;
use godwit_proto::api::Volume;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::interrupt::LastWords;
use godwit_system::size::bytes;
use serde_json::json;

use super::images::Line;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;

/// A node may have to attach an RBD image, and to wait for the guest agent.
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// Write a volume to a file on this machine, as it is at one moment; its VM may be running
#[derive(Args, Debug)]
pub(crate) struct Export {
    /// Volume name or ID
    volume: String,
    /// File to create
    file: PathBuf,
    /// Image format [default: qcow2 if the file name ends in .qcow2, otherwise raw]
    #[arg(long, value_enum, value_name = "FORMAT")]
    format: Option<Format>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// A sparse file with the bytes of the disk
    Raw,
    /// QEMU's image format
    Qcow2,
}

impl Export {
    pub(crate) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let volume = session.lookup::<Volume>(&self.volume, Purpose::Use)?;
        let path = self.file.display();
        if self.file.symlink_metadata().is_ok() || self.file == Path::new("-") {
            let text = format!("{path} is not a new file");
            return Err(CodedError::new(ErrorCode::AlreadyExists, text)
                .with_fix("choose another name, or remove the file"));
        }
        let failed = |error: io::Error| {
            CodedError::new(ErrorCode::Disk, format!("cannot write {path}: {error}"))
                .with_fix("check the directory, its permissions and its free space")
        };
        let dir = self.file.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new("."));
        // Only a complete image gets the name.
        let partial = tempfile::Builder::new()
            .prefix(".export-")
            .tempfile_in(dir)
            .map_err(failed)?;
        let hidden = partial.path().to_owned();
        let _cleanup = LastWords::new(move || drop(std::fs::remove_file(hidden)));
        let file = partial.as_file().try_clone().map_err(failed)?;
        let extension = self.file.extension().unwrap_or_default();
        let has_qcow2_name = extension.eq_ignore_ascii_case("qcow2");
        let (format, writer) = match (self.format, has_qcow2_name) {
            (Some(Format::Qcow2), _) | (None, true) => (
                "qcow2",
                DiskWriter::qcow2(file, volume.size_bytes).map_err(failed)?,
            ),
            (Some(Format::Raw), _) | (None, false) => ("raw", DiskWriter::raw(file)),
        };
        let size = read_volume(session, &volume, writer, failed)?;
        partial
            .persist_noclobber(&self.file)
            .map_err(|error| failed(error.error))?;
        File::open(dir)
            .and_then(|dir| dir.sync_all())
            .map_err(failed)?;
        if let Some(offset) = volume
            .replication
            .as_ref()
            .and_then(|found| found.scrub_damage_offset)
        {
            session.warn(&[format!(
                "volume {} is marked as damaged, first at offset {offset}, and so is the export",
                volume.name
            )]);
        }
        let document = json!({"volume": volume.id, "file": path.to_string(), "format": format, "size_bytes": size});
        let (name, size) = (&volume.name, bytes(size));
        let line = format!("exported volume {name} to {path} ({format}, {size})");
        session.done(&document, &line)
    }
}

/// Returns the size of the volume.
fn read_volume(
    session: &Session,
    volume: &Volume,
    writer: DiskWriter,
    failed: impl Fn(io::Error) -> CodedError,
) -> Result<u64, CodedError> {
    let client = session.client.with_timeout(START_TIMEOUT);
    let line = Line::new(session.output, &volume.name, "read");
    let size = client.block_on(async {
        let mut export = client.export_volume(&volume.id).await?;
        loop {
            match export.next().await? {
                Part::Data(offset, data) => {
                    writer.write(offset, data).map_err(&failed)?;
                    line.tell(offset, volume.size_bytes);
                }
                Part::End(size) => return writer.finish(size).map(|()| size).map_err(&failed),
            }
        }
    });
    session.output.progress("");
    size
}
