//! Forms a cluster from a lab's nodes, with the commands that an operator uses.

use std::fs;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use godwit_proto::api::{ClusterStatus, CreatePool, NewPool, Pool, PoolKind};
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::codes::CodedError;
use godwit_system::unix_path;

use crate::{Ceph, Lab, failed};

/// The name of the pool that all nodes share, and of its directory.
pub const SHARED_POOL: &str = "shared-pool";
/// The name of a second local pool, and of its directory in each node's.
pub const SECOND_POOL: &str = "second-pool";
/// The name of the RBD pool, and of Ceph's directory.
pub const RBD_POOL: &str = "ceph";
/// A node tests its Ceph permissions before it creates an RBD pool.
const CREATE_POOL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_VOTERS: usize = 5;
const POOL_FILE_BYTES: u64 = 2 << 30;

/// The request for a file-backed pool.
#[must_use]
pub fn file_pool(name: &str, size_bytes: u64) -> NewPool {
    NewPool {
        name: name.into(),
        kind: PoolKind::Local,
        path: String::new(),
        rbd_pool: None,
        ceph: None,
        size_bytes: Some(size_bytes),
        direct_io: false,
        verify_reads: false,
    }
}

impl Lab {
    /// Creates and starts all nodes. Returns the cluster's status once all are ready, and as many vote as can.
    ///
    /// # Errors
    /// The nodes did not form a cluster.
    pub fn form(&mut self) -> Result<ClusterStatus, CodedError> {
        for index in 0..self.nodes.len() {
            self.set_up(index)?;
        }
        self.until_ready()
    }

    /// As [`Self::form`], and also creates [`SECOND_POOL`].
    ///
    /// # Errors
    /// As [`Self::form`], or the pool's directories cannot be created.
    pub fn form_with_second_pool(&mut self) -> Result<(), CodedError> {
        self.has_second_pool = true;
        self.form()?;
        self.claim_entry(SECOND_POOL)?;
        let path = self.dir().join(SECOND_POOL);
        let create = || {
            for dir in self.data_dirs() {
                fs::create_dir(dir.join(SECOND_POOL))?;
                fs::File::open(dir)?.sync_all()?;
            }
            // A local pool has the same path on all nodes, so each daemon resolves it to its own working directory. With a
            // mount namespace each, the nodes would keep each other's disks mounted during a power cut.
            symlink(format!("/proc/self/cwd/{SECOND_POOL}"), &path)
        };
        create().map_err(|error| failed("cannot create the second pool", &error))?;
        self.create_pool(&CreatePool {
            name: SECOND_POOL.into(),
            kind: PoolKind::Local,
            path: path.to_string_lossy().into(),
            rbd_pool: None,
            ceph: None,
        })
    }

    /// Replaces the unused pool `default` with a file-backed one, and waits until all nodes have it.
    ///
    /// # Errors
    /// A node has no [`Disk`](crate::Disk), with which its mounts would be removed, or cannot set up the file.
    pub fn use_pool_files(&mut self) -> Result<(), CodedError> {
        let count = self.nodes.len();
        if (0..count).any(|index| self.disk(index).is_none()) {
            let why = self
                .no_disks
                .as_deref()
                .unwrap_or("the nodes have no disks");
            return Err(failed("cannot use pool files", &why)
                .with_fix("run as root, on a host with loop devices"));
        }
        self.default_pool = self
            .until("the pool files are mounted", |lab| {
                let pools = lab.api(0).list::<Pool>().wait()?.items;
                let Some(pool) = pools.into_iter().find(|pool| pool.size_bytes.is_some()) else {
                    lab.api(0)
                        .create(&file_pool("default", POOL_FILE_BYTES))
                        .wait()?;
                    return Ok(None);
                };
                Ok(
                    match pool.status.into_iter().find_map(|status| status.failure) {
                        Some(failure) => Some(Err(CodedError::from(failure))),
                        None => (pool.nodes.len() == count).then_some(Ok(pool.path)),
                    },
                )
            })??
            .into();
        Ok(())
    }

    /// The directory of a local pool, relative to a node's.
    #[must_use]
    pub fn pool_dir(&self, name: &str) -> &Path {
        match name {
            SECOND_POOL => Path::new(SECOND_POOL),
            _ => &self.default_pool,
        }
    }

    /// Creates and starts a node that was added after [`Self::form`], and waits as that does.
    ///
    /// # Errors
    /// The node did not join the cluster.
    pub fn join(&mut self, index: usize) -> Result<ClusterStatus, CodedError> {
        self.set_up(index)?;
        self.until_ready()
    }

    /// The indexes of the workers.
    fn workers(&self) -> Range<usize> {
        let end = self.options.nodes.len();
        end.saturating_sub(self.options.workers)..end
    }

    /// The indexes of the nodes that are not workers, and so serve the whole API.
    #[must_use]
    pub fn api_nodes(&self) -> Vec<usize> {
        let nodes = 0..self.nodes.len();
        nodes
            .filter(|node| !self.workers().contains(node))
            .collect()
    }

    fn set_up(&mut self, index: usize) -> Result<(), CodedError> {
        self.create_node(index)?;
        self.start(index)?;
        self.until_listening(index)
    }

