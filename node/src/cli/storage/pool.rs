//! `godwit pool`.

use clap::{Subcommand, ValueEnum};
use godwit_proto::api::{ConfigurePool, NewPool, Pool, PoolKind};
use godwit_proto::cluster;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::size::{Size, bytes};

use super::pool_space::{PoolSpace, usage_table};
use super::pool_status::block_sharing;
use super::rbd::{CephArgs, warn_of_missing_nodes};
use crate::cli::common::args::absolute;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{DEFAULT, Help, Listed, Managed, await_files, await_nodes};
use crate::cli::common::session::Session;
use crate::cli::common::table::Facts;
use crate::cli::common::text::{age, names, sign};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a pool
    Create {
        /// Pool name: a-z, 0-9 and dashes
        name: String,
        /// Pool directory, the same path on every node that has the pool
        /// [default: a directory in each node's data directory]
        #[arg(long, value_name = "DIR", requires = "kind")]
        path: Option<String>,
        /// Create an XFS in a preallocated file of this size on each node, so that snapshots and clones share blocks
        #[arg(long, conflicts_with_all = ["path", "rbd_pool"])]
        size: Option<Size>,
        /// Bypass the host's page cache (local pools only)
        #[arg(long)]
        direct_io: bool,
        /// Check what VMs read against its digests, and repair it from another replica (local pools only)
        #[arg(long)]
        verify_reads: bool,
        /// Type of storage [default without --path: local]
        #[arg(long, value_enum)]
        kind: Option<KindArg>,
        /// Name of the pool in Ceph (RBD pools only)
        #[arg(long, value_name = "NAME", required_if_eq("kind", "rbd"))]
        #[arg(requires_all = ["kind", "conf"], conflicts_with = "path")]
        rbd_pool: Option<String>,
        #[command(flatten)]
        ceph: CephArgs,
    },
    /// Show a pool, and what takes the space of a local one on each node
    Show {
        /// Pool name or ID
        pool: String,
    },
    /// Grow a file-backed pool, set direct I/O or verified reads, or replace the Ceph configuration and key of an RBD pool
    Set {
        /// Pool name or ID
        pool: String,
        /// New size of a file-backed pool on each node
        #[arg(long, conflicts_with = "conf")]
        size: Option<Size>,
        /// Whether to bypass the host's page cache (local pools only); applies fully once a VM has started or migrated
        #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", conflicts_with = "conf")]
        direct_io: Option<bool>,
        /// Whether to check what VMs read against its digests, and repair it from another replica (local pools only)
        #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", conflicts_with = "conf")]
        verify_reads: Option<bool>,
        #[command(flatten)]
        ceph: CephArgs,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum KindArg {
    /// Local storage: each node has separate files
    Local,
    /// Shared storage: all nodes see the same files
    Shared,
    /// Ceph: volumes are RBD images
    Rbd,
}

impl Managed for Pool {
    const HELP: Help = Help {
        about: "Manage storage pools, the directories and Ceph pools that hold volumes",
        list: "List pools",
        delete: "Delete a pool without volumes; files that remain in it are kept",
        placeholder: "POOL",
        name: "Pool name or ID",
    };
    const AFTER_DELETE: &str = "; files that remain in it are kept";

    type Commands = Command;

    fn run(command: &Command, session: &mut Session) -> Result<(), CodedError> {
        match command {
            Command::Create {
                name,
                path,
                size,
                direct_io,
                verify_reads,
                kind,
                rbd_pool,
                ceph,
            } => {
                let request = NewPool {
                    name: name.clone(),
                    kind: match kind {
                        Some(KindArg::Shared) => PoolKind::Shared,
                        Some(KindArg::Rbd) => PoolKind::Rbd,
                        Some(KindArg::Local) | None => PoolKind::Local,
                    },
                    path: match path {
                        Some(path) => absolute(path)?,
                        None if rbd_pool.is_some() || size.is_some() => String::new(),
                        None => cluster::Pool::IN_DATA_DIR.into(),
                    },
                    rbd_pool: rbd_pool.clone(),
                    ceph: ceph.read()?,
                    size_bytes: size.map(|size| size.0),
                    direct_io: *direct_io,
                    verify_reads: *verify_reads,
                };
                let created = session.change(session.client.create(&request))?;
                if size.is_some() {
                    await_files(&session.client, name)?;
                }
                await_nodes::<Pool>(&session.client, name, |pool| pool.nodes.len());
                if rbd_pool.is_some() {
                    warn_of_missing_nodes(session, name);
                }
                session.done(&created, &format!("created pool {name}"))
            }
            Command::Show { pool } => show(session, pool),
            Command::Set {
                pool,
                size,
                direct_io,
                verify_reads,
                ceph,
            } => {
                let options = ConfigurePool {
                    size_bytes: size.map(|size| size.0),
                    direct_io: *direct_io,
                    verify_reads: *verify_reads,
                };
                set(session, pool, &options, ceph)
            }
        }
    }
}

impl Listed for Pool {
    const COLUMNS: &[&str] = &[
        "NAME",
        "KIND",
        "PATH",
        "NODES",
        "AGE",
        "USED",
        "FREE",
        "SHARES-BLOCKS",
        "I/O",
        "FULLEST",
    ];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            sign(&self.kind),
            shown_path(self),
            names(&self.nodes, ","),
            age(self.created),
        ]
    }

    fn rows(pools: &[Self], session: &Session) -> Vec<Vec<String>> {
        let space = PoolSpace::query(session);
        let row = |pool: &Self| {
            for status in &pool.status {
                if let Some(failure) = &status.failure {
                    let (pool, node) = (&pool.name, &status.node.name);
                    session
                        .output
                        .warn(&format!("pool {pool} on node {node}: {}", failure.message));
                }
            }
            let is_direct = pool.direct_io || pool.kind != PoolKind::Local;
            let io = if is_direct { "direct" } else { "buffered" };
            let last = vec![block_sharing(pool), io.into(), space.fullest(pool)];
            [pool.row(), space.columns(pool).into(), last].concat()
        };
        pools.iter().map(row).collect()
    }
}

