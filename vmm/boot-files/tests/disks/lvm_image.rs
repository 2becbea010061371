//! Builds LVM2 physical volumes without any tool. The fuzz targets use this file too.

pub(crate) const EXTENT: usize = 4096;
/// The offset of the only metadata area, which ends where the extents begin.
pub(crate) const AREA: usize = 4096;
pub(crate) const DATA: usize = 64 << 10;

/// A UUID as the metadata has it.
pub(crate) fn id(letter: char) -> String {
    [6, 4, 4, 4, 4, 4, 6]
        .map(|length| letter.to_string().repeat(length))
        .join("-")
}

/// The text of a group with the UUID `id(uuid)`. `members` has the letter of each physical volume's UUID.
pub(crate) fn group(
    name: &str,
    uuid: char,
    seqno: u64,
    members: &str,
    volumes: &[String],
) -> String {
    let members = String::from_iter(members.chars().enumerate().map(|(index, letter)| {
        let (id, start) = (id(letter), DATA / 512);
        format!("pv{index} {{\nid = \"{id}\"\npe_start = {start}\npe_count = 100000\n}}\n")
    }));
    format!(
        "{name} {{\nid = \"{}\"\nseqno = {seqno}\nflags = []\nextent_size = {} # 4 KiB\nphysical_volumes {{\n{members}}}\n\
         logical_volumes {{\n{}}}\n}}\n# Generated\ndescription = \"a \\\"quoted\\\" }} # \\\\\"\n\0",
        id(uuid),
        EXTENT / 512,
        volumes.concat()
    )
}

/// A visible logical volume. Each segment has a number of extents and its other fields.
pub(crate) fn volume(name: &str, uuid: char, segments: &[(usize, String)]) -> String {
    let mut text = format!(
        "{name} {{\nid = \"{}\"\nstatus = [\"READ\", \"VISIBLE\"]\nsegment_count = {}\n",
        id(uuid),
        segments.len()
    );
    let mut start = 0;
    for (number, (count, fields)) in (1..).zip(segments) {
        text += &format!(
            "segment{number} {{\nstart_extent = {start}\nextent_count = {count}\n{fields}\n}}\n"
        );
        start += count;
    }
    text + "}\n"
}

/// A segment with chunks of 1 KiB. Each stripe has the index of a member and its first extent there.
pub(crate) fn striped(extents: usize, stripes: &[(usize, usize)]) -> (usize, String) {
    let list = Vec::from_iter(
        stripes
            .iter()
            .map(|(member, first)| format!("\"pv{member}\", {first}")),
    );
    let (count, list) = (list.len(), list.join(",\n"));
    (
        extents,
        format!(
            "type = \"striped\"\nstripe_count = {count}\nstripe_size = 2\nstripes = [\n{list}\n]"
        ),
    )
}

/// A physical volume whose extents hold `data`.
pub(crate) fn physical(uuid: char, text: impl AsRef<[u8]>, data: &[u8]) -> Vec<u8> {
    physical_with_text_at(512, uuid, text.as_ref(), data)
}

/// The same with the text at this offset of the circular buffer. Without a text, it belongs to no group.
pub(crate) fn physical_with_text_at(
    offset: usize,
    uuid: char,
    text: &[u8],
    data: &[u8],
) -> Vec<u8> {
    let mut bytes = vec![0; DATA];
    let mut put = |at: usize, part: &[u8]| bytes[at..][..part.len()].copy_from_slice(part);
    let numbers = |numbers: &[usize]| {
        Vec::from_iter(numbers.iter().flat_map(|it| (*it as u64).to_le_bytes()))
    };
    put(512, b"LABELONE\x01");
    put(532, b"\x20\0\0\0LVM2 001");
    put(544, id(uuid).replace('-', "").as_bytes());
    put(584, &numbers(&[DATA, 0, 0, 0, AREA, DATA - AREA]));
    put(AREA + 4, b" LVM2 x[5A%r0N*>\x01");
    put(AREA + 24, &numbers(&[AREA, DATA - AREA]));
    if !text.is_empty() {
        put(
            AREA + 40,
            &numbers(&[offset, text.len(), checksum(text) as usize]),
        );
        let (first, wrapped) = text.split_at(text.len().min(DATA - AREA - offset));
        put(AREA + offset, first);
        put(AREA + 512, wrapped);
    }
    seal(&mut bytes);
    bytes.extend(data);
    bytes.resize(bytes.len().next_multiple_of(EXTENT), 0);
    bytes
}

/// Updates the checksums of the label and of the metadata area's header.
pub(crate) fn seal(bytes: &mut [u8]) {
    for (at, end) in [(528, 1024), (AREA, AREA + 512)] {
        let sum = checksum(&bytes[at + 4..end]);
        bytes[at..at + 4].copy_from_slice(&sum.to_le_bytes());
    }
}

fn checksum(bytes: &[u8]) -> u32 {
    let mut crc = 0xf597_a6cf_u32;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ (0xedb8_8320 & (crc & 1).wrapping_neg());
        }
    }
    crc
}
