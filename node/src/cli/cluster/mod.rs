//! `godwit cluster`: creates a cluster, and makes machines its nodes.

pub(super) mod ca;
pub(super) mod client;
pub(super) mod ha;
pub(super) mod leave;
mod listen;
pub(super) mod recovery;
pub(super) mod renumber;
pub(super) mod roll;
pub(super) mod settings;
pub(super) mod status;
pub(super) mod upgrade;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use godwit_control_plane::state::check_identity;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::JoinRequest;
use godwit_vmm::processor::ProcessorChoice;

use godwit_daemon::config::{DataDir, NewCluster, NodeConfig};
use godwit_peers::identity::{Authority, Credentials, IssuedTokens, JoinToken, KeyPair};
use godwit_peers::peers;
use godwit_system::address;
use godwit_system::shell;

use self::ca::CaArgs;
use self::client::Client;
use self::ha::HaArgs;
use self::leave::Leave;
use self::recovery::{Backup, Recover, Restore};
use self::renumber::Renumber;
use self::roll::Roll;
use self::settings::SettingsArgs;
use self::status::Status;
use self::upgrade::Upgrade;
use crate::cli::common::args::{Assignment, DATA_DIR, map};
use crate::cli::common::error::usage;
use crate::cli::common::output::Output;
use crate::cli::common::token;
use crate::cli::placement::rebalance::RebalanceArgs;

/// Create a cluster, add and maintain nodes, and show cluster status
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(super) enum Cluster {
    Status(Status),
    #[command(name = "settings")]
    Settings(SettingsArgs),
    Init(Init),
    Token(Token),
    Join(Join),
    Client(Client),
    Ca(CaArgs),
    Ha(HaArgs),
    Leave(Leave),
    Renumber(Renumber),
    Roll(Roll),
    Rebalance(RebalanceArgs),
    Upgrade(Upgrade),
    Backup(Backup),
    Restore(Restore),
    Recover(Recover),
}

impl Cluster {
    pub(super) fn execute(&self) -> ExitCode {
        let done = match self {
            Self::Status(status) => return status.execute(),
            Self::Settings(settings) => return settings.execute(),
            Self::Ca(ca) => return ca.execute(),
            Self::Ha(ha) => return ha.execute(),
            Self::Leave(leave) => return leave.execute(),
            Self::Roll(roll) => return roll.execute(),
            Self::Rebalance(rebalance) => return rebalance.execute(),
            Self::Upgrade(upgrade) => return upgrade.execute(),
            Self::Backup(backup) => return backup.execute(),
            Self::Restore(restore) => restore.run(),
            Self::Recover(recover) => recover.run(),
            Self::Init(init) => init.run(),
            Self::Token(token) => token.run(),
            Self::Join(join) => join.run(),
            Self::Client(client) => client.run(),
            Self::Renumber(renumber) => renumber.run(),
        };
        Output::default().finish(done)
    }
}

/// The systemd unit of a node in [`DATA_DIR`]: installed by hand, or by a package.
const UNITS: [&str; 2] = [
    "/etc/systemd/system/godwit.service",
    "/usr/lib/systemd/system/godwit.service",
];

/// Options that describe this machine as a node.
#[derive(Args, Debug)]
struct NodeArgs {
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    /// Address to listen on for other nodes (UDP)
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = address::to_listen)]
    listen: SocketAddr,
    /// Address that other nodes use to reach this node, if different from --listen
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Address to serve the API on over TLS (TCP), for `godwit --api` on other machines
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = address::to_listen)]
    listen_api: Option<SocketAddr>,
    /// Address to serve Prometheus metrics on (TCP), without authentication
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = address::to_listen)]
    listen_metrics: Option<SocketAddr>,
    /// Node name: a-z, 0-9 and dashes [default: the hostname without its domain]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Failure domain of the node, such as a rack or a power feed
    #[arg(long, value_name = "NAME", default_value = "")]
    failure_domain: String,
    /// Node label; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE")]
    labels: Vec<Assignment>,
}

