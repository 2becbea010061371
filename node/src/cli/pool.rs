//! `godwit pool`.

use clap::{Subcommand, ValueEnum};
use godwit_proto::api::{CreatePool, Pool, PoolKind};
use godwit_proto::cluster;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::pool_space::PoolSpace;
use super::resource::{DEFAULT, Help, Listed, Managed, await_nodes, create};
use super::session::Session;
use super::text::{age, names, sign};
use super::vm::absolute;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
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
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum KindArg {
    /// Local storage: each node has separate files
    Local,
    /// Shared storage: all nodes see the same files
    Shared,
}

impl Managed for Pool {
    const HELP: Help = Help {
        about: "Manage storage pools, the directories that hold volumes as files",
        list: "List pools",
        delete: "Delete an empty pool; its directory is kept",
        placeholder: "POOL",
        name: "Pool name or ID",
    };
    const AFTER_DELETE: &str = "; its directory is kept";

    type Commands = Command;

    fn run(command: &Command, session: &mut Session) -> Result<(), CodedError> {
        let Command::Create { name, path, kind } = command;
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
        create(session, name, &request, || {
            await_nodes::<Pool>(session, name, |pool| pool.nodes.len());
        })
    }
}

impl Listed for Pool {
    const COLUMNS: &[&str] = &["NAME", "KIND", "PATH", "NODES", "AGE", "USED", "FREE"];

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
        let row = |pool: &Self| [pool.row(), space.columns(pool).into()].concat();
        pools.iter().map(row).collect()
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
            Err(CodedError::new(ErrorCode::Usage, text).with_fix("specify one with --pool"))
        }
    }
}
