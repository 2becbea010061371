//! Where the volumes of an imported VM are created.

use std::path::{Path, PathBuf};

use godwit_proto::api::{CreateGuest, Node, PoolKind};
use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::fs::{Access, access};

use super::Import;
use crate::cli::common::session::Session;
use crate::cli::storage::pool::pool_for;
use crate::cli::vm::new_volumes::Place;

/// Where the volumes of an imported VM are created.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) place: Place,
    pub(super) pool_name: String,
    /// The pool's directory, if this process can write the volumes there. Otherwise they are uploaded.
    pub(super) directory: Option<PathBuf>,
    /// The ID of the node that the user has named.
    pub(super) named_node: Option<String>,
}

impl Target {
    /// Also has the cluster check `request`, so that it does not reject the VM after its disks have been copied.
    pub(super) fn new(
        session: &mut Session,
        import: &Import,
        request: &CreateGuest,
    ) -> Result<Self, CodedError> {
        let explained = session.client.explain_new_guest(request).wait();
        let explained = explained.map_err(|error| {
            let error = CodedError::from(error);
            let fixes = [
                (
                    "].mac",
                    "add --new-macs, or map the NIC to a bridged network",
                ),
                ("memory", "choose another size with --memory"),
                ("vcpus", "choose another number with --vcpus"),
                ("Secure Boot", "add --secure-boot off"),
            ];
            match fixes.iter().find(|(word, _)| error.message.contains(word)) {
                Some((_, fix)) if error.code() != ErrorCode::FeatureLevel => error.with_fix(*fix),
                _ => error,
            }
        })?;
        let pool = pool_for(session, import.pool.as_deref())?;
        let named_node = match session.find_given::<Node>(import.node.as_deref())? {
            Some(node) => Some(session.get::<Node>(&node)?.id),
            None => None,
        };
        if named_node.is_some() && pool.kind != PoolKind::Local && !import.start {
            session.warn(&[
                "--node has no effect without --start, because the pool is not local".into(),
            ]);
        }
        let status = session.fetch(session.client.cluster_status())?;
        let here = status.node;
        let is_pool_here = session.client.is_local() && pool.nodes.contains(&here);
        let mut verdicts = explained.nodes.iter();
        let fits_here = verdicts.any(|node| node.id == here.id && node.score.is_some());
        let node = named_node
            .clone()
            .or_else(|| (is_pool_here && fits_here).then(|| here.id.clone()));
        // Members of projects are not told the path, and upload their disks.
        let is_direct = is_pool_here
            && !pool.path.is_empty()
            && match pool.kind {
                PoolKind::Local => node.as_ref() == Some(&here.id),
                PoolKind::Shared => true,
                PoolKind::Rbd => false,
            };
        let placed = CreateGuest {
            node,
            ..request.clone()
        };
        let place = Place::new(session, &placed, Some(pool.id.as_str())).map_err(or_name_a_node)?;
        // An absolute path replaces the one that it is joined to.
        let directory = Path::new(&status.data_dir.unwrap_or_default()).join(&pool.path);
        let is_writable = is_direct && access(&directory, Access::WRITE_OK).is_ok();
        Ok(Self {
            place,
            pool_name: pool.name,
            directory: is_writable.then_some(directory),
            named_node,
        })
    }
}

/// A stopped VM does not need a node that can run it yet.
fn or_name_a_node(mut error: CodedError) -> CodedError {
    if error.code() == ErrorCode::Unschedulable {
        let advice = "to import the VM anyway, choose a node for its disks with --node, or reduce its needs with --memory, --vcpus, --hyperv, --tpm or --secure-boot";
        error.fix = Some(match error.fix.take().filter(|fix| !fix.is_empty()) {
            Some(fix) => format!("{fix}; {advice}"),
            None => advice.to_owned(),
        });
    }
    error
}
