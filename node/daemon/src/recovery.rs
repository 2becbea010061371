//! Disaster recovery of the cluster itself, while this node's daemon is stopped (CLU-67 to CLU-69).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::BASE64;
use godwit_control_plane::state::{State, not_found};
use godwit_peers::identity::{Certificates, Credentials, IdentityError};
use godwit_peers::peers::Peers;
use godwit_proto::api::ClusterDump;
use godwit_proto::cluster::{FeatureLevel, Node};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{DataRequest, PeerRequest, PeerResponse};
use godwit_proto::raft::{Member, StoreIdentity};
use godwit_raft::recovery;
use godwit_storage::Storage;
use godwit_system::udp::unspecified_like;
use serde::{Deserialize, Serialize};

use crate::config::{DataDir, NodeConfig};
use crate::host::clock::now_millis;
use crate::rpc::peer::peer_of;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The directories of a node that a cluster backup has, besides its configuration.
const SECRET_DIRS: [&str; 3] = ["identity", Storage::CEPH_KEYS, Storage::BACKUP_SECRETS];
const CONFIG: &str = "config.json";
/// Exists while a restore is incomplete.
const STAGING: &str = "restore.partial";

/// The cluster's state, and the identity and keys of the node that took the backup.
#[derive(Serialize, Deserialize)]
pub struct ClusterBackup {
    state: ClusterDump,
    /// In Base64, by their path in the data directory.
    files: BTreeMap<String, String>,
}

/// A recovery that has been checked, and has changed nothing yet.
pub struct Recovery {
    data: DataDir,
    identity: StoreIdentity,
    address: String,
    state: State,
    _lock: File,
    /// What it does, for the operator.
    pub summary: Vec<String>,
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> CodedError {
    move |error| {
        let text = format!("cannot access {}: {error}", path.display());
        CodedError::new(ErrorCode::Other, text)
            .with_fix("run this as root on the node, and check its free space")
    }
}

fn load_identity(data: &DataDir) -> Result<(Credentials, bool), CodedError> {
    let (credentials, authority) =
        Credentials::load(&data.identity()).map_err(|error| error.coded())?;
    Ok((credentials, authority.is_some()))
}

/// Returns the certificates in `data` with a generation above any that the node has had since the backup. Former nodes
/// would otherwise reject it, and never learn that they were removed (CLU-68).
fn supersede_certificate(data: &DataDir) -> Result<Certificates, IdentityError> {
    let (credentials, ca) = Credentials::load(&data.identity())?;
    let (own, ca) = (
        &credentials.certificates,
        ca.ok_or(IdentityError::NoAuthority)?,
    );
    // The clock outruns earlier restores of the same backup. The fixed step covers a clock that is wrong.
    let minutes = u32::try_from(now_millis().as_millis() / 60_000).unwrap_or(0);
    let generation = own.generation().saturating_add(1024).max(minutes);
    own.reissued(credentials.node, &ca, generation)
}

fn decode(text: &str) -> Result<Vec<u8>, CodedError> {
    BASE64
        .decode(text.as_bytes())
        .map_err(|error| CodedError::from_error(ErrorCode::SnapshotInvalid, &error))
}

impl ClusterBackup {
    /// Adds the files of the node in `data` to a `state` that its daemon has dumped.
    ///
    /// # Errors
    /// The node is not a member of that cluster, or does not have the CA key.
    pub fn new(data: &DataDir, state: ClusterDump) -> Result<Self, CodedError> {
        let (credentials, has_ca_key) = load_identity(data)?;
        let mut backup = Self {
            state,
            files: BTreeMap::new(),
        };
        if !has_ca_key
            || backup
                .state()?
                .node(credentials.node)
                .is_none_or(Node::is_witness)
        {
            let text = "this node lacks the CA key, is a witness, or is not the daemon's";
            return Err(CodedError::new(ErrorCode::WrongState, text).with_fix(
                "run this on a voter that can run VMs, with its --data-dir and --socket",
            ));
        }
        let mut names = vec![CONFIG.to_owned()];
        for dir in SECRET_DIRS
            .into_iter()
            .filter(|dir| data.path().join(dir).exists())
        {
            for entry in fs::read_dir(data.path().join(dir)).map_err(failed(data.path()))? {
                let name = entry.map_err(failed(data.path()))?.file_name();
                names.push(format!("{dir}/{}", name.to_string_lossy()));
            }
        }
        for name in names {
            let path = data.path().join(&name);
            let content = fs::read(&path).map_err(failed(&path))?;
            backup.files.insert(name, BASE64.encode(&content));
        }
        Ok(backup)
    }

    fn state(&self) -> Result<State, CodedError> {
        let chunks = self.state.chunks.iter().map(|chunk| decode(chunk));
        recovery::decode(&chunks.collect::<Result<Vec<_>, _>>()?)
    }

