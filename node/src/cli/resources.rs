//! `godwit pool`, `godwit network`.

use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand, ValueEnum};
use godwit_network::BRIDGE;
use godwit_proto::api::{ClusterStatus, CreateNetwork, CreatePool, Network, Pool, PoolKind};
use godwit_proto::cluster;
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::Method;
use serde::Serialize;
use serde_json::Value;

use super::client::{read, segment};
use super::confirm::Confirm;
use super::find::{Kind, Purpose};
use super::pool_space::PoolSpace;
use super::session::{Reach, Session};
use super::text::{age, names, sign};
use super::vm::absolute;

/// Nodes check every two seconds whether they reach new pools and networks.
pub(super) const NODES_LOOK: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);
/// The name of the pool and of the network that a new cluster has.
pub(super) const DEFAULT: &str = "default";

/// Manage storage pools, the directories that hold volumes as files
#[derive(Args, Debug)]
pub(super) struct PoolArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: PoolCommand,
}

#[derive(Debug, Subcommand)]
enum PoolCommand {
    /// Create a pool
    Create {
        /// Pool name: a-z, 0-9 and dashes
        name: String,
        /// Pool directory, the same path on every node that has the pool
        /// [default: a directory in each node's data directory]
        #[arg(long, value_name = "DIR", requires = "kind")]
        path: Option<String>,
        /// Whether the directory is local to each node or shared by all nodes [default without --path: local]
        #[arg(long, value_enum)]
        kind: Option<KindArg>,
    },
    /// List pools
    #[command(visible_alias = "ls")]
    List,
    /// Delete an empty pool; its directory is kept
    #[command(visible_alias = "rm")]
    Delete {
        /// Pool name or ID
        pool: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KindArg {
    /// Local storage: each node has separate files
    Local,
    /// Shared storage: all nodes see the same files
    Shared,
}

impl PoolArgs {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            PoolCommand::Create { name, path, kind } => {
                let request = CreatePool {
                    name: name.clone(),
                    kind: match kind {
                        Some(KindArg::Shared) => PoolKind::Shared,
                        Some(KindArg::Local) | None => PoolKind::Local,
                    },
                    path: match path {
                        Some(path) => absolute(path)?,
                        None => cluster::Pool::IN_DATA_DIR.into(),
                    },
                };
                create_place(session, "pool", name, &request)
            }
            PoolCommand::List => {
                let columns = ["NAME", "KIND", "PATH", "NODES", "AGE", "USED", "FREE"];
                let space = match session.output.is_for_people() {
                    true => PoolSpace::query(session),
                    false => PoolSpace::default(),
                };
                session.list("/v1/pools", &columns, |pool: &Pool| {
                    let (name, path) = (pool.name.clone(), shown_path(pool));
                    let [used, free] = space.columns(pool);
                    vec![
                        name,
                        sign(&pool.kind),
                        path,
                        names(&pool.nodes, ","),
                        age(pool.created),
                        used,
                        free,
                    ]
                })
            }
            PoolCommand::Delete { pool, confirm } => delete(session, Kind::Pool, pool, *confirm),
        })
    }
}

/// The path of a pool for people, who may not know where a relative one begins.
fn shown_path(pool: &Pool) -> String {
    match pool.path.starts_with('/') {
        true => pool.path.clone(),
        false => format!("DATA-DIR/{}", pool.path),
    }
}

/// The pool for a new volume: the one that is named, or the one named `default`, or the only one.
pub(super) fn pool_for(session: &mut Session, named: Option<&str>) -> Result<Pool, CodedError> {
    if let Some(named) = session.find_given(Kind::Pool, named)? {
        return session.fetch(&format!("/v1/pools/{}", segment(&named)));
    }
    let pools = session.client.list("/v1/pools?")?.items.into_iter();
    let mut pools = pools.map(read).collect::<Result<Vec<Pool>, _>>()?;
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
            Err(CodedError::new(ErrorCode::Usage, text).with_fix("specify one with --pool"))
        }
    }
}

