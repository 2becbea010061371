//! What the file of an image holds, for people who are about to import it.

use godwit_image::inspect::ImageFormat;
use godwit_image::{ImageInfo, layout::Layout};
use godwit_system::size::bytes;
use serde::Serialize;

use crate::cli::common::table::Facts;

/// What is in an image's file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Content {
    format: &'static str,
    /// What the file is packed in, the outermost first.
    packed: Vec<&'static str>,
    compressed: bool,
    file_bytes: u64,
    /// The size of the disk, if that is known before all of it is unpacked.
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partitions: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    firmware: Option<&'static str>,
}

impl Content {
    pub(super) fn new(info: &ImageInfo, file_bytes: u64) -> Self {
        let packed: Vec<_> = info.packed.iter().map(|packing| packing.name()).collect();
        // A qcow2 is compressed if it has less than it says to hold.
        let is_small = info.format == ImageFormat::Qcow2 && info.data_bytes > Some(file_bytes);
        Self {
            format: info.format.name(),
            compressed: is_small || packed.iter().any(|name| *name != "tar"),
            packed,
            file_bytes,
            disk_bytes: info.virtual_size,
            partitions: info.layout.map(|layout| layout.table.to_string()),
            firmware: info.layout.as_ref().map(Layout::firmware),
        }
    }

    /// The facts, a line each.
    pub(super) fn facts(&self) -> String {
        let unknown = || "unknown until imported".to_owned();
        let facts = Facts::default()
            .add("format", self.format)
            .add("container", self.packed.join(", "))
            .add("compressed", if self.compressed { "yes" } else { "no" })
            .add("file size", bytes(self.file_bytes))
            .add("virtual size", self.disk_bytes.map_or_else(unknown, bytes))
            .add(
                "partitions",
                self.partitions.clone().unwrap_or_else(unknown),
            )
            .add("firmware", self.firmware.map_or_else(unknown, Into::into));
        facts.to_string()
    }

    /// The facts in one line.
    pub(super) fn line(&self) -> String {
        let mut parts = vec![match self.packed.is_empty() {
            true => self.format.to_owned(),
            false => format!("{} in {}", self.format, self.packed.join(" in ")),
        }];
        if self.compressed && self.packed.is_empty() {
            parts.push("compressed".into());
        }
        parts.push(bytes(self.file_bytes));
        if let Some(size) = self.disk_bytes {
            parts.push(format!("virtual size {}", bytes(size)));
        }
        if let (Some(table), Some(firmware)) = (&self.partitions, self.firmware) {
            parts.push(format!("partition table {table}"));
            parts.push(format!("firmware {firmware}"));
        }
        parts.join(", ")
    }
}
