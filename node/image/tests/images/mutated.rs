//! Mutated headers, boot catalogs, partition tables, archives and compressed streams. `refused.rs` covers qcow2 headers.

use std::fs;
use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use godwit_image::inspect::ImageFormat;
use godwit_image::{ImageError, Source, inspect};

use crate::made::qcow2;
use crate::{convert, mutation};

/// Below the size of the ISO sample, and above that of the other raw samples.
const LIMIT_BYTES: u64 = 32 << 10;

/// `length` zeros, with `parts` at their offsets.
fn image(length: usize, parts: &[(usize, &[u8])]) -> Vec<u8> {
    let mut bytes = vec![0; length];
    for &(at, part) in parts {
        bytes[at..at + part.len()].copy_from_slice(part);
    }
    bytes
}

fn vhdx() -> Vec<u8> {
    const REGIONS: usize = 192 << 10;
    const METADATA: usize = REGIONS + 1024;
    const METADATA_GUID: u128 = 0x06a2_7c8b_9047_9a4b_b8fe_575f_050f_886e;
    const SIZE_GUID: u128 = 0x2442_a52f_1bcd_7648_b211_5dbe_d83b_f4b8;
    image(
        METADATA + 1024,
        &[
            (0, b"vhdxfile"),
            (REGIONS + 8, &[1]),
            (REGIONS + 16, &METADATA_GUID.to_be_bytes()),
            (REGIONS + 32, &(METADATA as u64).to_le_bytes()),
            (METADATA + 10, &[1]),
            (METADATA + 32, &SIZE_GUID.to_be_bytes()),
            (METADATA + 48, &[128]),
            (METADATA + 128, &LIMIT_BYTES.to_le_bytes()),
        ],
    )
}

/// An ISO image with an El Torito catalog for BIOS and UEFI.
fn iso() -> Vec<u8> {
    image(
        20 * 2048,
        &[
            (0x8001, b"CD001"),
            (17 * 2048, b"\0CD001\x01EL TORITO SPECIFICATION"),
            (17 * 2048 + 0x47, &[19]),
            (19 * 2048, &[1]),
            (19 * 2048 + 64, &[0x91, 0xef, 1]),
        ],
    )
}

/// A raw disk with one GPT partition, in sectors 34 to 39.
fn gpt() -> Vec<u8> {
    image(
        40 * 512,
        &[
            (450, &[0xee]),
            (510, b"\x55\xaaEFI PART"),
            (512 + 72, &[2]),
            (512 + 80, &[128, 0, 0, 0, 128]),
            (1024, &[7; 16]),
            (1024 + 32, &[34]),
            (1024 + 40, &[39]),
        ],
    )
}

pub(crate) fn archived(disk: &[u8]) -> Vec<u8> {
    let mut header = tar::Header::new_ustar();
    header.set_size(disk.len() as u64);
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_data(&mut header, "disk.raw", disk).unwrap();
    archive.into_inner().unwrap()
}

pub(crate) fn compressed(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    vec![
        // VMDK, dynamic VHD, fixed VHD and VDI.
        image(1024, &[(0, b"KDMV\x01"), (12, &[64])]),
        image(1024, &[(0, b"conectix"), (54, &[0x80])]),
        image(1536, &[(0, b"disk"), (1024, b"conectix")]),
        image(1024, &[(0x40, b"\x7f\x10\xda\xbe"), (0x171, &[0x80])]),
        vhdx(),
        iso(),
        gpt(),
        archived(&gpt()),
        compressed(&archived(&gpt())),
    ]
}

#[test]
fn mutated_images_are_read_within_the_limits() {
    let samples = samples();
    let dir = tempfile::tempdir().unwrap();
    mutation::run(&samples, 600, |bytes| {
        let file = tempfile::NamedTempFile::new_in(dir.path()).unwrap();
        file.as_file().write_all(bytes).unwrap();
        let Ok(info) = inspect(&Source::open(file.path()).unwrap()) else {
            return false;
        };
        let length = bytes.len() as u64;
        assert!(info.data_bytes.unwrap_or(0) <= length, "{info:?}");
        // `qemu-img` converts the other formats.
        let is_raw = matches!(
            info.format,
            ImageFormat::Raw | ImageFormat::Iso | ImageFormat::FixedVhd
        );
        if is_raw && let Ok(disk) = convert(file.path(), LIMIT_BYTES) {
            let size = disk.len() as u64;
            assert!(size <= LIMIT_BYTES, "{size} bytes from {info:?}");
            if info.packed.is_empty() {
                let announced = info.virtual_size.unwrap();
                assert_eq!(size, announced.next_multiple_of(512));
                assert!(disk.starts_with(&bytes[..announced as usize]));
            }
        }
        true
    });
}

