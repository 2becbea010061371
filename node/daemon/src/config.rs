//! The configuration of a node, and the paths of its files.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use godwit_control_plane::state::check_identity;
use godwit_peers::peers::Renumbering;
use godwit_proto::cluster::Pool;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_storage::{Layout, Storage};
use godwit_vmm::processor::ProcessorChoice;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::dashboard;
use crate::membership::record::MembershipRecord;
use crate::vms::host_shutdown;
use godwit_system::{address, encoding};

const CONFIG: &str = "config.json";
/// The bit of directories that all users share (`S_ISVTX` of inode(7)).
const EVERYBODY_S: u32 = 0o1000;
/// The settings of a node. They are read at each start of the daemon, and can be edited in between.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The node's name, unique in the cluster.
    pub name: String,
    /// The UDP address for traffic from other nodes.
    pub listen: SocketAddr,
    /// The host and port at which other nodes reach the node. The default is `listen`.
    #[serde(default)]
    pub advertise: Option<String>,
    /// The new IP addresses of nodes, by their old ones. `godwit cluster renumber` writes this field. Versions `249b1025`
    /// and `0126b1b` reject it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub renumbered: Renumbering,
    /// The TCP address of the API over TLS. Off by default.
    #[serde(default)]
    pub listen_api: Option<SocketAddr>,
    /// The TCP address of the metrics endpoint, which has no authentication. Off by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_metrics: Option<SocketAddr>,
    /// The dashboard over HTTPS. Versions `249b1025` and `0126b1b` reject this field.
    #[serde(default, skip_serializing_if = "dashboard::Settings::is_default")]
    pub dashboard: dashboard::Settings,
    /// The failure domain: nodes in the same one may fail together. Empty if the node is in none.
    #[serde(default)]
    pub failure_domain: String,
    /// The labels that the node gets when it joins.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The allowed paths for pools, kernels and initrds. If absent, the default paths are allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest_files: Option<Vec<PathBuf>>,
    /// What happens to the node's VMs when the host shuts down. Versions `249b1025` and `0126b1b` reject this field.
    #[serde(default, skip_serializing_if = "host_shutdown::Settings::is_default")]
    pub host_shutdown: host_shutdown::Settings,
    /// Whether the node is a witness, which can vote but runs no VMs. `godwit cluster join --witness` writes this field,
    /// and it cannot be changed afterwards.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The cluster to create. Only set on its first node.
    #[serde(default)]
    pub makes_cluster: Option<NewCluster>,
    /// The processor that runs the node's guests. The daemon's options set this value; the file does not have it.
    #[serde(skip)]
    pub processor: ProcessorChoice,
}

/// The settings of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewCluster {
    /// The name of the cluster.
    pub name: String,
    /// Use 3 s leases that are renewed every second, instead of 10 s leases that are renewed every 2 s.
    pub fast_leases: bool,
}

impl NodeConfig {
    /// The JSON schema of the file, from which its reference page is generated.
    #[must_use]
    pub fn schema() -> serde_json::Value {
        schemars::schema_for!(Self).into()
    }

    /// Returns the host and port at which other nodes reach the node.
    #[must_use]
    pub fn address(&self) -> String {
        self.advertise
            .clone()
            .unwrap_or_else(|| self.listen.to_string())
    }

    /// Reads the configuration.
    ///
    /// # Errors
    /// There is no configuration, or it is not valid.
    pub fn load(data: &DataDir) -> Result<Self, CodedError> {
        let path = data.0.join(CONFIG);
        let text = fs::read(&path).map_err(|error| {
            let text = format!("cannot read {}: {error}", path.display());
            CodedError::new(ErrorCode::Usage, text).with_fix(
                "set up this host as a node first with `godwit cluster init` or `godwit cluster join`",
            )
        })?;
        let wrong = |error: &dyn std::fmt::Display| {
            let text = format!("{}: {error}", path.display());
            CodedError::new(ErrorCode::ConfigInvalid, text).with_fix("correct the file")
        };
        let text = encoding::decode(&text).map_err(|error| wrong(&error))?;
        let mut json = serde_json::Deserializer::from_str(&text);
        let config: Self =
            serde_path_to_error::deserialize(&mut json).map_err(|error| wrong(&error))?;
        json.end().map_err(|error| wrong(&error))?;
        let labels = config.labels.iter().map(|(key, value)| (&**key, &**value));
        check_identity(&config.name, &labels.collect(), &config.failure_domain)
            .map_err(|error| wrong(&error))?;
        Ok(config)
    }

