//! Converts an OVMF variable store to the layout of Godwit's flash, which is that of OVMF's 4 MiB builds.
//!
//! A store is a firmware volume (UEFI Platform Initialization 1.8, volume 3, 3.2.1.1) with the variables, followed by the
//! working block and the spare blocks of fault-tolerant writes (edk2, `OvmfPkg/Include/Fdf/VarStore.fdf.inc`).

/// The size of a store in the 4 MiB builds. [`convert`] reads no more than this.
pub const STORE_BYTES: usize = 0x8_4000;
const VARIABLES_END: usize = 0x4_0000;
const WORKING_BLOCK_AT: usize = 0x4_1000;

/// The same in the 2 MiB builds.
const SMALL_STORE_BYTES: usize = 0x2_0000;
const SMALL_VARIABLES_END: usize = 0xe000;
const SMALL_WORKING_BLOCK_AT: usize = 0xf000;

const BLOCK_BYTES: usize = 0x1000;
const WORKING_HEADER_BYTES: usize = 32;

// The volume header, and the header of the variables that follows it.
const GUID_AT: usize = 16;
const LENGTH_AT: usize = 32;
const SIGNATURE_AT: usize = 40;
const CHECKSUM_AT: usize = 50;
const BLOCK_COUNT_AT: usize = 56;
const HEADER_BYTES: usize = 0x48;
const VARIABLES_LENGTH_AT: usize = HEADER_BYTES + 16;
/// `gEfiSystemNvDataFvGuid`.
const GUID: &[u8] = b"\x8d\x2b\xf1\xff\x96\x76\x8b\x4c\xa9\x85\x27\x47\x07\x5b\x4f\x50";

/// The store at the start of `content`, with [`STORE_BYTES`] bytes. `None` if `content` is not an OVMF store.
#[must_use]
pub fn convert(content: &[u8]) -> Option<Vec<u8>> {
    let has = |at: usize, bytes: &[u8]| content.get(at..at + bytes.len()) == Some(bytes);
    let has_length = |length: usize| has(LENGTH_AT, &(length as u64).to_le_bytes());
    if !has(GUID_AT, GUID) || !has(SIGNATURE_AT, b"_FVH") {
        None
    } else if has_length(STORE_BYTES) {
        content.get(..STORE_BYTES).map(<[u8]>::to_vec)
    } else if has_length(SMALL_STORE_BYTES) {
        content.get(..SMALL_STORE_BYTES).map(enlarge)
    } else {
        None
    }
}

/// Both layouts have the same records. Only their sizes and offsets differ.
fn enlarge(small: &[u8]) -> Vec<u8> {
    let mut store = vec![0xff; STORE_BYTES];
    let mut put = |at: usize, bytes: &[u8]| store[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &small[..SMALL_VARIABLES_END]);
    // The queue after this header has offsets of the old layout, so it starts empty.
    put(
        WORKING_BLOCK_AT,
        &small[SMALL_WORKING_BLOCK_AT..][..WORKING_HEADER_BYTES],
    );
    put(LENGTH_AT, &(STORE_BYTES as u64).to_le_bytes());
    put(
        BLOCK_COUNT_AT,
        &((STORE_BYTES / BLOCK_BYTES) as u32).to_le_bytes(),
    );
    put(
        VARIABLES_LENGTH_AT,
        &((VARIABLES_END - HEADER_BYTES) as u32).to_le_bytes(),
    );
    put(CHECKSUM_AT, &[0, 0]);
    // The 16-bit words of the header add up to zero.
    let words = store[..HEADER_BYTES].as_chunks().0.iter();
    let checksum = words.fold(0_u16, |sum, word| {
        sum.wrapping_sub(u16::from_le_bytes(*word))
    });
    store[CHECKSUM_AT..][..2].copy_from_slice(&checksum.to_le_bytes());
    store
}
