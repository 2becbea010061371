//! The volumes that are made for a new guest.

use godwit_client::parse;
use godwit_proto::api::{CreateGuest, CreateVolume, Pool, PoolKind, Verdict, Volume, Written};
use godwit_proto::cluster::limits::MAX_NAME_BYTES;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::super::pool::pool_for;
use super::super::session::Session;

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
    let guest = guest.get(..MAX_NAME_BYTES - end.len()).unwrap_or(guest);
    format!("{guest}{end}")
}

/// Whether a volume has a name that [`make_for`] gives.
pub(super) fn is_made_for(volume: &str, guest: &str, purpose: &str) -> bool {
    (1..=MOST_NUMBERED).any(|number| name(guest, purpose, number) == volume)
}

/// Deletes the volumes of a guest that was not created.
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
