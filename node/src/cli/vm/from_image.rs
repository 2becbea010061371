//! `godwit vm create --image`, `--cdrom` and `--firmware`: makes the disks of a guest that runs a whole system.

use std::time::Instant;

use clap::Args;
use godwit_proto::api::{
    Boot, CreateGuest, CreateVolume, Disk, Failover, Image, MAX_BODY_BYTES, Network, NewDisk,
    NewNetworkCard, PoolKind, Seed, Startup, Volume,
};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{DiskSpec, Kernel};
use godwit_system::size::Size;

use super::new_volumes::{Place, delete, make_for, make_system};
use super::os::{OsArgs, WINDOWS_DISK};
use super::ssh_user::{IMAGE_LABEL, USER_LABEL};
use crate::cli::common::args::absolute;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{DEFAULT, DISCOVERY_TIMEOUT};
use crate::cli::common::seed_args::SeedArgs;
use crate::cli::common::session::{LOOK_EVERY, Session};
use crate::cli::common::text::seconds_since;
use crate::cli::standalone::run_image::SMALLEST;
use crate::cli::storage::pool::pool_for;
use crate::cli::storage::replicas::check_count;

/// The memory of a guest that runs a whole distribution, if no size is given, in bytes.
pub(super) const MEMORY: u64 = 1 << 30;

/// The size limit of a seed as JSON, which leaves space for the rest of its request.
const MAX_SEED_BYTES: usize = MAX_BODY_BYTES - 256;

/// For so many seconds a network may be one that the nodes have not looked for.
const NEW: u64 = 10;

/// The system of a new guest.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Image")]
pub(super) struct FromImage {
    /// OS image (name or ID; see `godwit image list`). The VM gets a disk created from the image, boots the kernel
    /// installed in it, and is configured by cloud-init
    #[arg(long, value_name = "IMAGE", conflicts_with_all = ["kernel", "initrd", "payload"])]
    image: Option<String>,
    /// Attach an ISO image (name or ID), such as an installer; repeatable. The VM boots with firmware (UEFI by default) and gets an
    /// empty disk if it has no other. Remove the ISO image with `godwit vm eject`
    #[arg(long = "cdrom", value_name = "IMAGE", conflicts_with_all = ["kernel", "initrd", "payload", "cmdline"])]
    cdroms: Vec<String>,
    /// Boot from the disks with UEFI firmware: the one installed on the VM's node (ovmf package), or FILE, at the same
    /// path on every node. Use this if the kernel cannot be extracted from the image. `bios` boots with the node's SeaBIOS
    /// (seabios package) instead
    #[arg(long, value_name = "bios|FILE", num_args = 0..=1, default_missing_value = "auto", value_parser = firmware,
        conflicts_with_all = ["kernel", "initrd", "payload", "cmdline"])]
    firmware: Option<Firmware>,
    /// Pool for the VM's disks (name or ID) [default: the pool named default, or the only pool]
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// Disk size; only written data uses space [default: the image size, at least 10G]
    #[arg(long, value_name = "SIZE")]
    disk_size: Option<Size>,
    #[command(flatten)]
    pub(super) os: OsArgs,
    #[command(flatten)]
    seed: SeedArgs,
}

/// The images from which a guest's disks are made.
pub(super) struct Images {
    system: Option<Image>,
    cdroms: Vec<Image>,
    /// The first-boot configuration, without a typed password, which a dry run does not prompt for.
    seed: Option<Seed>,
}

/// The path of firmware has a slash: the word behind `--firmware` may be meant as the name of the guest.
fn firmware(text: &str) -> Result<Firmware, String> {
    match text.into() {
        Firmware::File(path) if !path.contains('/') => Err(
            "use a path with a slash, as in ./OVMF.fd; the VM name goes before --firmware".into(),
        ),
        Firmware::File(path) => absolute(&path)
            .map(Firmware::File)
            .map_err(|error| error.message),
        installed => Ok(installed),
    }
}

impl FromImage {
    /// Whether the guest runs a whole system, which starts from its disks.
    pub(super) fn is_given(&self) -> bool {
        self.image.is_some() || self.has_firmware()
    }

    pub(super) const fn has_image(&self) -> bool {
        self.image.is_some()
    }

    fn has_firmware(&self) -> bool {
        self.firmware.is_some() || !self.cdroms.is_empty() || self.os.is_windows()
    }

