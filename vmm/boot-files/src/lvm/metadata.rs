//! The description of a volume group in the metadata text. Sizes there are in sectors or extents, and here in bytes.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Obstacle;
use super::text::Section;

const SECTOR: u64 = 512;
/// LVM's own limits.
const MAX_NAME_BYTES: usize = 127;
const MAX_STRIPES: u64 = 128;

/// One version of a volume group's metadata.
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) seqno: u64,
    pub(super) members: Vec<Member>,
    pub(super) volumes: Vec<Volume>,
}

/// A physical volume of the group.
pub(super) struct Member {
    pub(super) id: String,
    /// Where its extents are.
    pub(super) data: Range<u64>,
}

pub(super) struct Volume {
    pub(super) name: String,
    pub(super) id: String,
    /// Whether the guest has a device for it. Other volumes are parts of RAID, thin or cache volumes.
    pub(super) is_visible: bool,
    /// Ascending and without gaps.
    pub(super) segments: Result<Vec<Segment>, Obstacle>,
}

/// A part of a logical volume, whose chunks rotate over the stripes. A linear segment has one stripe of one chunk.
pub(super) struct Segment {
    pub(super) range: Range<u64>,
    pub(super) chunk_bytes: u64,
    /// The index of a member, and a range within its data.
    pub(super) stripes: Vec<(usize, Range<u64>)>,
}

impl Metadata {
    pub(super) fn parse(text: &[u8]) -> Result<Self, Obstacle> {
        const INVALID: Obstacle = Obstacle::Damaged("invalid volume group");
        let top = Section::parse(text)?;
        let (name, group) = top.sections().next().ok_or(INVALID)?;
        let extent_bytes = sectors(group, "extent_size").ok_or(INVALID)?;
        let mut layout = Layout {
            extent_bytes,
            members: Vec::new(),
            indexes: BTreeMap::new(),
        };
        for (key, section) in group.sections_in("physical_volumes") {
            let member = member(section, extent_bytes);
            let member = member.ok_or(Obstacle::Damaged("invalid physical volume"))?;
            layout.indexes.insert(key, layout.members.len());
            layout.members.push(member);
        }
        let mut volumes = Vec::new();
        for (name, section) in group.sections_in("logical_volumes") {
            let volume = layout.volume(name, section);
            volumes.push(volume.ok_or(Obstacle::Damaged("invalid logical volume"))?);
        }
        mark_snapshots(group, &mut volumes);
        Ok(Self {
            name: valid_name(name).ok_or(INVALID)?,
            id: uuid(group).ok_or(INVALID)?,
            seqno: group.number("seqno").ok_or(INVALID)?,
            members: layout.members,
            volumes,
        })
    }
}

/// What segments refer to.
struct Layout<'a> {
    extent_bytes: u64,
    members: Vec<Member>,
    /// By keys such as `pv0`.
    indexes: BTreeMap<&'a [u8], usize>,
}

impl Layout<'_> {
    fn volume(&self, name: &[u8], section: &Section<'_>) -> Option<Volume> {
        let mut status = section.list("status").iter();
        Some(Volume {
            name: valid_name(name)?,
            id: uuid(section)?,
            is_visible: status.any(|flag| flag.text() == Some("VISIBLE")),
            segments: self.segments(section),
        })
    }

    fn segments(&self, volume: &Section<'_>) -> Result<Vec<Segment>, Obstacle> {
        const INVALID: Obstacle = Obstacle::Damaged("invalid segment");
        let mut segments = Vec::new();
        for (_, section) in volume.sections() {
            match section
                .text("type")
                .and_then(|it| valid_name(it.as_bytes()))
            {
                Some(kind) if kind == "striped" => {
                    segments.push(self.segment(section).ok_or(INVALID)?);
                }
                Some(kind) => return Err(Obstacle::Unsupported(kind)),
                None => return Err(INVALID),
            }
        }
        segments.sort_unstable_by_key(|segment| segment.range.start);
        let end = segments.iter().try_fold(0, |end, segment| {
            (segment.range.start == end).then_some(segment.range.end)
        });
        let is_complete = volume.number("segment_count") == Some(segments.len() as u64);
        match end {
            Some(1..) if is_complete => Ok(segments),
            _ => Err(Obstacle::Damaged("segments are missing or overlap")),
        }
    }

    fn segment(&self, section: &Section<'_>) -> Option<Segment> {
        let bytes = |extents: u64| extents.checked_mul(self.extent_bytes);
        let start = bytes(section.number("start_extent")?)?;
        let size = bytes(section.number("extent_count")?)?;
        let count = section.number("stripe_count")?;
        let (pairs, []) = section.list("stripes").as_chunks::<2>() else {
            return None;
        };
        if size == 0 || !(1..=MAX_STRIPES).contains(&count) || pairs.len() as u64 != count {
            return None;
        }
        let chunk_bytes = match count {
            1 => size,
            _ => sectors(section, "stripe_size")?,
        };
        if !size.is_multiple_of(chunk_bytes.checked_mul(count)?) {
            return None;
        }
        let mut stripes = Vec::new();
        for [key, extent] in pairs {
            let index = *self.indexes.get(key.text()?.as_bytes())?;
            let data = &self.members[index].data;
            let first = data.start.checked_add(bytes(extent.number()?)?)?;
            let end = first.checked_add(size / count)?;
            stripes.push((end <= data.end).then_some((index, first..end))?);
        }
        Some(Segment {
            range: start..start.checked_add(size)?,
            chunk_bytes,
            stripes,
        })
    }
}

/// A snapshot is described by an internal volume. The volume with the snapshot's name looks linear, but holds only changed
/// chunks. During a merge, so does the origin.
fn mark_snapshots(group: &Section<'_>, volumes: &mut [Volume]) {
    let mut mark = |name: Option<&[u8]>, is_visible| {
        let find = |name| {
            volumes
                .binary_search_by(|it| it.name.as_bytes().cmp(name))
                .ok()
        };
        if let Some(index) = name.and_then(find) {
            volumes[index].segments = Err(Obstacle::Unsupported("snapshot".into()));
            volumes[index].is_visible = is_visible;
        }
    };
    for (name, volume) in group.sections_in("logical_volumes") {
        for (_, segment) in volume.sections() {
            if segment.text("type") != Some("snapshot") {
                continue;
            }
            let field = |key| segment.text(key).map(str::as_bytes);
            mark(Some(name), false);
            mark(field("cow_store"), true);
            mark(field("merging_store"), true);
            mark(field("merging_store").and(field("origin")), true);
        }
    }
}

fn member(section: &Section<'_>, extent_bytes: u64) -> Option<Member> {
    let start = section.number("pe_start")?.checked_mul(SECTOR)?;
    let size = section.number("pe_count")?.checked_mul(extent_bytes)?;
    Some(Member {
        id: uuid(section)?,
        data: start..start.checked_add(size)?,
    })
}

/// A size that is given in sectors and must not be zero.
fn sectors(section: &Section<'_>, key: &str) -> Option<u64> {
    let count = section.number(key).filter(|count| *count > 0)?;
    count.checked_mul(SECTOR)
}

/// Without hyphens, as in the label and in device-mapper UUIDs.
fn uuid(section: &Section<'_>) -> Option<String> {
    let id = section.text("id")?.replace('-', "");
    (id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_graphic())).then_some(id)
}

/// See "Valid names" in `lvm(8)`.
fn valid_name(name: &[u8]) -> Option<String> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"+_.-".contains(byte);
    ((1..=MAX_NAME_BYTES).contains(&name.len()) && name.iter().all(is_allowed))
        .then(|| String::from_utf8_lossy(name).into_owned())
}