fn show(session: &Session, pool: &str) -> Result<(), CodedError> {
    let name = session.find::<Pool>(pool, Purpose::Use)?;
    let mut document = session.fetch(session.client.show::<Pool>(&name).raw())?;
    // Members of projects may not see it, and an older daemon lacks the route.
    let usage = session.client.pool_usage(&name).wait().unwrap_or_default();
    document["usage"] = serde_json::json!(usage.items);
    session.write(document, |pool: &Pool| {
        let failures = pool.status.iter().filter_map(|status| {
            Some(format!(
                "node {}: {}",
                status.node.name,
                status.failure.as_ref()?.message
            ))
        });
        let options = [
            (pool.direct_io, "direct I/O"),
            (pool.verify_reads, "verified reads"),
        ];
        let options = options
            .into_iter()
            .filter_map(|(is_set, name)| is_set.then_some(name));
        let facts = Facts::default()
            .add("name", &pool.name)
            .add("id", &pool.id)
            .add("kind", sign(&pool.kind))
            .add("path", shown_path(pool))
            .add("nodes", names(&pool.nodes, ","))
            .add("shares blocks", block_sharing(pool))
            .add("options", Vec::from_iter(options).join(", "))
            .add("errors", Vec::from_iter(failures).join("\n"));
        format!("{facts}{}", usage_table(&usage.items))
    })
}

fn set(
    session: &mut Session,
    pool: &str,
    options: &ConfigurePool,
    ceph: &CephArgs,
) -> Result<(), CodedError> {
    let access = ceph.read()?;
    if access.is_none() && *options == ConfigurePool::default() {
        return Err(usage(
            "nothing to change",
            "specify --size, --direct-io, --verify-reads, or --conf and --keyring",
        ));
    }
    let pool = session.find::<Pool>(pool, Purpose::End)?;
    let updated = session.change(match access {
        Some(access) => session.client.set_ceph_access(&pool, &access),
        None => session.client.configure_pool(&pool, options),
    })?;
    if options.size_bytes.is_some() {
        await_files(&session.client, &pool)?;
    }
    session.done(&updated, &format!("updated pool {pool}"))
}

/// The path of a pool for people, who may not know where a relative one begins.
fn shown_path(pool: &Pool) -> String {
    if let Some(size) = pool.size_bytes {
        return format!("({} file)", bytes(size));
    }
    // Members of projects are not told the path.
    match pool.path.is_empty() || pool.path.starts_with('/') || pool.kind == PoolKind::Rbd {
        true => pool.path.clone(),
        false => format!("DATA-DIR/{}", pool.path),
    }
}

/// The pool for a new volume: the one that is named, or the one named `default`, or the only one.
pub(crate) fn pool_for(session: &mut Session, named: Option<&str>) -> Result<Pool, CodedError> {
    if let Some(named) = session.find_given::<Pool>(named)? {
        return session.get(&named);
    }
    let mut pools = session.client.list::<Pool>().wait()?.items;
    if let Some(usual) = pools.iter().position(|pool| pool.name == DEFAULT) {
        return Ok(pools.swap_remove(usual));
    }
    let names: Vec<_> = pools.iter().map(|pool| pool.name.clone()).collect();
    match (pools.pop(), names.len()) {
        (Some(pool), 1) => Ok(pool),
        (None, _) => {
            let text = "the cluster has no storage pool";
            Err(CodedError::new(ErrorCode::NotFound, text)
                .with_fix("create one in the nodes' data directories: godwit pool create default"))
        }
        (Some(_), _) => {
            let text = format!(
                "the cluster has several pools, and none is named {DEFAULT}: {}",
                names.join(", ")
            );
            Err(usage(text, "specify one with --pool"))
        }
    }
}