    /// Checks whether other nodes can reach this node. A node that is alone in its cluster runs all the same.
    ///
    /// # Errors
    /// Other nodes cannot use the address that this node advertises.
    pub fn check_address(&self, data: &DataDir) -> Result<(), CodedError> {
        let port = Some(self.listen.port());
        let told = self.address();
        let told = address::of_other(&told).unwrap_or(told);
        address::check_reachable(&told, port).map_err(|error| {
            let field = match self.advertise {
                Some(_) => "advertise",
                None => "listen",
            };
            let text = format!("{}: {field}: {error}", data.0.join(CONFIG).display());
            CodedError::new(ErrorCode::ConfigInvalid, text).with_fix(error.fix())
        })
    }

    /// Writes the configuration.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, data: &DataDir) -> Result<(), CodedError> {
        let path = data.0.join(CONFIG);
        let text = serde_json::to_vec_pretty(self).expect("names are strings");
        crate::vms::ledger::replace(&path, &text).map_err(|error| {
            let text = format!("cannot write {}: {error}", path.display());
            CodedError::new(ErrorCode::Other, text).with_fix("check the data directory")
        })
    }
}

/// The data directory of a node.
#[derive(Clone, Debug)]
pub struct DataDir(PathBuf);

impl DataDir {
    /// The file with the last addresses of the nodes' names.
    pub(crate) fn known_addresses(&self) -> PathBuf {
        self.0.join("known-addresses.json")
    }

