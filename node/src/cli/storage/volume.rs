//! `godwit volume`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use godwit_client::parse;
use godwit_control_plane::state::check_volume_name;
use godwit_proto::api::{
    self, ClusterStatus, CreateVolume, Named, Node, Pool, PoolKind, RetainedCopy, Volume, Written,
};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::Value;

use godwit_image::disk_format;
use godwit_system::size::Size;
use godwit_system::size::bytes;

use super::pool::pool_for;
use super::replica_text::{kept_copies, summary};
use super::replicas::{ReplicaCommand, check_count};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::error::{prefixed, usage};
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Listed, list};
use crate::cli::common::session::{Reach, Session};
use crate::cli::common::text::age;
use crate::cli::common::waiting::{Wait, tell_on_interrupt};

/// The time after which a deletion reports what it waits for.
const PATIENCE: Duration = Duration::from_secs(3);
/// The longest time that a deletion waits.
const LONGEST: Duration = Duration::from_secs(60);

/// The longest time that a node may take to fetch and copy an image.
pub(crate) const LONGEST_COPY: Duration = Duration::from_hours(6);

/// Manage volumes, the virtual disks stored in pools
#[derive(Args, Debug)]
pub(crate) struct VolumeArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: VolumeCommand,
}

#[derive(Debug, Subcommand)]
enum VolumeCommand {
    /// Create a volume, empty or from an image
    Create {
        /// Volume name: a-z, 0-9 and dashes
        name: String,
        /// Pool for the volume (name or ID) [default: the pool named default, or the only pool]
        #[arg(long, value_name = "POOL")]
        pool: Option<String>,
        /// Size, in bytes or with a K, M, G or T suffix [default: the image size]
        #[arg(long, value_name = "SIZE", required_unless_present_any = ["from", "image"])]
        size: Option<Size>,
        /// Node that stores the volume (name or ID), for a local pool [default: the node this command connects to]
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// Create the volume from this image (name or ID; see `godwit image list`)
        #[arg(long, value_name = "IMAGE", conflicts_with = "from")]
        image: Option<String>,
        /// Raw image or block device on this machine to copy into the pool
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        /// With `raw`, copy the file as is, even if its header looks like an archive or another image format
        #[arg(long, value_name = "FORMAT", value_parser = ["raw"], requires = "from")]
        format: Option<String>,
        /// Number of replicas in a local pool, 1 to 3, each on a different node [default: 1]
        #[arg(long, value_name = "N")]
        replicas: Option<u8>,
    },
    /// List volumes
    #[command(visible_alias = "ls")]
    List,
    #[command(flatten)]
    Replicas(ReplicaCommand),
    Export(super::export::Export),
    /// Recover the old disks of a rollback, and replicas that were replaced
    #[command(subcommand)]
    Retained(super::retained::RetainedCommand),
    SavedBlocks(super::saved_blocks::SavedBlocksArgs),
    /// Grow a volume; its VM may be running, except in an RBD pool
    Resize {
        /// Volume name or ID
        volume: String,
        /// New size, in bytes or with a K, M, G or T suffix
        #[arg(long, value_name = "SIZE")]
        size: Size,
    },
    /// Delete a volume that no VM uses, including its image file
    #[command(visible_alias = "rm")]
    Delete {
        /// Volume name or ID
        volume: String,
        /// Delete the volume but keep its image file in the pool
        #[arg(long)]
        keep_image: bool,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl VolumeArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            VolumeCommand::Create {
                name,
                pool,
                size,
                node,
                image,
                from,
                format,
                replicas,
            } => {
                if let (Some(from), None) = (from, format) {
                    disk_format::check(from)?;
                }
                let pool = pool_for(session, pool.as_deref())?;
                let request = CreateVolume {
                    name: name.clone(),
                    pool: pool.id.clone(),
                    node: session.find_given::<Node>(node.as_deref())?,
                    size_bytes: size.map_or(0, |size| size.0),
                    image: session.find_given::<api::Image>(image.as_deref())?,
                    seed: None,
                    content_follows: from.is_some(),
                    replicas: *replicas,
                };
                if image.is_some() {
                    session.client = session.client.with_timeout(LONGEST_COPY);
                }
                match from {
                    Some(from) => import(session, request, &pool, from),
                    None => create(session, request, &pool),
                }
            }
            VolumeCommand::Replicas(command) => command.run(session),
            VolumeCommand::Retained(command) => command.run(session),
            VolumeCommand::SavedBlocks(command) => command.run(session),
            VolumeCommand::Export(export) => export.run(session),
            VolumeCommand::List => list(session, session.client.list::<Volume>()),
            VolumeCommand::Resize { volume, size } => {
                let volume = session.find::<Volume>(volume, Purpose::End)?;
                let request = api::ResizeVolume { size_bytes: size.0 };
                let call = session.client.resize_volume(&volume, &request);
                session.submit(
                    call,
                    &format!("resized volume {volume} to {}", bytes(size.0)),
                )
            }
            VolumeCommand::Delete {
                volume,
                keep_image,
                wait,
                confirm,
            } => {
                let volume = session.find::<Volume>(volume, Purpose::End)?;
                confirm.ask(&match keep_image {
                    true => format!("Delete volume {volume} but keep its image file?"),
                    false => format!("Delete volume {volume} and all its data?"),
                })?;
                delete(session, &volume, *keep_image, *wait)
            }
        })
    }
}

