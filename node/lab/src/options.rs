//! What a lab consists of.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Where a lab keeps its files.
#[derive(Clone, Debug)]
pub enum Place {
    /// In this directory, which is created if it is missing.
    At(PathBuf),
    /// In a new directory below this one.
    Below(PathBuf),
}

/// The settings of a lab.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `godwit` binary.
    pub program: PathBuf,
    /// Further options of `godwit node`.
    pub daemon_options: Vec<String>,
    /// The name of the cluster.
    pub name: String,
    /// The names of the nodes. [`Lab::add_node`](crate::Lab::add_node) adds nodes on a network that the caller has set up.
    pub nodes: Vec<String>,
    /// How many of the last nodes join as workers. The first node cannot be one.
    pub workers: usize,
    /// Where the files are.
    pub place: Place,
    /// Whether leases last 3 s instead of 10 s.
    pub fast_leases: bool,
    /// Whether Raft sends a third of its heartbeats, and waits three times as long before an election.
    pub relaxed_raft: bool,
    /// Whether the nodes offer Secure Boot, for which each daemon decompresses the host's firmware as it starts.
    pub secure_boot: bool,
    /// Whether the network and the disks can be made to fail. Such a lab cannot outlive its creator.
    pub faults: bool,
    /// The nodes whose files are on XFS, where copies share blocks. This requires root, and such a lab cannot outlive its creator.
    pub xfs_nodes: Vec<String>,
    /// Whether Ctrl-C interrupts waits instead of killing the program.
    pub interruptible: bool,
}

impl Options {
    /// Nodes with fast leases on loopback, in the temporary directory.
    #[must_use]
    pub fn new(program: impl Into<PathBuf>, name: &str, nodes: &[&str]) -> Self {
        Self {
            program: program.into(),
            daemon_options: Vec::new(),
            name: name.into(),
            nodes: nodes.iter().map(|&name| name.into()).collect(),
            workers: 0,
            place: Place::Below(std::env::temp_dir()),
            fast_leases: true,
            relaxed_raft: false,
            secure_boot: true,
            faults: false,
            xfs_nodes: Vec::new(),
            interruptible: false,
        }
    }
}

/// A place for a node that the caller has set up.
#[derive(Clone, Debug)]
pub struct Host {
    /// The address on which the node listens.
    pub listen: SocketAddr,
    /// The words that run `godwit` there, such as `nsenter --net=PATH /usr/bin/godwit`.
    pub command: Vec<OsString>,
}