    /// Says how to go on with a guest that was started from a CD.
    pub(super) fn tell_of_cdrom(&self, session: &Session, guest: &str) {
        if !self.cdroms.is_empty() {
            session.say(&format!(
                "`godwit vm screen {guest}` shows its screen; `godwit vm eject {guest}` \
                 ejects the ISO image"
            ));
        }
    }

    /// Finds the images, and enters what the guest starts with.
    pub(super) fn find(
        &self,
        session: &mut Session,
        guest: &mut CreateGuest,
    ) -> Result<Images, CodedError> {
        self.check(guest)?;
        if self.has_firmware() {
            let firmware = self.firmware.clone().unwrap_or(Firmware::Installed);
            guest.firmware = Some(firmware.to_string());
        } else if self.image.is_some() {
            guest.boot.kernel = Some(Kernel::FIRST_DISK.into());
        }
        self.os.apply(session, guest);
        let hostname = project_name::local(&guest.name);
        let seed = self.image.as_ref().map(|_| self.seed.read(hostname));
        let seed = seed.transpose()?;
        let find = |image: &String| session.lookup::<Image>(image, Purpose::Use);
        let system = self.image.as_ref().map(find).transpose()?;
        let seed = seed
            .zip(system.as_ref())
            .map(|(seed, image)| self.seed_request(session, guest, seed, image))
            .transpose()?;
        let found = Images {
            system,
            cdroms: self.cdroms.iter().map(find).collect::<Result<_, _>>()?,
            seed,
        };
        if let Some(first) = found.system.as_ref().or(found.cdroms.first()) {
            start_from(session, guest, first)?;
        }
        Ok(found)
    }

    /// Checks the number of replicas for the disks that do not exist yet. The daemon checks the others.
    pub(super) fn check_replicas(
        &self,
        session: &mut Session,
        guest: &CreateGuest,
    ) -> Result<(), CodedError> {
        let has_failover = guest.failover != Failover::Never;
        if has_failover && guest.replicas == Some(1) {
            return Err(usage(
                "failover needs at least two replicas",
                "omit --replicas or --failover",
            ));
        }
        if guest.replicas.is_some() && !self.is_given() && guest.disks.is_empty() {
            return Err(usage(
                "--replicas applies only to a VM with disks",
                "add --image, --cdrom or --disk",
            ));
        }
        let uses_pool = self.image.is_some()
            || self.pool.is_some()
            || self.disk_size.is_some()
            || self.is_given() && guest.disks.is_empty();
        if !uses_pool || !has_failover && guest.replicas.is_none() {
            return Ok(());
        }
        let pool = pool_for(session, self.pool.as_deref())?;
        match guest.replicas {
            None if pool.kind != PoolKind::Local => Ok(()),
            wanted => check_count(session, &pool, wanted.unwrap_or(2)),
        }
    }

    /// Checks `--pool` and `--disk-size` for a daemon that offers no dry runs.
    pub(super) fn check_volumes(
        &self,
        session: &mut Session,
        images: &Images,
    ) -> Result<(), CodedError> {
        if self.pool.is_some() {
            pool_for(session, self.pool.as_deref())?;
        }
        if let (Some(image), Some(Size(size @ 1..))) = (&images.system, self.disk_size)
            && size < image.size_bytes
        {
            let text = format!(
                "at {size} bytes, the disk would be smaller than image {}",
                image.name
            );
            return Err(CodedError::new(ErrorCode::RequestInvalid, text)
                .with_fix("increase or omit --disk-size"));
        }
        Ok(())
    }

    /// Makes the volumes of the guest, and enters them into the request for it, before its other disks. Returns them.
    pub(super) fn make_volumes(
        &self,
        session: &mut Session,
        guest: &mut CreateGuest,
        mut images: Images,
    ) -> Result<Vec<Volume>, CodedError> {
        if !self.is_given() {
            return Ok(Vec::new());
        }
        if guest.networks.is_empty() {
            guest
                .networks
                .extend(default_network(session, &guest.name)?);
        }
        if let Some(seed) = &mut images.seed
            && !session.client.is_dry_run()
        {
            seed.password = self.seed.login.prompt()?.or(seed.password.take());
            seed.provisioner = self
                .seed
                .provisioner(seed.provisioner, guest.networks.len());
        }
        if let Some(image) = &images.system {
            // With its project, the name could be too long for a label.
            let label = project_name::local(&image.name).to_owned();
            guest.labels.entry(IMAGE_LABEL.into()).or_insert(label);
        }
        let first = guest.disks.first().map(|disk| disk.volume.clone());
        let place = match (&first, &images.system, &self.pool, self.disk_size) {
            (Some(first), None, None, None) => Place::beside(session, first)?,
            (_, _, pool, _) => Place::new(session, guest, pool.as_deref())?,
        };
        let mut made = Vec::new();
        let disks = self.make(session, guest, &place, images, &mut made);
        match disks {
            Ok(disks) => guest.disks = disks,
            Err(error) => {
                delete(session, &made);
                return Err(error);
            }
        }
        Ok(made)
    }

