//! The one request to `godwit rbd-helper` and its response, each a line of JSON on the socket that is the process's
//! standard output. Standard input is the file that the operation needs. Both ends run the same binary.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Key;

const MAX_LINE_BYTES: u64 = 4 << 20;
/// The last line in the log of a process whose VM has closed the disk.
pub(crate) const DETACHED: &str = "detached";

/// How to reach a Ceph pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Connection {
    /// The name of the pool in Ceph.
    pub pool: String,
    /// The Ceph user, without `client.`.
    pub user: String,
    /// Its key.
    pub key: Key,
    /// See [`Conf::options`](crate::Conf::options).
    pub options: BTreeMap<String, String>,
}

/// What the monitors report about a pool.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PoolStatus {
    /// The ID of the Ceph cluster.
    pub fsid: String,
    /// The Ceph pool that gets the data of new images, and that the figures describe. `None` if it is unknown.
    pub data_pool: Option<String>,
    /// The stored bytes, or 0 if Ceph has no statistics.
    pub used_bytes: u64,
    /// The bytes that still fit, or 0 if Ceph has no statistics.
    pub free_bytes: u64,
}

/// How a VM process uses an image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AttachOptions {
    /// The name of the image.
    pub image: String,
    /// The size of the disk. A smaller image is grown at boot.
    pub size_bytes: u64,
    /// The fencing token, which is higher for each later user of the image.
    pub token: u64,
    /// Whether writes are rejected. The previous writer is fenced regardless.
    pub read_only: bool,
    /// Whether the VM arrives by a migration, whose source still uses the image.
    pub incoming: bool,
    /// Whether a missing image is created.
    pub is_blank: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Operation {
    Status,
    Check {
        image: String,
    },
    Import {
        image: String,
    },
    Clone {
        base: String,
        image: String,
        size_bytes: u64,
    },
    CloneImage {
        source: String,
        image: String,
        max_ancestors: usize,
    },
    List {
        prefix: String,
    },
    ListMarks {
        prefix: String,
    },
    Mark {
        key: String,
        is_set: bool,
    },
    Remove {
        image: String,
    },
    FinishRemoval {
        image: String,
    },
    RemoveBase {
        base: String,
    },
    Rename {
        image: String,
        to: String,
    },
    Attach(AttachOptions),
}

/// A failure has a message and a fix.
pub(crate) type Response<T> = Result<T, (String, Option<String>)>;

pub(crate) fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    socket.write_all(&line)
}

pub(crate) fn receive<T: DeserializeOwned>(socket: &UnixStream) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(socket.take(MAX_LINE_BYTES)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