    /// Opens the directory at `path`. It is created if it is missing, and other users lose their access to it.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(path: &Path) -> Result<Self, CodedError> {
        let failed = |error: std::io::Error| {
            let text = format!(
                "cannot use {} as the data directory: {error}",
                path.display()
            );
            CodedError::new(ErrorCode::Other, text)
                .with_fix("choose another directory with --data-dir")
        };
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(path).map_err(failed)?;
        let path = path.canonicalize().map_err(failed)?;
        let data = Self(path);
        data.close();
        Ok(data)
    }

    /// Closes the directory to other users, who could read keys and consoles there. If it is shared by all users, like
    /// `/tmp`, or belongs to another user, only the node's own directories in it are closed.
    fn close(&self) {
        let is_everybody_s = |found: fs::Metadata| found.permissions().mode() & EVERYBODY_S != 0;
        let closed = match fs::metadata(&self.0).is_ok_and(is_everybody_s) {
            true => false,
            false => close(&self.0).is_ok(),
        };
        let own = self.own().into_iter().filter(|path| path.is_dir());
        for path in own.filter(|_| !closed) {
            if let Err(error) = close(&path) {
                tracing::warn!(%error, path = %path.display(), "cannot restrict the permissions of a directory");
            }
        }
    }

    /// The directory at `path` for those who only look: nothing is created, and no permission changed.
    #[must_use]
    pub fn untouched(path: &Path) -> Self {
        Self(path.into())
    }

    /// Opens the data directory of an existing node.
    ///
    /// # Errors
    /// There is no node in the directory.
    pub fn existing(path: &Path) -> Result<Self, CodedError> {
        if !path.join(CONFIG).exists() {
            let text = format!("{} is not a node data directory", path.display());
            return Err(CodedError::new(ErrorCode::NotFound, text).with_fix(
                "create a node with `godwit cluster init` or `godwit cluster join`, or specify the correct directory \
                 with --data-dir",
            ));
        }
        Self::open(path)
    }

    /// The path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Whether the node of this directory has left its cluster, according to its files.
    ///
    /// # Errors
    /// The file of the node's membership is damaged or cannot be read.
    pub fn has_left(&self) -> Result<bool, CodedError> {
        Ok(MembershipRecord::load(&self.membership())? == MembershipRecord::Left)
    }

    /// Removes the files of a node that has left its cluster. Can be repeated after a failure.
    ///
    /// # Errors
    /// There are guest processes left, or a file cannot be removed.
    pub fn clear(&self) -> Result<(), CodedError> {
        let failed = |path: &Path, error: &std::io::Error| {
            let text = format!("cannot remove {}: {error}", path.display());
            CodedError::new(ErrorCode::Other, text).with_fix("choose another directory")
        };
        let is_gone = |result: std::io::Result<()>| match result {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
        let layout = self.storage_layout();
        Storage::release_default_pool(&layout).map_err(|error| failed(&self.volumes(), &error))?;
        // The directory is empty unless guest processes are left.
        let guests = self.guests();
        is_gone(fs::remove_dir(&guests)).map_err(|error| failed(&guests, &error))?;
        Storage::delete_image_store(&layout).map_err(|error| failed(&self.images(), &error))?;
        for dir in [
            self.shutdown(),
            self.replica(),
            self.replica_servers(),
            self.forwarder(),
            self.tokens(),
            self.0.join(godwit_storage::Storage::CEPH_KEYS),
            self.0.join(godwit_storage::Storage::BACKUP_SECRETS),
            self.change_records(),
            self.serial_logs(),
            self.history(),
            // The next cluster of this directory must not read it.
            self.audit_log(),
            self.dashboard(),
            self.alerts(),
            self.identity(),
        ] {
            is_gone(fs::remove_dir_all(&dir)).map_err(|error| failed(&dir, &error))?;
        }
        // Remove these last: they say that there is something to clear.
        for file in [self.ledger(), self.membership()] {
            is_gone(fs::remove_file(&file)).map_err(|error| failed(&file, &error))?;
        }
        Ok(())
    }

    /// All paths that belong to the node. Other files in the directory belong to its users.
    #[must_use]
    pub fn own(&self) -> Vec<PathBuf> {
        vec![
            self.0.join(CONFIG),
            self.identity(),
            self.tokens(),
            self.replica(),
            self.guests(),
            self.forecasts(),
            self.replica_servers(),
            self.forwarder(),
            self.shutdown(),
            self.ledger(),
            self.membership(),
            self.lock(),
            self.images(),
            self.volumes(),
            self.0.join(Pool::FILES_DIR),
            self.jobs(),
            self.change_records(),
            self.serial_logs(),
            self.history(),
            self.audit_log(),
            self.dashboard(),
            self.alerts(),
            self.lockout(),
            self.previous_stores(),
            self.0.join(godwit_storage::Storage::BACKUP_SECRETS),
        ]
    }

    /// The file of the node's settings.
    #[must_use]
    pub fn config(&self) -> PathBuf {
        self.0.join(CONFIG)
    }

    /// The directory of the node's identity.
    #[must_use]
    pub fn identity(&self) -> PathBuf {
        self.0.join("identity")
    }

    /// The directory of the alerts that the node has sent without a quorum.
    #[must_use]
    pub fn alerts(&self) -> PathBuf {
        self.0.join("sent-alerts")
    }

    /// The directory of the dashboard's self-signed certificate.
    #[must_use]
    pub fn dashboard(&self) -> PathBuf {
        self.0.join("dashboard")
    }

    /// The directory of unused join tokens.
    #[must_use]
    pub fn tokens(&self) -> PathBuf {
        self.0.join("join-tokens")
    }

    /// The directory of the replica's log and state.
    #[must_use]
    pub fn replica(&self) -> PathBuf {
        self.0.join("replica")
    }

    /// The directory with a subdirectory for each guest process.
    #[must_use]
    pub fn guests(&self) -> PathBuf {
        self.0.join("guests")
    }

    /// The directory with a subdirectory for each process that waits for a forecast.
    #[must_use]
    pub fn forecasts(&self) -> PathBuf {
        self.0.join("forecasts")
    }

    /// The directory that lists the copies of memory that this node retains for prepared drains.
    #[must_use]
    pub fn prepared_memory(&self) -> PathBuf {
        self.0.join("prepared-memory")
    }

    /// The directory of the processes that serve the replicas of volumes.
    #[must_use]
    pub fn replica_servers(&self) -> PathBuf {
        self.0.join("replica-servers")
    }

    /// The directory of the process that forwards the NAT network's traffic.
    #[must_use]
    pub fn forwarder(&self) -> PathBuf {
        self.0.join("forwarder")
    }

    /// The directory with the records of a [host shutdown](host_shutdown).
    #[must_use]
    pub fn shutdown(&self) -> PathBuf {
        self.0.join("shutdown")
    }

    /// The file of the agent's ledger.
    #[must_use]
    pub fn ledger(&self) -> PathBuf {
        self.0.join("ledger")
    }

    /// The file of the node's membership record.
    #[must_use]
    pub fn membership(&self) -> PathBuf {
        self.0.join("standing")
    }

    /// The directory of disk images. Its name is not `images`, which people give to pools.
    #[must_use]
    pub fn images(&self) -> PathBuf {
        self.0.join("disk-images")
    }

    /// The directory of the node's own pool, [`Pool::IN_DATA_DIR`]. People give other names to their pools, which may be
    /// beside it.
    #[must_use]
    pub fn volumes(&self) -> PathBuf {
        self.0.join(Pool::IN_DATA_DIR)
    }

    /// The scratch space of running jobs.
    pub(crate) fn jobs(&self) -> PathBuf {
        self.0.join("running-jobs")
    }

    /// The records of what exited VM processes have written.
    pub(crate) fn change_records(&self) -> PathBuf {
        self.0.join("changed-blocks")
    }

    /// The directory of the serial logs of VM processes that have exited.
    pub(crate) fn serial_logs(&self) -> PathBuf {
        self.0.join("serial-logs")
    }

    /// The directory of the stored history.
    pub(crate) fn history(&self) -> PathBuf {
        self.0.join("history")
    }

    /// The directory of the audit log.
    pub(crate) fn audit_log(&self) -> PathBuf {
        self.0.join("audit-log")
    }

    /// The file that exists if a recovery has removed this node.
    pub(crate) fn lockout(&self) -> PathBuf {
        self.0.join("locked-out")
    }

    /// The stores that recoveries have replaced.
    pub(crate) fn previous_stores(&self) -> PathBuf {
        self.0.join("replica-before-recovery")
    }

    /// The locations that [`Storage`] uses or must protect.
    pub(crate) fn storage_layout(&self) -> Layout {
        Layout {
            data_dir: self.0.clone(),
            default_pool: self.volumes(),
            images: self.images(),
            reserved: self.own(),
        }
    }

    /// The lock file, which is locked while a daemon runs here.
    #[must_use]
    pub fn lock(&self) -> PathBuf {
        self.0.join("lock")
    }
}