/// [`gpt`] with text in its partition, so that the compressed forms have entropy-coded literals as well as matches.
fn disk_with_text() -> Vec<u8> {
    let text = (0..100).flat_map(|n: u32| format!("{} ", n * n).into_bytes());
    let mut disk = gpt();
    for (byte, character) in disk[34 * 512..].iter_mut().zip(text) {
        *byte = character;
    }
    disk
}

/// [`disk_with_text`] through `xz -0 | base64`, because `lzma-rust2` is built without its encoder.
const XZ: &str = "\
    /Td6WFoAAATm1rRGAgAhAQwAAACPmEGc4E//AXVdAABv/fyg84QTxzFqZwyhFck4wa/daFgEFY4M/sInre09v+jjEw6fOjNV\
    zaZALc1pS9jdFA2tRuCEymiLT8mPW1hDjveDUvPpNna+Gbtryw5mF1tsvrD2VF0bKrMMXxPPJXzTHPwcpnt8REg+YLuP1h4k\
    0UMm3afjf/6spQlMnJPKVpoB9n7R15Uag8OR1uf6M37ym4kNmhscybXwoHrg3FraLL699qsAjGRz/lJ53XhLG5JMKd7KxbTC\
    c33owYJ33MikFxfOxv78u2srLOJ6E2EBejL2SSDkt3Ok+Yyp0C/uzZxYfBYftHu+Ah+brgVTVVkJAZR7BI7ooveTDVoOnnli\
    42JzCgFumIqVMEj5II7q3ifxJfdKh7ws3G4xYoEDiddP08LoWZAkfCIt2p2PNgx/e9CgYvaAYovN0RqJ6ibDYPZMPZoXUXCM\
    hc33IOMhB9ddZJ9QYFqiepB1CGmtcg/XXyV2oGBTBXzHvL+Oyeo2yARHnuAAAAAAsdEXQSWmvn0AAZEDgKABAPGx9X+xxGf7\
    AgAAAAAEWVo=";

/// [`disk_with_text`] as xz, zstd and bzip2.
pub(crate) fn compressed_samples() -> [Vec<u8>; 3] {
    let original = disk_with_text();
    let xz = data_encoding::BASE64.decode(XZ.as_bytes()).unwrap();
    let mut zstd = zstd::Encoder::new(Vec::new(), 3).unwrap();
    zstd.include_checksum(true).unwrap();
    zstd.write_all(&original).unwrap();
    let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    bzip2.write_all(&original).unwrap();
    [xz, zstd.finish().unwrap(), bzip2.finish().unwrap()]
}

#[test]
fn mutated_xz_zstd_and_bzip2_yield_the_original_disk_or_an_error() {
    let (original, samples) = (disk_with_text(), compressed_samples());
    let dir = tempfile::tempdir().unwrap();
    mutation::run(&samples, 600, |bytes| {
        let file = tempfile::NamedTempFile::new_in(dir.path()).unwrap();
        file.as_file().write_all(bytes).unwrap();
        let info = inspect(&Source::open(file.path()).unwrap());
        let (Ok(info), Ok(disk)) = (info, convert(file.path(), LIMIT_BYTES)) else {
            return false;
        };
        // A file whose magic number is damaged is a raw disk. Otherwise, every sample has a checksum.
        assert!(info.packed.is_empty() || disk == original, "{info:?}");
        true
    });
}

/// Unaligned tables can overlap, so that a file of 64 MiB would have 256 GiB of tables to walk.
#[test]
fn a_qcow2_with_an_unaligned_l2_table_is_rejected() {
    let mut bytes = qcow2(1 << 20, &[b"a"]);
    // Adds 512 to the first L1 entry.
    bytes[0x3_0006] = 2;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), bytes).unwrap();
    let error = inspect(&Source::open(file.path()).unwrap()).unwrap_err();
    assert!(matches!(error, ImageError::Damaged { .. }), "{error}");
}
