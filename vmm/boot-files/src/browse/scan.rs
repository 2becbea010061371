//! Finds the volumes on the disks of a VM.

use std::ops::Range;

use super::probe::{Class, Content, Opaque};
use super::volume::{Location, Logical, Volume};
use crate::disk::{Meter, Region};
use crate::lvm::{self, Assembly, Group, PhysicalVolume};
use crate::tree::Tree;
use crate::{ReadAt, partitions};

/// What the disks hold.
#[derive(Default)]
pub(super) struct Scan<'a> {
    /// Readable or not, in the order of disks and partitions.
    pub(super) volumes: Vec<Volume<'a>>,
    /// Places with lost bytes that belong to no volume's region, each with an explanation.
    pub(super) other_losses: Vec<(String, String)>,
}

/// Physical volumes and their locations, at the same indexes.
#[derive(Default)]
struct Physical<'a> {
    volumes: Vec<PhysicalVolume<'a>>,
    locations: Vec<Location<'a>>,
}

/// Scans the disks and passes the result to `work`, because it borrows from several layers. `lost` may be shorter than `disks`.
pub(super) fn scan<T>(
    disks: &[(&str, &dyn ReadAt)],
    lost: &[Vec<Range<u64>>],
    work: impl FnOnce(&Scan<'_>) -> T,
) -> T {
    let meters = Vec::from_iter(disks.iter().enumerate().map(|(index, (_, disk))| {
        Meter::for_browsing(*disk, lost.get(index).map_or(&[], Vec::as_slice))
    }));
    let (mut physical, mut partitions) = (Physical::default(), Scan::default());
    for (disk, meter) in meters.iter().enumerate() {
        let location = Location {
            disk,
            disk_name: disks[disk].0,
            partition: 0,
        };
        partitions.add_disk(location, meter.whole(), &mut physical);
    }
    let assembly = lvm::assemble(&physical.volumes);
    // Declared after `assembly`, so that it can borrow from it.
    let mut scan = partitions;
    scan.add_lvm(&assembly, &physical);
    scan.volumes.sort_by_key(|volume| volume.location);
    work(&scan)
}

impl<'a> Scan<'a> {
    fn add_disk(&mut self, whole: Location<'a>, disk: Region<'a>, physical: &mut Physical<'a>) {
        let partitions = match partitions::list(disk) {
            Ok(partitions) => partitions,
            Err(error) => {
                let reason = format!("cannot read the partition table: {error}");
                return self.add(
                    whole,
                    disk,
                    None,
                    Err(Opaque::new(reason, Class::Recognized)),
                );
            }
        };
        let (mut covered, mut is_any_recognized) = (Vec::new(), false);
        for partition in partitions {
            let digits = partition.name.rsplit(char::is_alphabetic).next();
            let number = digits.and_then(|digits| digits.parse().ok()).unwrap_or(0);
            // The whole disk comes last. The boot sector of a file system can look like a partition table.
            if number == 0 && is_any_recognized {
                break;
            }
            let content = Content::probe(partition.region);
            is_any_recognized |= content.is_recognized();
            if number == 0 && !is_any_recognized && !covered.is_empty() {
                break;
            }
            covered.push(partition.region.range());
            let location = Location {
                partition: number,
                ..whole
            };
            let content = match content {
                Content::Files(tree) => Ok(tree),
                Content::Opaque(opaque) => Err(opaque),
                Content::Physical(volume) => {
                    physical.volumes.push(volume);
                    physical.locations.push(location);
                    continue;
                }
            };
            self.add(location, partition.region, partition.uuid, content);
        }
        if disk.is_lost_outside(covered) {
            let reason = "outside the partitions, where a boot loader or partition table may be";
            self.other_losses
                .push((whole.disk_name.into(), reason.into()));
        }
    }

    fn add(
        &mut self,
        location: Location<'a>,
        region: Region<'a>,
        partition_uuid: Option<String>,
        content: Result<Box<dyn Tree + 'a>, Opaque>,
    ) {
        self.volumes.push(Volume {
            location,
            logical: None,
            partition_uuid,
            description: format!("{location} ({})", describe(&content)),
            region: Some(region),
            content,
        });
    }

    fn add_lvm(&mut self, assembly: &'a Assembly<'a>, physical: &Physical<'a>) {
        for (index, obstacle) in &assembly.unusable {
            let opaque = Opaque::new(obstacle.to_string(), Class::Recognized);
            let region = physical.volumes[*index].region;
            self.add(physical.locations[*index], region, None, Err(opaque));
        }
        for group in &assembly.groups {
            let namesakes = assembly.groups.iter().filter(|it| it.name == group.name);
            let prefix = match namesakes.count() {
                1 => &group.name,
                _ => &group.id,
            };
            for volume in &group.volumes {
                self.add_logical(prefix, group, volume, physical);
            }
            self.add_group_losses(group, physical);
        }
    }

    fn add_logical(
        &mut self,
        prefix: &str,
        group: &'a Group<'a>,
        volume: &'a lvm::Volume<'a>,
        physical: &Physical<'a>,
    ) {
        let opaque = |reason: String| Err(Opaque::new(reason, Class::Recognized));
        let (first, region, content) = match &volume.content {
            Ok(mapped) => {
                let content = match Content::probe(mapped.region()) {
                    Content::Files(tree) => Ok(tree),
                    Content::Physical(_) => opaque("nested LVM, not supported".into()),
                    Content::Opaque(opaque) => Err(opaque),
                };
                (mapped.first_physical(), Some(mapped.region()), content)
            }
            Err(obstacle) => (group.members[0].0, None, opaque(obstacle.to_string())),
        };
        let members = group.members.iter();
        let mut disks = Vec::from_iter(members.map(|(index, _)| physical.locations[*index].disk));
        disks.sort_unstable();
        disks.dedup();
        self.volumes.push(Volume {
            location: physical.locations[first],
            logical: Some(Logical {
                group,
                volume,
                disks,
            }),
            partition_uuid: None,
            description: format!(
                "LVM volume {prefix}/{} ({})",
                volume.name,
                describe(&content)
            ),
            region,
            content,
        });
    }

    fn add_group_losses(&mut self, group: &Group<'_>, physical: &Physical<'_>) {
        let mapped = || group.volumes.iter().flat_map(|it| &it.content);
        let unmapped = group.volumes.iter().find_map(|volume| {
            let obstacle = volume.content.as_ref().err()?;
            Some(format!("{}/{} ({obstacle})", group.name, volume.name))
        });
        let unmapped = unmapped.or_else(|| {
            group
                .has_internal_volumes
                .then(|| "an internal LVM volume".to_owned())
        });
        for (index, data) in &group.members {
            let region = physical.volumes[*index].region;
            let place = format!("{} (LVM physical volume)", physical.locations[*index]);
            if region.is_lost_outside(vec![data.clone()]) {
                let reason = "outside the LVM extents, where the metadata is stored";
                self.other_losses.push((place.clone(), reason.into()));
            }
            // If every volume is mapped, the other extents are free.
            let Some(unmapped) = &unmapped else { continue };
            let mut covered = vec![0..data.start, data.end..u64::MAX];
            let extents = mapped().flat_map(lvm::LogicalVolume::extents);
            covered.extend(extents.filter(|it| it.0 == *index).map(|it| it.1.clone()));
            if region.is_lost_outside(covered) {
                let reason = format!("possibly in an unreadable volume such as {unmapped}");
                self.other_losses.push((place, reason));
            }
        }
    }
}

fn describe(content: &Result<Box<dyn Tree + '_>, Opaque>) -> String {
    match content {
        Ok(tree) => format!("{} {}", tree.name(), tree.label())
            .trim_end()
            .into(),
        Err(opaque) => opaque.reason.clone(),
    }
}
