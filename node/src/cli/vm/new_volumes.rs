//! The volumes that are made for a VM.

use godwit_client::parse;
use godwit_proto::api::{
    CreateGuest, CreateVolume, Guest, Pool, PoolKind, Verdict, Volume, Written,
};
use godwit_proto::cluster::limits::MAX_NAME_BYTES;
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::DiskSpec;

use crate::cli::common::current_project::beside;
use crate::cli::common::session::Session;
use crate::cli::storage::pool::pool_for;
use crate::cli::storage::volume::LONGEST_COPY;

/// The most volumes of one guest that have the same purpose, and so names that are numbered.
const MOST_NUMBERED: usize = 32;

/// Where the volumes of a guest are made.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pool: String,
    /// The node, if the pool is local.
    node: Option<String>,
}

impl Place {
    /// In the pool that is `named` or the usual one, and on the node that will run the guest.
    pub(super) fn new(
        session: &mut Session,
        guest: &CreateGuest,
        named: Option<&str>,
    ) -> Result<Self, CodedError> {
        let pool = pool_for(session, named)?;
        let node = match pool.kind {
            PoolKind::Shared | PoolKind::Rbd => None,
            PoolKind::Local => Some(node_for(session, guest, &pool)?),
        };
        Ok(Self {
            pool: pool.id,
            node,
        })
    }

    /// Beside a volume.
    pub(super) fn beside(session: &mut Session, volume: &str) -> Result<Self, CodedError> {
        let volume: Volume = session.get(volume)?;
        Ok(Self {
            pool: volume.pool.id,
            node: volume.node.map(|node| node.id),
        })
    }

    /// For an existing VM: in the pool that is `named`, or else in that of its first disk.
    fn of_guest(
        session: &mut Session,
        guest: &Guest,
        named: Option<&str>,
    ) -> Result<Self, CodedError> {
        let (pool, is_local) = match (named, guest.disks.first()) {
            (None, Some(first)) => {
                let volume: Volume = session.get(&first.volume.id)?;
                (volume.pool.id, volume.node.is_some())
            }
            _ => {
                let pool = pool_for(session, named)?;
                (pool.id, pool.kind == PoolKind::Local)
            }
        };
        let node = is_local.then(|| home_of(session, guest)).transpose()?;
        Ok(Self { pool, node })
    }

    /// An empty volume of this size there.
    pub(super) fn volume(&self, name: String, size_bytes: u64) -> CreateVolume {
        CreateVolume {
            node: self.node.clone(),
            ..CreateVolume::new(name, &self.pool, size_bytes)
        }
    }
}

/// The node that will run the guest: its disk is made there. The scheduler chooses unless the user has.
fn node_for(session: &mut Session, guest: &CreateGuest, pool: &Pool) -> Result<String, CodedError> {
    if let Some(node) = &guest.node {
        return Ok(node.clone());
    }
    let explained = session.client.explain_new_guest(guest).wait()?;
    let has_pool = |id: &str| pool.nodes.iter().any(|node| node.id == id);
    let chosen = explained.chosen.map(|node| node.id);
    // The scheduler does not know yet that the guest needs this pool.
    let fits = |node: &&Verdict| node.score.is_some() && has_pool(&node.id);
    let other = explained.nodes.iter().find(fits);
    let chosen = chosen.filter(|id| has_pool(id));
    match chosen.or_else(|| other.map(|node| node.id.clone())) {
        Some(node) => Ok(node),
        None if explained.nodes.iter().any(|node| node.score.is_some()) => {
            let text = format!("no node that can run the VM has pool {}", pool.name);
            Err(CodedError::new(ErrorCode::Unschedulable, text)
                .with_fix("specify another pool with --pool, or create its directory on the nodes"))
        }
        // Members of projects get no reasons.
        None if explained.nodes.iter().all(|node| node.reasons.is_empty()) => {
            let text = format!("no node can run VM {}", guest.name);
            Err(CodedError::new(ErrorCode::Unschedulable, text)
                .with_fix("make the VM smaller, or ask an operator of the cluster"))
        }
        None => {
            let reasons = explained.nodes.iter().map(|node| {
                let reasons = node.reasons.join(", ");
                format!("{}: {reasons}", node.name)
            });
            let reasons: Vec<_> = reasons.collect();
            let text = format!("no node can run VM {}: {}", guest.name, reasons.join("; "));
            Err(CodedError::new(ErrorCode::Unschedulable, text)
                .with_fix(explained.remedies.join("; ")))
        }
    }
}

/// The node that runs an existing VM, or will.
fn home_of(session: &Session, guest: &Guest) -> Result<String, CodedError> {
    if let Some(node) = &guest.node {
        return Ok(node.id.clone());
    }
    for disk in &guest.disks {
        if let Some(node) = session.get::<Volume>(&disk.volume.id)?.node {
            return Ok(node.id);
        }
    }
    match session.client.explain_guest(&guest.id).wait()?.chosen {
        Some(node) => Ok(node.id),
        None => Ok(session.client.cluster_status().wait()?.node.id),
    }
}