impl Listed for Volume {
    const COLUMNS: &[&str] = &["NAME", "POOL", "NODE", "SIZE", "VM", "AGE", "REPLICAS"];

    fn row(&self) -> Vec<String> {
        let name = |named: &Option<Named>| {
            let name = named.as_ref().map(|named| named.name.clone());
            name.unwrap_or_default()
        };
        vec![
            self.name.clone(),
            self.pool.name.clone(),
            name(&self.node),
            bytes(self.size_bytes),
            match (self.deleting, &self.holder) {
                (true, _) => "(being deleted)".into(),
                (_, Some(holder)) => format!("({})", holder.kind),
                _ => name(&self.attached),
            },
            age(self.created),
            self.replication.as_ref().map_or_else(String::new, summary),
        ]
    }

    fn rows(volumes: &[Self], session: &Session) -> Vec<Vec<String>> {
        for doubt in volumes.iter().filter_map(|volume| volume.in_doubt.as_ref()) {
            session.output.warn(&doubt.message);
        }
        volumes.iter().map(Self::row).collect()
    }
}

/// Warns of each volume whose newest copy may be on `node`, which is about to be removed by force.
pub(crate) fn warn_of_newer_copies(session: &mut Session, node: &str) -> Result<(), CodedError> {
    for volume in session.client.list::<Volume>().wait()?.items {
        let holder = volume.in_doubt.map(|doubt| doubt.node);
        if let Some(holder) = holder.filter(|holder| holder.name == node || holder.id == node) {
            session.output.warn(&format!(
                "node {} may have the newest copy of volume {}; without that node, the VM restarts from the \
                 older, pre-migration copy",
                holder.name, volume.name
            ));
        }
    }
    Ok(())
}

/// Creates a volume, on the node that answers if the pool is local and no node is named.
fn create(session: &mut Session, mut request: CreateVolume, pool: &Pool) -> Result<(), CodedError> {
    if pool.kind == PoolKind::Local && request.node.is_none() {
        let status = session.fetch(session.client.cluster_status())?;
        request.node = Some(status.node.id);
    }
    let made = session.written(session.client.create(&request))?;
    let node = made.object.as_ref();
    let node = node.and_then(|volume| volume["node"]["name"].as_str());
    let place = node.map_or_else(String::new, |node| format!(" on node {node}"));
    session.done(&made, &format!("created volume {}{place}", request.name))
}

/// Copies an image into the directory of a pool, and then creates a volume from it, so that no guest finds a
/// partial image.
fn import(
    session: &mut Session,
    mut request: CreateVolume,
    pool: &Pool,
    from: &Path,
) -> Result<(), CodedError> {
    if pool.kind == PoolKind::Rbd {
        return Err(usage(
            "--from cannot copy a file into an RBD pool",
            "import the file with `godwit image import`, and use --image",
        ));
    }
    if pool.path.is_empty() {
        let text = "--from writes into the pool's directory, which requires a role in the cluster";
        return Err(CodedError::new(ErrorCode::Denied, text)
            .with_fix("import the file with `godwit image import`, and use --image"));
    }
    let status = status_here(session)?;
    let here = status.node;
    if pool.kind == PoolKind::Local {
        let node = request.node.get_or_insert_with(|| here.id.clone());
        if *node != here.id && *node != here.name {
            let text = format!(
                "cannot copy {} to node {node} from a different host",
                from.display()
            );
            let fix = "run this command on that node";
            return Err(usage(text, fix));
        }
    }
    if !pool.nodes.contains(&here) {
        let text = format!("node {} cannot access pool {}", here.name, pool.name);
        let fix = "check that its directory is mounted, or run this on a node that `godwit pool list` shows";
        return Err(CodedError::new(ErrorCode::Disk, text).with_fix(fix));
    }
    let (name, output) = (request.name.clone(), session.output);
    // Checked before the copy, which can take long.
    check_volume_name(&project_name::qualify(project_name::DEFAULT, &name))?;
    // Replicas are added once the file is in place.
    let replicas = request.replicas.take();
    replicas.map_or(Ok(()), |wanted| check_count(session, pool, wanted))?;
    if let Ok(taken) = session.get::<Volume>(&name) {
        let text = format!("the name {name:?} is already used by volume {}", taken.id);
        return Err(CodedError::new(ErrorCode::AlreadyExists, text).with_fix("choose another name"));
    }
    let progress = |copied, all| {
        output.progress(&format!("{name}: {} of {}", bytes(copied), bytes(all)));
    };
    // An absolute path replaces the one that it is joined to.
    let directory = Path::new(&status.data_dir.unwrap_or_default()).join(&pool.path);
    let copied = godwit_image::PoolFile::copy(from, &directory, request.size_bytes, progress);
    output.progress("");
    let image = copied?;
    request.size_bytes = image.size();
    let mut made = session.written(session.client.create(&request))?;
    if let Err(error) = image.become_volume(&made.id) {
        // The volume is deleted, because no guest may use it without its image.
        let _ = session
            .client
            .delete::<Volume>(&made.id)
            .keep_image(true)
            .wait();
        return Err(error);
    }
    if let Some(wanted @ 2..) = replicas {
        let changed = session.change(session.client.set_volume_replicas(&made.id, wanted));
        let context = format!("volume {name} was created with one replica");
        made = parse(changed.map_err(|error| prefixed(&context, error))?)?;
    }
    let line = format!("created volume {name} from {}", from.display());
    session.done(&made, &line)
}

