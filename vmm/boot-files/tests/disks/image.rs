//! Disks for the tests: file systems built here, or by the system's tools where they are installed.

use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Paths and contents.
pub(crate) type Files<'a> = [(&'a str, &'a [u8])];

const SECTOR: usize = 512;
const CLUSTER: usize = 2048;

/// What passes for a kernel: the header of a bzImage, and a text to know it by.
pub(crate) fn kernel(text: &str) -> Vec<u8> {
    let mut bytes = vec![0; 0x400];
    bytes[0x1fe..0x200].copy_from_slice(&[0x55, 0xaa]);
    bytes[0x202..0x206].copy_from_slice(b"HdrS");
    bytes[0x206..0x208].copy_from_slice(&[0x0f, 0x02]);
    bytes[0x236] = 1;
    bytes.extend(text.bytes());
    bytes
}

/// A unified kernel image with these sections.
pub(crate) fn unified(sections: &[(&str, &[u8])]) -> Vec<u8> {
    let mut bytes = vec![0; 0x1000];
    bytes[..2].copy_from_slice(b"MZ");
    bytes[0x3c] = 0x80;
    bytes[0x80..0x86].copy_from_slice(b"PE\0\0\x64\x86");
    bytes[0x86] = sections.len() as u8;
    bytes[0x94] = 0xf0;
    for (index, (name, content)) in sections.iter().enumerate() {
        let at = bytes.len() as u32;
        let header = &mut bytes[0x80 + 24 + 0xf0 + index * 40..][..40];
        header[..name.len()].copy_from_slice(name.as_bytes());
        header[8..12].copy_from_slice(&(content.len() as u32).to_le_bytes());
        let padded = content.len().next_multiple_of(512);
        header[16..20].copy_from_slice(&(padded as u32).to_le_bytes());
        header[20..24].copy_from_slice(&at.to_le_bytes());
        bytes.extend(*content);
        bytes.resize(at as usize + padded, 0);
    }
    bytes
}

/// A FAT12 file system with these files, without any tool. Its id is `C0DE-CAFE`.
pub(crate) fn fat(files: &Files<'_>) -> Vec<u8> {
    fat_with_width(files, 12)
}

/// The same with table entries of 12, 16 or 32 bits. The number of clusters determines the width, so the boot sector of FAT16
/// and FAT32 declares more of them than the image holds.
pub(crate) fn fat_with_width(files: &Files<'_>, bits: usize) -> Vec<u8> {
    let (end_of_chain, min_clusters) = match bits {
        12 => (0xfff_u32, 0),
        16 => (0xffff, 4085),
        _ => (0x0fff_ffff, 65525),
    };
    let mut folders: BTreeMap<String, Vec<(String, u16, u32, bool)>> = BTreeMap::new();
    let (mut data, mut table) = (Vec::new(), vec![end_of_chain - 7, end_of_chain]);
    let mut add = |bytes: &[u8]| {
        let first = table.len() as u16;
        let count = bytes.len().div_ceil(CLUSTER).max(1);
        table.extend((1..count as u16).map(|next| u32::from(first + next)));
        table.push(end_of_chain);
        data.extend(bytes);
        data.resize((table.len() - 2) * CLUSTER, 0);
        first
    };
    folders.insert(String::new(), Vec::new());
    for (path, bytes) in files {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let mut whole = String::new();
        for part in folder.split('/').filter(|part| !part.is_empty()) {
            whole = format!("{whole}/{part}");
            folders.entry(whole.clone()).or_default();
        }
        let entry = (name.to_owned(), add(bytes), bytes.len() as u32, false);
        folders.get_mut(&whole).unwrap().push(entry);
    }
    // Deeper folders come later in the map, and have to be written first.
    while folders.len() > 1 {
        let (path, entries) = folders.pop_last().unwrap();
        let first = add(&folder(&entries));
        let (parent, name) = path.rsplit_once('/').unwrap();
        let entry = (name.to_owned(), first, 0, true);
        folders.get_mut(parent).unwrap().push(entry);
    }
    let mut root = folder(&folders[""]);
    // FAT32 keeps its root directory in a cluster chain.
    let root_cluster = (bits == 32).then(|| add(&root));
    let root_entries = if bits == 32 { 0 } else { 256 };
    root.resize(root_entries * 32, 0);

    let table_sectors = (table.len() * bits).div_ceil(8 * SECTOR);
    let data_bytes = data.len().max(min_clusters * CLUSTER);
    let sectors = 1 + table_sectors + (root.len() + data_bytes) / SECTOR;
    let mut image = vec![0; SECTOR];
    image[..3].copy_from_slice(&[0xeb, 0x3c, 0x90]);
    image[11..13].copy_from_slice(&(SECTOR as u16).to_le_bytes());
    image[13] = (CLUSTER / SECTOR) as u8;
    image[14] = 1;
    image[16] = 1;
    image[17..19].copy_from_slice(&(root_entries as u16).to_le_bytes());
    image[32..36].copy_from_slice(&(sectors as u32).to_le_bytes());
    let (table_size_at, id_at) = if bits == 32 { (36, 67) } else { (22, 39) };
    image[table_size_at..][..2].copy_from_slice(&(table_sectors as u16).to_le_bytes());
    image[id_at..][..4].copy_from_slice(&0xc0de_cafe_u32.to_le_bytes());
    image[id_at + 4..][..11].copy_from_slice(b"TESTS      ");
    if let Some(cluster) = root_cluster {
        image[44..46].copy_from_slice(&cluster.to_le_bytes());
    }
    image[510..].copy_from_slice(&[0x55, 0xaa]);
    // Two entries fill whole bytes at every width.
    for pair in table.chunks(2) {
        let (one, two) = (pair[0], pair.get(1).copied().unwrap_or(0));
        let both = u64::from(one) | u64::from(two) << bits;
        image.extend(&both.to_le_bytes()[..bits / 4]);
    }
    image.resize((1 + table_sectors) * SECTOR, 0);
    image.extend(root);
    image.extend(data);
    image
}