    /// Refuses options that do not go together.
    fn check(&self, guest: &CreateGuest) -> Result<(), CodedError> {
        if self.image.is_none() && self.seed.is_given() {
            return Err(usage(SeedArgs::NEED_IMAGE, "specify one with --image"));
        }
        if !self.is_given() && (self.pool.is_some() || self.disk_size.is_some()) {
            let text = "--pool and --disk-size apply only to a VM's system disk";
            return Err(usage(text, "add --image, --cdrom or --firmware"));
        }
        let is_empty = self.image.is_none() && self.cdroms.is_empty();
        if self.has_firmware() && is_empty && guest.disks.is_empty() {
            let text = "the firmware has nothing to boot: the VM has no disk";
            return Err(usage(text, "specify one with --image, --cdrom or --disk"));
        }
        Ok(())
    }

    /// Makes the volumes one by one, adds each to `made`, and returns all disks of the guest.
    fn make(
        &self,
        session: &mut Session,
        guest: &CreateGuest,
        place: &Place,
        images: Images,
        made: &mut Vec<Volume>,
    ) -> Result<Vec<NewDisk>, CodedError> {
        let mut disks = Vec::new();
        let mut add = |id: String, read_only: bool, volume: Volume| {
            disks.push(NewDisk {
                volume: volume.id.clone(),
                cdrom: Disk::is_cdrom(&id),
                bus: self.os.bus(Disk::is_cdrom(&id)),
                id: Some(id),
                read_only,
                slot: None,
            });
            made.push(volume);
        };
        let name = &guest.name;
        let image = images.system;
        let has_system = image.is_some();
        if image.is_some() || self.disk_size.is_some() || guest.disks.is_empty() {
            let least = image.as_ref().map_or(0, |image| image.size_bytes);
            let default = if self.os.is_windows() {
                WINDOWS_DISK
            } else {
                SMALLEST
            };
            let size = self.disk_size.map_or(least.max(default), |size| size.0);
            let system = CreateVolume {
                image: image.map(|image| image.id),
                ..place.volume(name.clone(), size)
            };
            add("system".into(), false, make_system(session, system)?);
        }
        if images.seed.is_some() {
            let request = CreateVolume {
                seed: images.seed,
                ..place.volume(String::new(), 0)
            };
            let volume = make_for(session, name, "seed", request)?;
            add("seed".into(), true, volume);
        }
        for (index, cdrom) in images.cdroms.into_iter().enumerate() {
            let request = CreateVolume {
                image: Some(cdrom.id),
                ..place.volume(String::new(), 0)
            };
            let volume = make_for(session, name, Disk::CDROM, request)?;
            add(format!("{}{index}", Disk::CDROM), true, volume);
        }
        if has_system {
            // The list is the boot order, and behind a bootable disk an ISO image would never boot.
            disks.sort_by_key(|disk| !disk.cdrom);
        }
        let uefi = guest.firmware.as_deref().map(Firmware::from);
        disks.extend(guest.disks.iter().cloned());
        for (id, purpose, is_needed) in [
            (
                DiskSpec::UEFI_VARIABLES,
                "uefi",
                uefi.is_some_and(|uefi| uefi != Firmware::Bios),
            ),
            (
                DiskSpec::TPM_STATE,
                "tpm",
                guest.hardware.pc.tpm == Some(true),
            ),
        ] {
            if is_needed && !disks.iter().any(|disk| disk.id.as_deref() == Some(id)) {
                let request = place.volume(String::new(), DiskSpec::STATE_BYTES);
                let volume = make_for(session, name, purpose, request)?;
                disks.push(NewDisk {
                    id: Some(id.into()),
                    ..NewDisk::new(&volume.id)
                });
                made.push(volume);
            }
        }
        Ok(disks)
    }