/// Makes a volume for a `purpose` of an existing VM, from an image or empty. With an image, a size of 0 is that of the image.
pub(super) fn make_later(
    session: &mut Session,
    guest: &Guest,
    purpose: &str,
    pool: Option<&str>,
    (image, size_bytes): (Option<String>, u64),
) -> Result<Volume, CodedError> {
    let place = Place::of_guest(session, guest, pool)?;
    if image.is_some() {
        session.client = session.client.with_timeout(LONGEST_COPY);
    }
    let request = CreateVolume {
        image,
        ..place.volume(String::new(), size_bytes)
    };
    make_for(session, &guest.name, purpose, request)
}

/// Makes the system volume of a new VM, which has the VM's name unless a renamed VM still uses that for its own.
pub(super) fn make_system(
    session: &mut Session,
    request: CreateVolume,
) -> Result<Volume, CodedError> {
    let error = match make(session, &request) {
        Err(error) if error.code() == ErrorCode::AlreadyExists => error,
        made => return made,
    };
    let name = request.name.clone();
    if session.get::<Guest>(&name).is_ok() {
        let text = format!("VM {name} already exists");
        return Err(CodedError::new(ErrorCode::AlreadyExists, text).with_fix("choose another name"));
    }
    match session.get::<Volume>(&name) {
        Ok(volume) if volume.attached.is_some() => make_for(session, &name, "system", request),
        Ok(_) => Err(volume_in_the_way(session, &name)),
        Err(_) => Err(error),
    }
}

/// The error for an unused volume with the name of a new VM, as `vm delete` leaves one.
fn volume_in_the_way(session: &Session, vm: &str) -> CodedError {
    let mut disks = format!("--disk {vm}");
    for (purpose, options) in [
        ("seed", "readonly".to_owned()),
        ("uefi", format!("id={}", DiskSpec::UEFI_VARIABLES)),
        ("tpm", format!("id={}", DiskSpec::TPM_STATE)),
    ] {
        let is_unused = |name: &str| {
            session
                .get::<Volume>(name)
                .is_ok_and(|volume| volume.attached.is_none())
        };
        // With a numbered one, the first may be that of an even earlier VM.
        let first = name(vm, purpose, 1);
        if is_unused(&first) && !is_unused(&name(vm, purpose, 2)) {
            disks += &format!(" --disk {first},{options}");
        }
    }
    let text = format!(
        "the VM's disk needs the name {vm}, but an unused volume has it, perhaps kept from a deleted VM"
    );
    CodedError::new(ErrorCode::AlreadyExists, text).with_fix(format!(
        "to boot from that volume, run `godwit vm create {vm} {disks}` with the old VM's --memory, --net and --firmware; \
         to delete it and its data, run `godwit volume delete {vm}`; or choose another name"
    ))
}

/// Makes a volume.
pub(super) fn make(session: &mut Session, request: &CreateVolume) -> Result<Volume, CodedError> {
    let made: Written<Volume> = parse(session.change(session.client.create(request))?)?;
    session.get(&made.id)
}

/// Makes a volume for a `purpose` of a guest, and names it after both. If the name is taken, it gets a number.
pub(super) fn make_for(
    session: &mut Session,
    guest: &str,
    purpose: &str,
    mut request: CreateVolume,
) -> Result<Volume, CodedError> {
    for number in 1.. {
        request.name = name(guest, purpose, number);
        match make(session, &request) {
            Err(error) if error.code() == ErrorCode::AlreadyExists && number < MOST_NUMBERED => {}
            made => return made,
        }
    }
    unreachable!("the last number returns")
}

fn name(guest: &str, purpose: &str, number: usize) -> String {
    let end = match number {
        1 => format!("-{purpose}"),
        _ => format!("-{purpose}-{number}"),
    };
    let local = project_name::local(guest);
    let start = local.get(..MAX_NAME_BYTES - end.len()).unwrap_or(local);
    beside(guest, &format!("{start}{end}"))
}

/// Whether a volume has a name that [`make_for`] gives.
pub(super) fn is_made_for(volume: &str, guest: &str, purpose: &str) -> bool {
    (1..=MOST_NUMBERED).any(|number| name(guest, purpose, number) == volume)
}

/// Deletes new volumes that their VM did not get.
pub(super) fn delete(session: &mut Session, volumes: &[Volume]) {
    for volume in volumes {
        // The first error is the one to tell; `godwit volume list` shows what is left.
        let _ = session.client.delete::<Volume>(&volume.id).wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_named_after_guest_and_purpose_as_far_as_names_may_be_long() {
        assert_eq!(name("web", "seed", 1), "web-seed");
        assert_eq!(name("web", "seed", 12), "web-seed-12");
        let long = name(&"a".repeat(MAX_NAME_BYTES), "uefi", 2);
        assert_eq!(long.len(), MAX_NAME_BYTES);
        assert!(long.ends_with("a-uefi-2"));
        let in_project = format!("red/{}", "a".repeat(MAX_NAME_BYTES));
        assert_eq!(name(&in_project, "uefi", 2), format!("red/{long}"));
        assert!(!is_made_for("web-cdrom", "red/web", "cdrom"));
        assert!(is_made_for(&long, &"a".repeat(MAX_NAME_BYTES), "uefi"));
        for (volume, is_made) in [
            ("web-cdrom", true),
            ("web-cdrom-2", true),
            ("web-cdrom-tools", false),
            ("web-cdrom-33", false),
            ("web2-cdrom", false),
        ] {
            assert_eq!(is_made_for(volume, "web", "cdrom"), is_made, "{volume}");
        }
    }
}