/// Closes a directory to all users but its owner, and logs it if it was open to others.
fn close(path: &Path) -> std::io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode() & 0o7777;
    if mode & 0o077 != 0 {
        fs::set_permissions(path, fs::Permissions::from_mode(0o700))?;
        let path = path.display();
        tracing::warn!("restricted access to {path}: changed its mode from {mode:04o} to 0700");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::data_dir;

    fn config() -> NodeConfig {
        NodeConfig {
            name: "a".into(),
            listen: "192.0.2.7:7400".parse().unwrap(),
            advertise: None,
            listen_api: Some("192.0.2.7:7443".parse().unwrap()),
            listen_metrics: Some("192.0.2.7:7480".parse().unwrap()),
            dashboard: dashboard::Settings::default(),
            renumbered: std::collections::BTreeMap::new(),
            failure_domain: "rack-1".into(),
            labels: [("zone".into(), "north".into())].into(),
            guest_files: Some(vec!["/srv".into()]),
            host_shutdown: host_shutdown::Settings::default(),
            witness: false,
            makes_cluster: Some(NewCluster {
                name: "lab".into(),
                fast_leases: true,
            }),
            processor: ProcessorChoice::default(),
        }
    }

    #[test]
    fn a_configuration_is_read_as_it_was_written_and_unknown_fields_are_named() {
        let (_dir, data) = data_dir();
        assert!(NodeConfig::load(&data).is_err());
        config().save(&data).unwrap();
        assert_eq!(NodeConfig::load(&data).unwrap(), config());
        assert_eq!(config().address(), "192.0.2.7:7400");
        let path = data.config();
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replace("failure_domain", "failure_demain")).unwrap();
        let error = NodeConfig::load(&data).unwrap_err();
        assert!(error.to_string().contains("failure_demain"), "{error}");
    }

    #[test]
    fn the_files_of_a_node_that_has_left_go_and_disks_that_users_kept_stay() {
        let (_dir, data) = data_dir();
        let volumes = data.volumes();
        for kept in [None, Some("disk")] {
            for own in [data.images(), data.replica(), volumes.clone()] {
                fs::create_dir_all(own).unwrap();
            }
            let metadata = "18323853-5687-4fc3-836b-e909cb94d554.replica";
            for file in [Some("godwit-pool.json"), Some(metadata), kept]
                .into_iter()
                .flatten()
            {
                fs::write(volumes.join(file), "").unwrap();
            }
            data.clear().unwrap();
            data.clear().unwrap();
            let left = fs::read_dir(data.path()).unwrap().flatten();
            let left: Vec<_> = left.map(|entry| entry.path()).collect();
            assert_eq!(left, kept.map(|_| volumes.clone()).as_slice());
        }
        assert_eq!(fs::read_dir(volumes).unwrap().count(), 1);
    }

    #[test]
    fn vms_cannot_use_the_files_of_the_node_whatever_is_configured() {
        let (_dir, data) = data_dir();
        let everything = ["/".into(), data.path().to_owned()];
        for roots in [None, Some(&everything[..])] {
            let storage = crate::storage::open_for_test(&data, roots);
            let allows = |name: &str| {
                let path = format!("{}/{name}", data.path().display());
                storage.resolve_allowed_path(&path, ErrorCode::Disk).is_ok()
            };
            for name in [
                "identity/node.key",
                "join-tokens",
                "replica/log",
                "guests",
                "config.json",
                "audit-log/allowed-00000001.jsonl",
                "disk-images/image",
                "guest-volumes/disk",
            ] {
                assert!(!allows(name), "{name}");
            }
            assert!(allows("images"));
        }
    }

    #[test]
    fn a_configuration_is_read_as_editors_save_it() {
        let (_dir, data) = data_dir();
        let text = serde_json::to_string_pretty(&config()).unwrap();
        let text = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.into_bytes(), utf16] {
            fs::write(data.config(), bytes).unwrap();
            assert_eq!(NodeConfig::load(&data).unwrap(), config());
        }
    }

    #[test]
    fn a_value_that_no_command_takes_is_refused_with_its_field_and_file() {
        let (_dir, data) = data_dir();
        for (field, value, part) in [
            ("name", "Web Server", "node name must be 1 to 63"),
            ("listen", "node1:7400", "listen: "),
            ("failure_domain", "rack\n1", "failure domain"),
            ("labels", "", "labels: "),
            ("host_shutdown", "migrate", "host_shutdown: "),
        ] {
            let mut told = serde_json::to_value(config()).unwrap();
            told[field] = value.into();
            fs::write(data.config(), told.to_string()).unwrap();
            let error = NodeConfig::load(&data).unwrap_err().to_string();
            assert!(error.contains(CONFIG) && error.contains(part), "{error}");
        }
    }

    #[test]
    fn a_node_that_others_cannot_reach_is_one_and_it_is_told() {
        let (_dir, data) = data_dir();
        let told = |advertise: Option<&str>, listen: &str| {
            let config = NodeConfig {
                advertise: advertise.map(str::to_owned),
                listen: listen.parse().unwrap(),
                ..config()
            };
            config.save(&data).unwrap();
            let config = NodeConfig::load(&data).unwrap();
            config
                .check_address(&data)
                .map_err(|error| error.to_string())
        };
        assert_eq!(told(None, "192.0.2.7:7400"), Ok(()));
        for advertise in ["node1:7400", "2001:db8::1:7400"] {
            assert_eq!(told(Some(advertise), "0.0.0.0:7400"), Ok(()));
        }
        let error = told(Some("node1"), "192.0.2.7:7400").unwrap_err();
        let parts = ["config.json: advertise: ", "use node1:7400"];
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
        let error = told(None, "0.0.0.0:7400").unwrap_err();
        assert!(error.contains("config.json: listen: "), "{error}");
    }

    #[test]
    fn a_configuration_without_guest_files_can_be_read_by_a_build_that_does_not_know_them() {
        let config = NodeConfig {
            guest_files: None,
            ..config()
        };
        let text = serde_json::to_string(&config).unwrap();
        assert!(!text.contains("guest_files"), "{text}");
        assert!(!text.contains("dashboard"), "{text}");
        assert!(!text.contains("host_shutdown"), "{text}");
    }

    #[test]
    fn a_directory_that_others_could_read_is_closed_to_them() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        let open = |path: &Path, mode: u32| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
            DataDir::open(path).unwrap()
        };
        for before in [0o755, 0o777, 0o750, 0o700] {
            open(dir.path(), before);
            assert_eq!(mode(dir.path()), 0o700, "{before:o}");
        }
        // A directory that all users share stays open, and the node's own directories in it are closed.
        let data = DataDir(dir.path().into());
        fs::create_dir(data.guests()).unwrap();
        open(dir.path(), 0o1777);
        assert_eq!((mode(dir.path()), mode(&data.guests())), (0o1777, 0o700));
    }
}