    /// Checks the seed against the image and the cluster, and labels the VM with the user who gets the keys.
    fn seed_request(
        &self,
        session: &Session,
        guest: &mut CreateGuest,
        mut seed: godwit_image::Seed,
        image: &Image,
    ) -> Result<Seed, CodedError> {
        seed.provisioner = seed.provisioner.or(image.provisioning.provisioner);
        let password = seed.password.take();
        // The warnings depend only on whether there is a password.
        seed.password = self.seed.login.has_password().then(|| "placeholder".into());
        session.warn(&seed.check()?);
        if !self.seed.has_login(&seed) {
            session.output.warn(&format!(
                "VM {} gets no SSH key, password or user data, so nobody can log in unless image {} has its own login; \
                 add --ssh-key or --password",
                guest.name, image.name
            ));
        }
        if let Some(user) = seed
            .user()
            .or_else(|| image.provisioning.default_user.clone())
        {
            guest.labels.entry(USER_LABEL.into()).or_insert(user);
        }
        let user_data = seed
            .user_data
            .map(String::from_utf8)
            .transpose()
            .map_err(|_| {
                usage(
                    "the user data is not a text file",
                    "encode binary content in base64",
                )
            })?;
        let request = Seed {
            hostname: Some(seed.hostname),
            ssh_keys: seed.ssh_keys,
            user_data,
            password,
            network_config: seed.network_config,
            provisioner: seed.provisioner,
        };
        let size = serde_json::json!(request).to_string().len();
        if size > MAX_SEED_BYTES {
            let text = format!(
                "the user data, keys and network configuration take {size} bytes, but the API accepts only {MAX_SEED_BYTES}"
            );
            return Err(CodedError::new(ErrorCode::RequestInvalid, text)
                .with_fix("have the guest download the user data, for example with #include"));
        }
        request.check_level(session.feature_level()?)?;
        Ok(request)
    }
}

/// Has firmware start the guest if the `image` says that nothing else can.
fn start_from(
    session: &mut Session,
    guest: &mut CreateGuest,
    image: &Image,
) -> Result<(), CodedError> {
    match image.startup {
        // The import does not look for a boot loader that a BIOS can start.
        _ if guest.firmware.as_deref().map(Firmware::from) == Some(Firmware::Bios) => Ok(()),
        Some(Startup::Nothing) => {
            let text = format!(
                "no VM can boot from image {} without a BIOS: it has neither a readable Linux kernel nor \
                 a UEFI boot loader",
                image.name
            );
            let fix =
                "add --firmware bios, or create a data disk with `godwit volume create --image`";
            Err(CodedError::new(ErrorCode::KernelImage, text).with_fix(fix))
        }
        Some(Startup::Firmware) if guest.boot.cmdline.is_some() => {
            let text = format!(
                "image {} boots with UEFI firmware and has its own kernel command line",
                image.name
            );
            Err(usage(text, "omit --cmdline"))
        }
        Some(Startup::Firmware) if guest.firmware.is_none() => {
            session.say(&format!(
                "VM {} boots with UEFI firmware: cannot extract a Linux kernel from image {}",
                guest.name, image.name
            ));
            guest.boot = Boot::default();
            guest.firmware = Some(Firmware::Installed.to_string());
            Ok(())
        }
        Some(Startup::Firmware) | None => Ok(()),
    }
}

/// A card on the network `default`, if a node has it: with a card on a network that no node has, the guest would run nowhere.
fn default_network(
    session: &mut Session,
    guest: &str,
) -> Result<Option<NewNetworkCard>, CodedError> {
    let deadline = Instant::now() + DISCOVERY_TIMEOUT;
    let network = loop {
        let network: Network = match session.get(DEFAULT) {
            Err(error) if error.code() == ErrorCode::NotFound => {
                session.say(&format!(
                    "VM {guest} has no network: create one with `godwit network create \
                     {DEFAULT} --nat`, or specify one with --net"
                ));
                return Ok(None);
            }
            found => found?,
        };
        // Nodes have not looked yet for a network that was made a moment ago.
        let is_new = seconds_since(network.created) <= NEW;
        if !network.nodes.is_empty() || !is_new || Instant::now() >= deadline {
            break network;
        }
        std::thread::sleep(LOOK_EVERY);
    };
    if network.nodes.is_empty() {
        session.say(&format!(
            "VM {guest} has no NIC, because no node provides the network {DEFAULT}, which requires \
             `godwit node` to run as root with nftables installed, and a host that does not use {} otherwise; `godwit doctor` on a node gives the reason. `godwit vm console \
             {guest}` works without a NIC, if the VM has a --password",
            network.subnet.as_deref().unwrap_or("its subnet")
        ));
        return Ok(None);
    }
    Ok(Some(NewNetworkCard {
        network: network.id,
        ..NewNetworkCard::default()
    }))
}
