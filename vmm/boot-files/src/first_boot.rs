//! Detects the program that configures an image at its first boot.

use crate::disk::{Meter, Region, le16, le32};
use crate::gpt::Header;
use crate::volumes::{Volume, Volumes};
use crate::{BootFilesError, Limits, ReadAt};

const DROP_INS: &str = "/etc/cloud/cloud.cfg.d";
const MAX_DROP_INS: usize = 64;
/// The first field of the partition type GUIDs `freebsd-ufs` and `freebsd-zfs` (gpart(8)).
const FREEBSD_TYPES: [u32; 2] = [0x516e_7cb6, 0x516e_7cba];

/// An image's first-boot program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Agent {
    /// cloud-init.
    CloudInit {
        /// Its configuration files. Later ones take precedence.
        configs: Vec<String>,
        /// Whether it configures the network with netplan.
        uses_netplan: bool,
    },
    /// Alpine's tiny-cloud.
    TinyCloud {
        /// Its configuration file.
        config: String,
    },
    /// FreeBSD's nuageinit.
    Nuageinit,
    /// Ignition.
    Ignition,
    /// Talos Linux.
    Talos,
}

/// Finds the first-boot program of the OS on a disk.
pub fn agent(disk: &dyn ReadAt) -> Result<Option<Agent>, BootFilesError> {
    let meter = Meter::new(disk, &Limits::default());
    let volumes = Volumes::open(&meter)?;
    // A damaged file system must not hide the others.
    match volumes
        .all
        .iter()
        .find_map(|volume| from_files(volume).ok()?)
    {
        Some(agent) => Ok(Some(agent)),
        None => from_partitions(meter.whole()),
    }
}

fn from_files(volume: &Volume<'_>) -> Result<Option<Agent>, BootFilesError> {
    let has = |path| volume.size(path).map(|size| size.is_some());
    if has("/ignition.firstboot")? {
        return Ok(Some(Agent::Ignition));
    }
    let Some(main) = volume.text("/etc/cloud/cloud.cfg")? else {
        let config = volume.text("/etc/tiny-cloud.conf")?;
        return Ok(config.map(|config| Agent::TinyCloud { config }));
    };
    let mut names = volume.files(DROP_INS)?;
    names.retain(|name| name.ends_with(".cfg"));
    names.sort();
    let mut configs = vec![main];
    for name in names.iter().take(MAX_DROP_INS) {
        configs.extend(volume.text(&format!("{DROP_INS}/{name}"))?);
    }
    // By default, cloud-init prefers ifupdown if both are installed.
    let uses_netplan = has("/usr/sbin/netplan")? && !has("/sbin/ifup")?;
    Ok(Some(Agent::CloudInit {
        configs,
        uses_netplan,
    }))
}

/// Recognizes systems whose root file system cannot be read here by their GPT entries.
fn from_partitions(disk: Region<'_>) -> Result<Option<Agent>, BootFilesError> {
    const PLACE: &str = "partition table";
    let Some(header) = Header::parse(&disk.read_array(PLACE, 512)?) else {
        return Ok(None);
    };
    let mut names = Vec::new();
    for offset in header.entry_offsets(512) {
        let entry: [u8; 128] = disk.read_array(PLACE, offset)?;
        if FREEBSD_TYPES.contains(&le32(&entry, 0)) {
            return Ok(Some(Agent::Nuageinit));
        }
        let name = (56..128).step_by(2).map(|at| le16(&entry, at));
        let name: Vec<_> = name.take_while(|unit| *unit != 0).collect();
        names.push(String::from_utf16_lossy(&name));
    }
    let has = |name: &str| names.iter().any(|found| found == name);
    // Flatcar's two system partitions.
    if has("USR-A") && has("USR-B") {
        return Ok(Some(Agent::Ignition));
    }
    Ok((has("EFI") && has("META")).then_some(Agent::Talos))
}
