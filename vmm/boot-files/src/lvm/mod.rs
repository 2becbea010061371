//! LVM2 volume groups with linear and striped logical volumes, read only.

mod logical;
mod metadata;
mod physical;
mod text;

use std::collections::BTreeMap;
use std::ops::Range;

pub(crate) use self::logical::LogicalVolume;
use self::metadata::Metadata;
pub(crate) use self::physical::PhysicalVolume;
use crate::BootFilesError;

/// The metadata text that is read from all physical volumes together.
const MAX_TOTAL_TEXT_BYTES: u64 = 32 << 20;
/// In all groups together. The file system on each keeps tables in memory.
const MAX_VOLUMES: usize = 256;

/// Why a volume cannot be read. Every message names LVM.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("the LVM metadata is corrupt: {0}")]
    Damaged(&'static str),
    #[error("cannot read the LVM metadata: {0}")]
    Read(String),
    #[error("the LVM metadata is too large")]
    TooLarge,
    #[error("LVM {0} volume, not supported")]
    Unsupported(String),
    #[error("LVM physical volume {0} is missing")]
    Missing(String),
    #[error("LVM physical volume {0} exists more than once")]
    Duplicate(String),
    #[error("LVM physical volume without a volume group")]
    NoGroup,
    #[error("LVM volume group without logical volumes")]
    Empty,
    #[error("more than {MAX_VOLUMES} LVM logical volumes, not supported")]
    TooManyVolumes,
}

impl From<BootFilesError> for Obstacle {
    fn from(error: BootFilesError) -> Self {
        match error {
            BootFilesError::Damaged { what, .. } => Self::Damaged(what),
            error => Self::Read(error.to_string()),
        }
    }
}

/// What a set of physical volumes holds. Indexes refer to that set.
pub(crate) struct Assembly<'a> {
    pub(crate) groups: Vec<Group<'a>>,
    /// The physical volumes that contribute to none of the groups.
    pub(crate) unusable: Vec<(usize, Obstacle)>,
}

pub(crate) struct Group<'a> {
    pub(crate) name: String,
    pub(crate) id: String,
    /// The physical volumes that are present, each with the range of its extents. Not empty.
    pub(crate) members: Vec<(usize, Range<u64>)>,
    /// The volumes that the guest has devices for.
    pub(crate) volumes: Vec<Volume<'a>>,
    /// Whether extents may be allocated to internal volumes.
    pub(crate) has_internal_volumes: bool,
}

pub(crate) struct Volume<'a> {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) content: Result<LogicalVolume<'a>, Obstacle>,
}

/// Joins physical volumes into groups, using the newest intact metadata of each group.
pub(crate) fn assemble<'a>(physical: &'a [PhysicalVolume<'a>]) -> Assembly<'a> {
    let mut obstacles = vec![Some(Obstacle::NoGroup); physical.len()];
    let mut by_id: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, volume) in physical.iter().enumerate() {
        by_id.entry(&volume.id).or_default().push(index);
    }
    let (mut groups, mut total) = (Vec::new(), 0);
    for metadata in newest_metadata(physical, &mut obstacles) {
        let (mut members, mut indexes) = (Vec::new(), Vec::new());
        for member in metadata.members {
            // A physical volume belongs to one group only, which also bounds the size of `members`.
            let found = by_id.remove(&*member.id).unwrap_or_default();
            members.extend(found.iter().map(|index| (*index, member.data.clone())));
            indexes.push(match found[..] {
                [] => Err(Obstacle::Missing(member.id)),
                [index] => Ok(index),
                _ => Err(Obstacle::Duplicate(member.id)),
            });
        }
        let (visible, internal): (Vec<_>, Vec<_>) =
            metadata.volumes.into_iter().partition(|it| it.is_visible);
        let obstacle = match visible.len() {
            0 => Some(Obstacle::Empty),
            count if total + count > MAX_VOLUMES => Some(Obstacle::TooManyVolumes),
            _ => None,
        };
        for (index, _) in &members {
            obstacles[*index].clone_from(&obstacle);
        }
        if obstacle.is_some() || members.is_empty() {
            continue;
        }
        total += visible.len();
        let volumes = visible.into_iter().map(|volume| Volume {
            name: volume.name,
            id: volume.id,
            content: volume
                .segments
                .and_then(|segments| LogicalVolume::new(physical, &indexes, segments)),
        });
        groups.push(Group {
            name: metadata.name,
            id: metadata.id,
            members,
            volumes: volumes.collect(),
            has_internal_volumes: !internal.is_empty(),
        });
    }
    let unusable = obstacles.into_iter().enumerate();
    Assembly {
        groups,
        unusable: Vec::from_iter(unusable.filter_map(|(index, it)| Some((index, it?)))),
    }
}

/// The copy with the highest sequence number for each group. Damaged copies are recorded in `obstacles`.
fn newest_metadata(
    physical: &[PhysicalVolume<'_>],
    obstacles: &mut [Option<Obstacle>],
) -> Vec<Metadata> {
    let mut newest: Vec<Metadata> = Vec::new();
    let mut budget_bytes = MAX_TOTAL_TEXT_BYTES;
    for (volume, obstacle) in physical.iter().zip(obstacles) {
        for area in &volume.areas {
            let text = volume.text(*area, &mut budget_bytes);
            match text.and_then(|text| text.as_deref().map(Metadata::parse).transpose()) {
                Ok(Some(copy)) => match newest.iter_mut().find(|it| it.id == copy.id) {
                    Some(known) if known.seqno < copy.seqno => *known = copy,
                    Some(_) => {}
                    None => newest.push(copy),
                },
                Ok(None) => {}
                Err(error) => *obstacle = Some(error),
            }
        }
    }
    newest
}