fn folder(entries: &[(String, u16, u32, bool)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (index, (name, first, size, is_folder)) in entries.iter().enumerate() {
        let mut characters: Vec<u16> = name.encode_utf16().collect();
        let pieces = characters.len().div_ceil(13);
        if !characters.len().is_multiple_of(13) {
            characters.push(0);
        }
        characters.resize(pieces * 13, 0xffff);
        for (number, piece) in characters.chunks(13).enumerate().rev() {
            let is_last = number + 1 == pieces;
            let mut entry = [0; 32];
            entry[0] = number as u8 + if is_last { 0x41 } else { 1 };
            entry[11] = 0x0f;
            let places = (1..11).chain(14..26).chain(28..32);
            let text = piece.iter().flat_map(|character| character.to_le_bytes());
            places
                .zip(text)
                .for_each(|(place, byte)| entry[place] = byte);
            bytes.extend(entry);
        }
        let mut entry = [0; 32];
        entry[..11].copy_from_slice(format!("FILE{index:07}").as_bytes());
        entry[11] = if *is_folder { 0x10 } else { 0x20 };
        entry[26..28].copy_from_slice(&first.to_le_bytes());
        entry[28..].copy_from_slice(&size.to_le_bytes());
        bytes.extend(entry);
    }
    bytes
}

/// A GPT with these partitions.
pub(crate) fn gpt(partitions: &[Vec<u8>], sector: usize) -> Vec<u8> {
    let mut disk = vec![0; sector * 2 + 128 * 128];
    disk.resize(disk.len().next_multiple_of(sector), 0);
    disk[sector..sector + 8].copy_from_slice(b"EFI PART");
    disk[sector + 72] = 2;
    disk[sector + 80] = 128;
    disk[sector + 84] = 128;
    for (index, partition) in partitions.iter().enumerate() {
        let first = disk.len() / sector;
        disk.extend(partition);
        disk.resize(disk.len().next_multiple_of(sector), 0);
        let last = disk.len() / sector - 1;
        let entry = &mut disk[sector * 2 + index * 128..][..128];
        entry[..16].fill(0x11);
        entry[32..40].copy_from_slice(&(first as u64).to_le_bytes());
        entry[40..48].copy_from_slice(&(last as u64).to_le_bytes());
    }
    disk
}

/// Runs a tool and returns what it prints; `None`, with a line, if it is not installed.
pub(crate) fn run(tool: &str, arguments: &[&str]) -> Option<String> {
    let path = format!("{}:/usr/sbin:/sbin", env::var("PATH").unwrap_or_default());
    let output = Command::new("env")
        .arg(format!("PATH={path}"))
        .arg("MTOOLS_SKIP_CHECK=1")
        .arg(tool)
        .args(arguments)
        .output()
        .unwrap();
    if output.status.code() == Some(127) {
        godwit_testkit::skipped!("{tool} is not installed");
        return None;
    }
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{tool} {arguments:?}: {error}");
    Some(String::from_utf8(output.stdout).unwrap())
}

/// Lays files out in a folder. One that begins with `->` becomes a link.
pub(crate) fn lay_out(folder: &Path, files: &Files<'_>) {
    for (path, bytes) in files {
        let path = folder.join(path.trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        match bytes.strip_prefix(b"->") {
            Some(target) => {
                std::os::unix::fs::symlink(std::str::from_utf8(target).unwrap(), path).unwrap();
            }
            None => fs::write(path, bytes).unwrap(),
        }
    }
}

/// A file system by `mke2fs` with these arguments, `None` without the tool.
pub(crate) fn ext(files: &Files<'_>, kind: &[&str], size: &str) -> Option<Vec<u8>> {
    let folder = tempfile::tempdir().unwrap();
    lay_out(&folder.path().join("root"), files);
    let (image, root) = (folder.path().join("image"), folder.path().join("root"));
    let mut arguments = vec!["-q", "-F", "-d", root.to_str().unwrap()];
    arguments.extend(kind);
    arguments.extend([image.to_str().unwrap(), size]);
    run("mke2fs", &arguments).map(|_| fs::read(image).unwrap())
}