    fn until_ready(&self) -> Result<ClusterStatus, CodedError> {
        let count = self.nodes.len();
        let api_nodes = self.api_nodes();
        // The number of voters is always odd.
        let voters = (api_nodes.len().min(MAX_VOTERS) - 1) | 1;
        self.until("all nodes are ready", |lab| {
            let mut last = None;
            // A node that does not know the voters yet could not elect a leader.
            for &index in &api_nodes {
                let status = last.insert(lab.api(index).cluster_status().wait()?);
                if status.voters.len() != voters
                    || status.voters_changing
                    || status.nodes.get("ready") != Some(&(count as u64))
                {
                    return Ok(None);
                }
            }
            Ok(last)
        })
    }

    /// Waits until a node's daemon accepts connections.
    ///
    /// # Errors
    /// As [`Self::until`].
    pub fn until_listening(&self, index: usize) -> Result<(), CodedError> {
        let socket = self.socket(index);
        let connect = |_: &Self| Ok(unix_path::connect(&socket).ok().map(drop));
        self.until("the daemon is listening", connect)
    }

    /// Creates [`SHARED_POOL`], and waits until all nodes have all pools.
    ///
    /// # Errors
    /// The directory cannot be created, or as [`Self::until`].
    pub fn create_shared_pool(&mut self) -> Result<(), CodedError> {
        self.claim_entry(SHARED_POOL)?;
        let path = self.dir().join(SHARED_POOL);
        fs::create_dir(&path).map_err(|error| failed("cannot create the shared pool", &error))?;
        self.create_pool(&CreatePool {
            name: SHARED_POOL.into(),
            kind: PoolKind::Shared,
            path: path.to_string_lossy().into(),
            rbd_pool: None,
            ceph: None,
        })
    }

    /// Starts a [`Ceph`] cluster, creates [`RBD_POOL`] in it, and waits until all nodes have all pools.
    ///
    /// # Errors
    /// As [`Ceph::start`] and [`Self::until`].
    pub fn create_rbd_pool(&mut self) -> Result<(), CodedError> {
        self.claim_entry(RBD_POOL)?;
        let ceph = Ceph::start_at(&self.dir().join(RBD_POOL), self.ceph_site.take())?;
        let access = self.ceph.insert(ceph).access();
        self.create_pool(&CreatePool {
            name: RBD_POOL.into(),
            kind: PoolKind::Rbd,
            path: String::new(),
            rbd_pool: Some(Ceph::POOL.into()),
            ceph: Some(access.map_err(|error| failed("cannot read Ceph's files", &error))?),
        })
    }

    fn create_pool(&self, request: &CreatePool) -> Result<(), CodedError> {
        let count = self.nodes.len();
        self.until("the pools are available on all nodes", |lab| {
            let pools = lab.api(0).list::<Pool>().wait()?.items;
            if !pools.iter().any(|pool| pool.name == request.name) {
                lab.api(0)
                    .with_timeout(CREATE_POOL_TIMEOUT)
                    .create(request)
                    .wait()?;
                return Ok(None);
            }
            let everywhere = |pool: &Pool| pool.nodes.len() == count;
            Ok(pools.iter().all(everywhere).then_some(()))
        })
    }

    /// A token that admits one node.
    ///
    /// # Errors
    /// The first node has not been created.
    pub fn token(&self) -> Result<String, CodedError> {
        let mut create = self.command(0);
        create.args(["cluster", "token"]);
        Ok(self.run(0, &mut create, "")?.trim().into())
    }

    fn worker_token(&self) -> Result<String, CodedError> {
        self.until("the feature level allows workers", |lab| {
            let level = lab.api(0).cluster_status().wait()?.feature_level;
            Ok((level >= Some(FeatureLevel::COMMITTED.0)).then_some(()))
        })?;
        let mut create = self.command(0);
        create.args(["cluster", "token", "--worker"]);
        Ok(self.run(0, &mut create, "")?.trim().into())
    }

    fn create_node(&self, index: usize) -> Result<(), CodedError> {
        let (mut command, mut token) = (self.command(index), String::new());
        if index == 0 {
            command.args(["cluster", "init", "--cluster-name", &self.options.name]);
            command.args(self.options.fast_leases.then_some("--fast-leases"));
        } else {
            token = match self.workers().contains(&index) {
                true => self.worker_token()?,
                false => self.token()?,
            };
            command.args(["cluster", "join", "-"]);
        }
        let site = &self.nodes[index].site;
        command.args(["--name", &self.names()[index]]);
        command.args(["--listen", &site.listen.to_string()]);
        if let Some(advertise) = site.advertise {
            command.args(["--advertise", &advertise.to_string()]);
        }
        self.run(index, &mut command, &token).map(drop)
    }

    /// Runs a command on a node's data directory. Returns its output.
    fn run(&self, index: usize, command: &mut Command, input: &str) -> Result<String, CodedError> {
        let node = &self.nodes[index];
        let what = format!("cannot set up node {}", self.names()[index]);
        command.arg("--data-dir").arg(&node.dir);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let spawned = node.site.spawn(command.stdin(Stdio::piped()));
        let output = spawned.and_then(|mut child| {
            // A command that fails early closes its input, and its own message says more.
            let _ = (child.stdin.take()).map(|mut stdin| stdin.write_all(input.as_bytes()));
            child.wait_with_output()
        });
        let output = output.map_err(|error| failed(&what, &error))?;
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        match output.status.success() {
            true => Ok(text(&output.stdout)),
            false => Err(failed(&what, &text(&output.stderr).trim())),
        }
    }
}