    /// The name of the cluster.
    ///
    /// # Errors
    /// The state is damaged.
    pub fn cluster_name(&self) -> Result<String, CodedError> {
        Ok(self.state()?.settings().meta.name.clone())
    }

    /// Recreates the node in `data` as the cluster's only one, with all VMs stopped. No volume or image is deleted.
    ///
    /// # Errors
    /// The directory has a cluster state or another node, or cannot be written.
    pub async fn restore(&self, data: &DataDir) -> Result<Vec<String>, CodedError> {
        let (mut state, lock) = (self.state()?, crate::lock(data)?);
        let is_other_node = self.files.iter().any(|(name, content)| {
            name.starts_with("identity/")
                && name.ends_with("key")
                && fs::read(data.path().join(name))
                    .is_ok_and(|found| BASE64.encode(&found) != *content)
        });
        let staging = data.path().join(STAGING);
        // No daemon can have used the store of a restore that has not written its configuration.
        let was_interrupted = staging.exists() && !data.config().exists();
        if data.replica().exists() && !was_interrupted || is_other_node {
            let text = format!(
                "{} has a cluster state, or belongs to another node",
                data.path().display()
            );
            let fix = "if its state is intact, use `godwit cluster recover`; otherwise move its `replica` directory away, or use an empty data directory";
            return Err(CodedError::new(ErrorCode::AlreadyExists, text).with_fix(fix));
        }
        if data.replica().exists() {
            // From here on, any failure leaves a directory that the next attempt accepts.
            let kept = data.previous_stores();
            create_private_dir(&kept)
                .and_then(|()| {
                    tempfile::Builder::new()
                        .prefix("interrupted-")
                        .tempdir_in(&kept)
                })
                .and_then(|dir| fs::rename(data.replica(), dir.keep()))
                .and_then(|()| File::open(data.path())?.sync_all())
                .map_err(failed(&kept))?;
        }
        // The configuration comes last: without it, no daemon starts with an empty state.
        let _ = fs::remove_dir_all(&staging);
        for (name, content) in &self.files {
            let is_known = name == CONFIG
                || name
                    .split_once('/')
                    .is_some_and(|(dir, file)| SECRET_DIRS.contains(&dir) && !file.contains('/'));
            let path = staging.join(name);
            if is_known {
                write_secret(&path, &decode(content)?).map_err(failed(&path))?;
            }
        }
        let staged = DataDir::untouched(&staging);
        let (credentials, _) = load_identity(&staged)?;
        let certificates = supersede_certificate(&staged).map_err(|error| error.coded())?;
        let has_config = data.config().exists();
        let config = NodeConfig::load(if has_config { data } else { &staged })?;
        let mut lost = BTreeSet::from_iter(state.nodes().map(|node| node.id));
        lost.remove(&credentials.node);
        let responses = probe(data, &config, &credentials, &state).await;
        let fix = "the cluster still exists: join this host to it as a new node, or use `godwit cluster recover` there";
        let checked = responses.and_then(|responses| check_off(&state, &lost, &responses, fix));
        // It has the CA key.
        checked.inspect_err(|_| drop(fs::remove_dir_all(&staging)))?;
        let mut summary = remove(&mut state, &lost, true)?;
        if let Some(kept) = set_images_aside(data, &state).map_err(failed(&data.images()))? {
            summary.push(format!(
                "images that are newer than the backup were moved to {}; import them again",
                kept.display()
            ));
        }
        let identity = StoreIdentity {
            cluster: credentials.cluster(),
            node: credentials.node,
        };
        for name in self.files.keys().filter(|name| *name != CONFIG) {
            let path = data.path().join(name);
            if staging.join(name).is_file() && !path.exists() {
                move_secret(&staging.join(name), &path).map_err(failed(&path))?;
            }
        }
        // This also replaces newer certificates, which may be from a CA that the restored state does not know.
        certificates
            .save(&data.identity())
            .map_err(|error| error.coded())?;
        Recovery {
            data: data.clone(),
            identity,
            address: config.address(),
            state,
            _lock: lock,
            summary: Vec::new(),
        }
        .apply()
        .await?;
        config.save(data)?;
        fs::remove_dir_all(&staging).map_err(failed(&staging))?;
        Ok(summary)
    }
}

/// Called when a daemon has found its configuration. From then on its store is not that of an interrupted restore.
pub(crate) fn forget_restore(data: &DataDir) {
    // There usually is none.
    let _ = fs::remove_dir_all(data.path().join(STAGING));
}

fn write_secret(path: &Path, content: &[u8]) -> io::Result<()> {
    let dir = path.parent().unwrap_or(path);
    create_private_dir(dir)?;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content)?;
    file.sync_all()?;
    File::open(dir)?.sync_all()
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// A copy could be left half written under its final name.
fn move_secret(from: &Path, to: &Path) -> io::Result<()> {
    let dir = to.parent().unwrap_or(to);
    create_private_dir(dir)?;
    fs::rename(from, to)?;
    File::open(dir)?.sync_all()
}

/// The other nodes that respond, each with the revision of its state if it reports that.
async fn probe(
    data: &DataDir,
    config: &NodeConfig,
    credentials: &Credentials,
    state: &State,
) -> Result<BTreeMap<NodeId, Option<u64>>, CodedError> {
    let any = unspecified_like(config.listen);
    let peers = Peers::bind(any, credentials)?
        .with_addresses(config.renumbered.clone(), data.known_addresses());
    let others = state
        .nodes()
        .filter(|node| node.id != credentials.node)
        .map(|node| peer_of(state, node.id))
        .collect::<Result<Vec<_>, _>>()?;
    let probes = others.iter().map(async |peer| {
        // Every release knows the first request.
        let call = async |request| peers.call(peer, &request, PROBE_TIMEOUT).await;
        call(PeerRequest::NodeUsage).await.ok()?;
        match call(PeerRequest::Data(Box::new(DataRequest::Revision))).await {
            Ok(PeerResponse::Text(Some(text))) => Some((peer.id, text.parse().ok())),
            _ => Some((peer.id, None)),
        }
    });
    let responses = futures_util::future::join_all(probes).await;
    Ok(responses.into_iter().flatten().collect())
}

fn check_off(
    state: &State,
    lost: &BTreeSet<NodeId>,
    responses: &BTreeMap<NodeId, Option<u64>>,
    fix: &str,
) -> Result<(), CodedError> {
    let alive = state
        .nodes()
        .filter(|node| lost.contains(&node.id) && responses.contains_key(&node.id));
    match Vec::from_iter(alive.map(|node| &*node.meta.name)).join(", ") {
        names if names.is_empty() => Ok(()),
        names => Err(CodedError::new(
            ErrorCode::WrongState,
            format!("these nodes would be removed, but they respond: {names}"),
        )
        .with_fix(fix)),
    }
}

/// Moves the images that `state` lacks to where the daemon does not delete them, and returns that directory if there are any.
fn set_images_aside(data: &DataDir, state: &State) -> io::Result<Option<PathBuf>> {
    let (kept, mut has_moved) = (data.previous_stores().join("images"), false);
    for entry in fs::read_dir(data.images()).into_iter().flatten() {
        let entry = entry?;
        let id = entry.file_name().to_string_lossy().parse();
        if id.is_ok_and(|id| state.image(id).is_none()) {
            create_private_dir(&kept)?;
            fs::rename(entry.path(), kept.join(entry.file_name()))?;
            has_moved = true;
        }
    }
    Ok(has_moved.then_some(kept))
}

/// Removes the `lost` nodes from `state`, and describes the consequences.
fn remove(
    state: &mut State,
    lost: &BTreeSet<NodeId>,
    stops_vms: bool,
) -> Result<Vec<String>, CodedError> {
    let list = |what: &str, names: Vec<&str>| {
        (!names.is_empty()).then(|| format!("{what}: {}", names.join(", ")))
    };
    let nodes = state.nodes().filter(|node| lost.contains(&node.id));
    let guests = state.guests().filter(|guest| {
        guest
            .ownership
            .hosts()
            .any(|node| stops_vms || lost.contains(&node))
    });
    let volumes = state.volumes().filter(|volume| {
        volume.node.is_some() && volume.current_nodes().all(|node| lost.contains(&node))
    });
    let summary = [
        list(
            "nodes that are removed for good",
            nodes.map(|node| &*node.meta.name).collect(),
        ),
        list(
            "VMs that count as stopped",
            guests.map(|guest| &*guest.meta.name).collect(),
        ),
        list(
            "volumes with no current copy on the remaining nodes",
            volumes.map(|volume| &*volume.meta.name).collect(),
        ),
    ];
    state
        .recover(lost, stops_vms, now_millis())
        .map_err(|refusal| refusal.to_coded_error())?;
    Ok(summary.into_iter().flatten().collect())
}

impl Recovery {
    /// Plans the recovery of the cluster on the node in `data`, without the nodes with these names.
    ///
    /// # Errors
    /// The daemon is running, a lost node responds, or the cluster does not need a recovery.
    pub async fn plan(data: &DataDir, lost: &[String]) -> Result<Self, CodedError> {
        let lock = crate::lock(data)?;
        crate::membership::lockout::check(data)?;
        let (config, (credentials, has_ca_key)) = (NodeConfig::load(data)?, load_identity(data)?);
        if credentials.node.is_worker() {
            return Err(
                CodedError::new(ErrorCode::Denied, "a worker cannot recover a cluster").with_fix(
                    "run this on a node that is not a worker, or use `godwit cluster restore`",
                ),
            );
        }
        let identity = StoreIdentity {
            cluster: credentials.cluster(),
            node: credentials.node,
        };
        let (mut state, voters) = recovery::read(&data.replica(), identity).await?;
        let refuse = |text: String, fix: &str| {
            Err(CodedError::new(ErrorCode::WrongState, text).with_fix(fix))
        };
        let lost: BTreeSet<NodeId> = lost
            .iter()
            .map(|name| {
                // A name may look like an ID. The ID takes precedence, as in the API.
                let by_id = name.parse().ok().and_then(|id| state.node(id));
                let node = by_id.or_else(|| state.node_named(name));
                node.map(|node| node.id)
                    .ok_or_else(|| not_found::<Node>(name))
            })
            .collect::<Result<_, _>>()?;
        let names = voters
            .iter()
            .filter_map(|id| Some(&*state.node(*id)?.meta.name));
        let names = Vec::from_iter(names).join(", ");
        if lost.contains(&identity.node)
            || !voters.contains(&identity.node) && state.nodes().len() > lost.len() + 1
        {
            return refuse(
                format!("this node is named as lost, or is not one of the voters ({names})"),
                "run this on a voter that has survived; if none has, name all other nodes as lost",
            );
        }
        let survives = |voter: &&NodeId| state.node(**voter).is_some() && !lost.contains(*voter);
        if voters.iter().filter(survives).count() * 2 > voters.len() {
            return refuse(
                format!("a majority of the voters ({names}) is not named as lost"),
                "start those voters, and then remove the lost nodes with `godwit node remove --force`",
            );
        }
        let responses = probe(data, &config, &credentials, &state).await?;
        let fix = "power them off, or start this node's daemon again: the cluster may not need a recovery";
        check_off(&state, &lost, &responses, fix)?;
        let mut doubts = Vec::new();
        for node in state
            .nodes()
            .filter(|node| node.id != identity.node && !lost.contains(&node.id))
        {
            let (name, is_voter) = (&node.meta.name, voters.contains(&node.id));
            match responses.get(&node.id) {
                None => {
                    return refuse(
                        format!("node {name} is not named as lost, but does not respond"),
                        "start its daemon, because it may know more than this node; or name it as lost",
                    );
                }
                Some(Some(revision)) if *revision <= state.revision().get() => {}
                // Its replicas may have writes that this node's state would overwrite.
                Some(Some(_)) if is_voter => {
                    return refuse(
                        format!("node {name} has a newer state than this node"),
                        "run this command there; if that was done, just start this node's daemon",
                    );
                }
                Some(None) if is_voter && state.feature_level() >= FeatureLevel::COMMITTED => {
                    return refuse(
                        format!("node {name} has not reported its state"),
                        "try again, or check its log",
                    );
                }
                Some(_) => doubts.push(format!(
                    "node {name} may have a newer state, which is discarded"
                )),
            }
        }

        let mut summary = vec![format!(
            "this node's state is at revision {}",
            state.revision()
        )];
        summary.extend(remove(&mut state, &lost, false)?);
        summary.extend(doubts);
        if !has_ca_key {
            summary.push("this node lacks the CA key, so no new node can join; `godwit cluster restore` brings the key back".into());
        }
        if state.feature_level() < FeatureLevel::COMMITTED {
            summary.push(
                "removed nodes that run an earlier release do not lock themselves out".into(),
            );
        }
        Ok(Self {
            data: data.clone(),
            identity,
            address: config.address(),
            state,
            _lock: lock,
            summary,
        })
    }

    /// Replaces the node's store, and returns where the previous one is kept.
    ///
    /// # Errors
    /// The new store cannot be written. The previous one is still in place.
    pub async fn apply(self) -> Result<PathBuf, CodedError> {
        let (store, kept) = (self.data.replica(), self.data.previous_stores());
        let new = kept.join(format!(
            "{}-{}",
            self.state.now().as_millis(),
            std::process::id()
        ));
        create_private_dir(&kept).map_err(failed(&kept))?;
        let member = Member {
            id: self.identity.node,
            address: self.address,
        };
        recovery::write(&new, self.identity, &self.state, member).await?;
        crate::store_swap::swap(&store, &new).map_err(failed(&store))?;
        [&kept, self.data.path()]
            .into_iter()
            .try_for_each(|dir| File::open(dir)?.sync_all())
            .map_err(failed(&kept))?;
        Ok(new)
    }
}