/// Manage networks, the bridges that VMs attach to
#[derive(Args, Debug)]
pub(super) struct NetworkArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: NetworkCommand,
}

#[derive(Debug, Subcommand)]
enum NetworkCommand {
    /// Create a network
    Create {
        /// Network name: a-z, 0-9 and dashes
        name: String,
        /// Bridge name, the same on every node that has the network
        #[arg(long, value_name = "NAME", required_unless_present = "nat")]
        bridge: Option<String>,
        /// Create a NAT network on every node: VMs get an address, DNS, and access to whatever their node can reach.
        /// Requires nftables and daemons running as root
        #[arg(long, conflicts_with = "bridge")]
        nat: bool,
    },
    /// List networks
    #[command(visible_alias = "ls")]
    List,
    /// Delete a network that has no VMs attached; its bridge is kept
    #[command(visible_alias = "rm")]
    Delete {
        /// Network name or ID
        network: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl NetworkArgs {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            NetworkCommand::Create { name, bridge, .. } => {
                let request = CreateNetwork {
                    name: name.clone(),
                    bridge: bridge.clone().unwrap_or_else(|| BRIDGE.into()),
                };
                create_place(session, "network", name, &request)
            }
            NetworkCommand::List => {
                let columns = ["NAME", "BRIDGE", "NODES", "AGE"];
                session.list("/v1/networks", &columns, |network: &Network| {
                    let (name, bridge) = (network.name.clone(), network.bridge.clone());
                    vec![
                        name,
                        bridge,
                        names(&network.nodes, ","),
                        age(network.created),
                    ]
                })
            }
            NetworkCommand::Delete { network, confirm } => {
                delete(session, Kind::Network, network, *confirm)
            }
        })
    }
}

/// Creates a pool or a network, and waits until the nodes have checked whether they reach it, because the
/// next command may create a volume or a guest that needs it.
fn create_place<T: Serialize>(
    session: &mut Session,
    kind: &str,
    name: &str,
    request: &T,
) -> Result<(), CodedError> {
    let path = format!("/v1/{kind}s");
    let made = session.change(&Method::POST, &path, request)?;
    let path = format!("{path}/{}", segment(name));
    let deadline = Instant::now() + NODES_LOOK;
    while Instant::now() < deadline {
        let cluster: Result<ClusterStatus, _> = session.fetch("/v1/cluster");
        // The pool or network exists even if this request fails.
        let (Ok(cluster), Ok(found)) = (cluster, session.fetch::<Value>(&path)) else {
            break;
        };
        let ready = cluster.nodes.get("ready").copied().unwrap_or(0);
        if found["nodes"].as_array().map_or(0, Vec::len) as u64 >= ready {
            break;
        }
        thread::sleep(POLL);
    }
    session.done(&made, &format!("created {kind} {name}"))
}

/// Creates an object of `kind`.
pub(super) fn create<T: Serialize>(
    session: &mut Session,
    kind: &str,
    name: &str,
    request: &T,
) -> Result<(), CodedError> {
    let path = format!("/v1/{kind}s");
    let made = session.change(&Method::POST, &path, request)?;
    session.done(&made, &format!("created {kind} {name}"))
}

/// Deletes an object of `kind`.
pub(super) fn delete(
    session: &mut Session,
    kind: Kind,
    name: &str,
    confirm: Confirm,
) -> Result<(), CodedError> {
    let name = session.find(kind, name, Purpose::End)?;
    let left = match kind {
        Kind::Pool => "; its directory is kept",
        _ => "",
    };
    let kind = kind.name();
    confirm.ask(&format!("Delete {kind} {name}?"))?;
    let path = format!("/v1/{kind}s/{}", segment(&name));
    let deleted = session.client.change::<()>(&Method::DELETE, &path, None)?;
    session.done(&deleted, &format!("deleted {kind} {name}{left}"))
}