impl NodeArgs {
    fn config(&self, makes_cluster: Option<NewCluster>) -> Result<NodeConfig, CodedError> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => host_name()?,
        };
        let pairs = self.labels.iter().map(|label| (&*label.id, &*label.value));
        check_identity(&name, &pairs.collect(), &self.failure_domain)?;
        self.check_addresses(makes_cluster.is_some())?;
        Ok(NodeConfig {
            name,
            listen: self.listen,
            advertise: self.advertise.clone(),
            listen_api: self.listen_api,
            listen_metrics: self.listen_metrics,
            dashboard: Default::default(),
            renumbered: std::collections::BTreeMap::new(),
            failure_domain: self.failure_domain.clone(),
            labels: map(&self.labels),
            guest_files: None,
            host_shutdown: Default::default(),
            witness: false,
            makes_cluster,
            processor: ProcessorChoice::default(),
        })
    }

    /// Refuses what other nodes could not reach this one at.
    fn check_addresses(&self, makes_cluster: bool) -> Result<(), CodedError> {
        let unreachable = || format!("other nodes cannot reach this one at {}", self.listen);
        if let Some(advertised) = &self.advertise {
            let checked = address::check_reachable(advertised, Some(self.listen.port()));
            return checked.map_err(|error| {
                let text = format!("--advertise: {error}");
                usage(text, error.fix())
            });
        }
        if self.listen.ip().is_unspecified() {
            return Err(usage(
                unreachable(),
                "specify an interface address, or use --advertise",
            ));
        }
        if self.listen.port() == 0 {
            let fix = "specify a port, such as 7400";
            if !makes_cluster {
                return Err(usage(unreachable(), fix));
            }
            // A cluster of one node needs no other.
            Output::default().warn(&format!("{}; {fix}", unreachable()));
        }
        Ok(())
    }

    /// The data directory, which has no node yet, or that of one that has left its cluster.
    fn empty(&self) -> Result<DataDir, CodedError> {
        let data = DataDir::open(&self.data_dir)?;
        if data.has_left()? {
            return Ok(data);
        }
        if Credentials::exist(&data.identity()) {
            let text = format!("{} already contains a node", self.data_dir.display());
            return Err(CodedError::new(ErrorCode::AlreadyExists, text).with_fix(
                "start it with `godwit node`, change its address with `godwit cluster renumber`, or use another directory",
            ));
        }
        Ok(data)
    }

    fn say_how_to_go_on(&self, config: &NodeConfig) {
        listen::warn_of_foreign_addresses(config);
        if self.data_dir == Path::new(DATA_DIR) && UNITS.iter().any(|unit| Path::new(unit).exists())
        {
            return eprintln!("start it with\n  systemctl enable --now godwit");
        }
        let data_dir = shell::word(&self.data_dir.display().to_string());
        eprintln!("start it with\n  godwit node --data-dir {data_dir}");
    }
}

/// Create a cluster with this host as its first node
#[derive(Args, Debug)]
pub(super) struct Init {
    #[command(flatten)]
    node: NodeArgs,
    /// Cluster name
    #[arg(long, value_name = "NAME", default_value = "godwit")]
    cluster_name: String,
    /// Use short leases: VMs on a failed node restart elsewhere after 3 s instead of 10 s. Only for networks and hosts
    /// that never stall for a second
    #[arg(long)]
    fast_leases: bool,
}

impl Init {
    fn run(&self) -> Result<(), CodedError> {
        let config = self.node.config(Some(NewCluster {
            name: self.cluster_name.clone(),
            fast_leases: self.fast_leases,
        }))?;
        if listen::correct(&self.node.data_dir, &config, None)? {
            self.node.say_how_to_go_on(&config);
            return Ok(());
        }
        let data = self.node.empty()?;
        let authority = Authority::generate().map_err(|error| error.coded())?;
        let credentials = Credentials::first(new_id()?, &authority);
        let credentials = credentials.map_err(|error| error.coded())?;
        if data.has_left()? {
            data.clear()?;
        }
        config.save(&data)?;
        credentials
            .save(&data.identity(), Some(&authority))
            .map_err(|error| error.coded())?;
        eprintln!(
            "created cluster {}; this host is its first node, {}",
            self.cluster_name, config.name
        );
        self.node.say_how_to_go_on(&config);
        Ok(())
    }
}

/// Print a join token for one new node
///
/// The token is single-use and expires. Run this command on a voter, whose daemon must be running when the new node
/// joins.
#[derive(Args, Debug)]
pub(super) struct Token {
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    /// Token lifetime, in minutes
    #[arg(long, value_name = "MINUTES", default_value_t = 60)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=10_080))]
    valid: u64,
    /// Admit a worker: a node that runs the VMs placed on it, but never votes and cannot manage the cluster
    #[arg(long)]
    worker: bool,
}

