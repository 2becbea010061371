//! Finds, writes and removes the digests of the files in a directory (DIG-02).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use godwit_digests::{Table, stored};
use godwit_proto::id::VolumeId;

use crate::directory::Directory;
use crate::metadata_reserve;
use crate::volumes::metadata_name;

fn file_name(data: &str) -> String {
    format!("{data}{}", stored::SUFFIX)
}

/// The digests in the digest file of `data`, which has this name.
pub(crate) fn read_file(directory: &Directory, name: &str, data: &File) -> Table {
    let file = directory.open_existing(&file_name(name));
    file.map(|file| stored::read_file(&file, data))
        .unwrap_or_default()
}

/// The digests of `data`, which has this name, and may be or have been a replica of `volume`.
pub(crate) fn read(
    pool: &Directory,
    name: &str,
    volume: VolumeId,
    data: &File,
    is_single: bool,
) -> Table {
    // In this order, because the digest file is removed after the metadata has its content.
    let mut table = read_file(pool, name, data);
    if let Ok(metadata) = pool.open_existing(&metadata_name(volume)) {
        let current = stored::read_replica(&metadata, data, is_single);
        current
            .regions()
            .for_each(|region| table.set(region, current.of(region)));
    }
    table
}

/// Stores the digests of `data`, which is durable, and has or is about to get this name. Without them the data still works, and gets
/// new ones, so they are not synced and a failure is only logged.
pub(crate) fn write(directory: &Directory, name: &str, data: &File, table: &Table) {
    if table.regions().next().is_none() {
        return;
    }
    let written = stored::encode_file(table, data).and_then(|bytes| {
        metadata_reserve::retry(directory, &|| {
            let file = directory.open_or_create(&file_name(name))?;
            file.set_len(0).and_then(|()| file.write_all_at(&bytes, 0))
        })
    });
    if let Err(error) = written {
        tracing::warn!(%error, file = name, "cannot store digests");
    }
}

/// Moves the digests of a volume into its new metadata.
pub(crate) fn import(pool: &Directory, volume: VolumeId) -> io::Result<()> {
    let name = volume.to_string();
    let data = pool.open_existing(&name)?;
    let table = read_file(pool, &name, &data);
    if table.regions().next().is_some() {
        let metadata = pool.open_existing(&metadata_name(volume))?;
        let write = || stored::write_replica(&metadata, &data, &table);
        if let Err(error) = metadata_reserve::retry(pool, &write) {
            tracing::warn!(%error, %volume, "cannot store digests");
        }
    }
    remove(pool, &name)
}

/// Durably removes the digest file of `name`. That must precede a write, whose modification time a power cut may lose.
pub(crate) fn remove(directory: &Directory, name: &str) -> io::Result<()> {
    match directory.stat(&file_name(name))? {
        None => Ok(()),
        Some(_) => match directory.remove(&file_name(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => directory.sync(),
        },
    }
}

/// Whether `name` is that of a digest file. It is removed if its data is gone.
pub(crate) fn reconcile(directory: &Directory, name: &str) -> bool {
    let data = name.strip_suffix(stored::SUFFIX).filter(|data| {
        let id = data.split('.').next().unwrap_or_default();
        id.parse::<VolumeId>().is_ok()
    });
    data.is_some_and(|data| {
        !matches!(directory.stat(data), Ok(None)) || remove(directory, data).is_ok()
    })
}
