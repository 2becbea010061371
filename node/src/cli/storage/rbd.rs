//! The parts of the command line for Ceph RBD pools.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use godwit_proto::api::{CephAccess, Node, NodeState, Pool};
use godwit_proto::codes::CodedError;

use crate::cli::common::error::usage;
use crate::cli::common::resource::await_nodes;
use crate::cli::common::session::Session;

const MAX_FILE_BYTES: u64 = 64 << 10;

/// Run Ceph's client for the node daemon
#[derive(Args, Debug)]
pub(crate) struct RbdHelper {
    /// The node's data directory; it only identifies the process
    #[arg(long = "data-dir", value_name = "DIR")]
    _data_dir: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct CephArgs {
    /// Ceph configuration file on this machine (RBD pools only)
    #[arg(long, value_name = "FILE", requires = "keyring")]
    conf: Option<PathBuf>,
    /// Ceph keyring on this machine; the nodes store the key
    #[arg(long, value_name = "FILE", requires = "conf")]
    keyring: Option<PathBuf>,
    /// Ceph user [default: the only client in the keyring]
    #[arg(long, value_name = "NAME", requires = "keyring")]
    user: Option<String>,
}

impl CephArgs {
    /// Reads the files, if they are given.
    pub(crate) fn read(&self) -> Result<Option<CephAccess>, CodedError> {
        let (Some(conf), Some(keyring)) = (&self.conf, &self.keyring) else {
            return Ok(None);
        };
        Ok(Some(CephAccess {
            conf: read(conf)?,
            keyring: read(keyring)?,
            user: self.user.clone(),
        }))
    }
}

/// Gives the nodes more time to connect to a new RBD pool, and warns about those that have not.
pub(crate) fn warn_of_missing_nodes(session: &Session, name: &str) {
    await_nodes::<Pool>(&session.client, name, |pool| pool.nodes.len());
    let (Ok(pool), Ok(nodes)) = (
        session.get::<Pool>(name),
        session.client.list::<Node>().wait(),
    ) else {
        return;
    };
    let ready = nodes
        .items
        .into_iter()
        .filter(|node| node.state == NodeState::Ready && !node.witness);
    let missing = ready.filter(|node| pool.nodes.iter().all(|found| found.id != node.id));
    let names = missing.map(|node| node.name).collect::<Vec<_>>().join(", ");
    if !names.is_empty() {
        session.output.warn(&format!(
            "these nodes cannot access pool {name} yet: {names}; install librbd1 there, or see their logs"
        ));
    }
}

fn read(path: &Path) -> Result<String, CodedError> {
    let text = File::open(path).and_then(|file| io::read_to_string(file.take(MAX_FILE_BYTES + 1)));
    let text = text.and_then(|text| match text.len() as u64 > MAX_FILE_BYTES {
        true => Err(io::ErrorKind::FileTooLarge.into()),
        false => Ok(text),
    });
    text.map_err(|error| {
        usage(
            format!("cannot read {}: {error}", path.display()),
            "specify a readable text file of up to 64 KiB",
        )
    })
}