impl Token {
    fn run(&self) -> Result<(), CodedError> {
        let data = DataDir::existing(&self.data_dir)?;
        let config = NodeConfig::load(&data)?;
        config.check_address(&data)?;
        let (own, authority) =
            Credentials::load(&data.identity()).map_err(|error| error.coded())?;
        let authority =
            authority.ok_or_else(|| godwit_peers::identity::IdentityError::NoAuthority.coded())?;
        let issued = IssuedTokens::open(&data.tokens()).and_then(|tokens| {
            let lifetime = Duration::from_secs(self.valid * 60);
            let token = tokens.issue(
                own.node,
                authority.certificate(),
                lifetime,
                vec![config.address()],
            )?;
            if self.worker {
                tokens.limit_to_worker(&token)?;
            }
            Ok(token)
        });
        println!("{}", issued.map_err(|error| error.coded())?.to_text());
        eprintln!("on the joining host, run\n  godwit cluster join - --listen ADDRESS:PORT");
        Ok(())
    }
}

/// Join this host to the cluster that issued the token
#[derive(Args, Debug)]
pub(super) struct Join {
    /// Join token from `godwit cluster token`; `-` reads it from stdin, which hides it from other users on this host
    #[arg(required_unless_present = "token_file")]
    token: Option<String>,
    /// Read the token from this file
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Join as a witness: a node that votes, but runs no VMs, stores no disks and needs no KVM. With a witness, two
    /// hosts can fail over to each other
    #[arg(long)]
    witness: bool,
    #[command(flatten)]
    node: NodeArgs,
}

impl Join {
    fn run(&self) -> Result<(), CodedError> {
        let token: JoinToken = token::read(self.token.as_deref(), self.token_file.as_deref())?
            .parse()
            .map_err(|error: godwit_peers::identity::IdentityError| error.coded())?;
        let mut config = NodeConfig {
            witness: self.witness,
            ..self.node.config(None)?
        };
        if listen::correct(&self.node.data_dir, &config, Some(&token))? {
            self.node.say_how_to_go_on(&config);
            return Ok(());
        }
        let data = self.node.empty()?;
        let key = KeyPair::generate().map_err(|error| error.coded())?;
        let request = JoinRequest {
            secret: token.secret,
            public_key: key.public().to_vec(),
            program: env!("CARGO_PKG_VERSION").into(),
            level: Some(godwit_proto::cluster::FeatureLevel::SUPPORTED),
            name: config.name.clone(),
            witness: self.witness,
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        let joined = runtime.block_on(peers::join(&token, request))?;
        if self.witness && !joined.witness {
            let text =
                "the node that issued the token runs a version without support for witnesses";
            return Err(CodedError::new(ErrorCode::FeatureLevel, text)
                .with_fix("upgrade all nodes, then join with a new token"));
        }
        let is_worker = joined.node.is_worker();
        if is_worker && (!config.labels.is_empty() || config.listen_api.is_some()) {
            Output::default().warn("ignoring --label and --listen-api: a worker gets its labels from an administrator, and serves no API over TLS");
            config.labels.clear();
            config.listen_api = None;
        }
        if data.has_left()? {
            data.clear()?;
        }
        config.save(&data)?;
        Credentials::joined(joined, key)
            .save(&data.identity(), None)
            .map_err(|error| error.coded())?;
        let role = match (self.witness, is_worker) {
            (true, _) => "witness",
            (_, true) => "worker",
            _ => "node",
        };
        eprintln!("this host can join as {role} {}", config.name);
        self.node.say_how_to_go_on(&config);
        Ok(())
    }
}

/// The name of this host, without its domain.
fn host_name() -> Result<String, CodedError> {
    let system = rustix::system::uname();
    let name = system.nodename().to_string_lossy().to_lowercase();
    let name = name.split('.').next().unwrap_or_default().to_owned();
    match check_identity(&name, &Default::default(), "") {
        Ok(()) => Ok(name),
        Err(_) => {
            let text = format!("the hostname {name:?} is not a valid node name");
            Err(usage(text, "choose a name with --name"))
        }
    }
}

fn new_id() -> Result<NodeId, CodedError> {
    godwit_system::random::id().map(NodeId::from_bytes)
}