/// The cluster according to the node of this machine.
fn status_here(session: &mut Session) -> Result<ClusterStatus, CodedError> {
    if !session.client.is_local() {
        let text = "an image can be copied only on a cluster node";
        let fix = "run this command on a node, without --api";
        return Err(usage(text, fix));
    }
    session.fetch(session.client.cluster_status())
}

fn delete(
    session: &mut Session,
    name: &str,
    keep_image: bool,
    wait: Wait,
) -> Result<(), CodedError> {
    // The cluster forgets which copies are current.
    let kept = keep_image
        .then(|| session.get::<Volume>(name))
        .transpose()?;
    let delete = session.client.delete::<Volume>(name).keep_image(keep_image);
    let deleted: Written<Value> = delete.parse_as().wait()?;
    if let Some(volume) = kept {
        let copies = kept_copies(&volume);
        let line = format!(
            "deleted volume {name}; kept its image file {}{copies}",
            volume.file_name()
        );
        return session.done(&deleted, &line);
    }
    if wait.is_detached() {
        return session.done(&deleted, &format!("volume {name} is being deleted"));
    }
    await_removal(session, &deleted.id, name, wait.limit(LONGEST))?;
    warn_of_leftovers(session, &deleted.id, name);
    session.done(&deleted, &format!("deleted volume {name}"))
}

/// Deletes a volume, and waits until its image is gone.
pub(crate) fn erase(session: &mut Session, id: &str, name: &str) -> Result<(), CodedError> {
    session.client.delete::<Volume>(id).wait()?;
    await_removal(session, id, name, LONGEST)?;
    warn_of_leftovers(session, id, name);
    Ok(())
}

/// Names the nodes that still have a copy of a deleted volume, because they were down.
fn warn_of_leftovers(session: &Session, id: &str, name: &str) {
    let copies = session
        .client
        .list::<RetainedCopy>()
        .wait()
        .map(|page| page.items);
    let left = copies
        .unwrap_or_default()
        .into_iter()
        .filter(|copy| copy.volume.id == id);
    let nodes = BTreeSet::from_iter(left.filter_map(|copy| Some(copy.node?.name)));
    for node in nodes {
        session.warn(&[format!(
            "node {node} still has a copy of volume {name}, and deletes it when it returns; if it does not, erase its disk"
        )]);
    }
}

/// Waits until the image of a volume that is being deleted is gone.
fn await_removal(
    session: &mut Session,
    id: &str,
    name: &str,
    longest: Duration,
) -> Result<(), CodedError> {
    let volume = session.client.show::<Volume>(id);
    let how =
        "`godwit volume list` shows the volume until it is gone; the deletion cannot be undone";
    let _words = tell_on_interrupt(session, how);
    let mut told = false;
    session.follower().until(|elapsed| {
        let left = match session.poll(&volume) {
            Ok(left) => left,
            Err(error) if error.code() == ErrorCode::NotFound => return Ok(Some(())),
            Err(error) => return Err(error),
        };
        let by = match left.node {
            Some(node) => format!("node {}", node.name),
            None => format!("a node with access to pool {}", left.pool.name),
        };
        if elapsed >= longest {
            let text = format!("{by} has not yet removed the image file of volume {name}");
            let fix = "the removal continues; see the node's log for the reason, or use --keep-image to delete only the volume";
            return Err(CodedError::new(ErrorCode::Busy, text).with_fix(fix));
        }
        if !told && elapsed >= PATIENCE && session.output.is_for_people() {
            told = true;
            session.say(&format!("waiting until {by} has removed the image file"));
        }
        Ok(None)
    })
}
