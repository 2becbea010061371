//! `godwit node`: runs this machine's node, and manages the nodes of the cluster.

pub(super) mod daemon;
pub(super) mod dashboard_args;
pub(super) mod drain;
mod drain_plan;
mod drain_switchovers;
pub(super) mod drain_volumes;
pub(super) mod group;
mod prepare_drain;
pub(super) mod prepare_shutdown;
pub(super) mod rename;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_proto::api::{Cordon, Node, NodeUsage, Operation, Processor, ReplaceLabels, Scheduling};
use godwit_proto::cluster::NatTunnel;
use godwit_proto::codes::{CodedError, ErrorCode};

use godwit_system::size::bytes;

use self::daemon::Daemon;
use self::drain::{BringBack, Drain, held_up_by};
use self::prepare_shutdown::PrepareShutdown;
use crate::cli::common::args::{Assignment, merged};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Listed, list};
use crate::cli::common::session::{Reach, Session};
use crate::cli::common::table::Facts;
use crate::cli::common::text::{age, assessment, confirmed, labels, names};

/// Run the node daemon on this host, or manage cluster nodes
///
/// Without a subcommand, runs the daemon. VMs keep running while the daemon is stopped, upgraded or restarted.
#[derive(Args, Debug)]
pub(super) struct NodeArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(flatten)]
    daemon: Daemon,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List nodes
    #[command(visible_alias = "ls")]
    List,
    /// Show a node
    Show(Name),
    /// Stop scheduling VMs on a node; VMs already on it stay
    Cordon {
        #[command(flatten)]
        node: Name,
        /// Reason, shown to other users
        #[arg(long, value_name = "TEXT", default_value = "")]
        reason: String,
        /// Cordon the node even if this uses capacity reserved for failover (N+1)
        #[arg(long)]
        force: bool,
    },
    /// Resume scheduling VMs on a node; also stops a drain
    Uncordon(Name),
    /// Change a node's labels, which node selectors and placement rules match
    Set {
        #[command(flatten)]
        node: Name,
        /// Label to add or change; repeatable
        #[arg(long = "label", value_name = "KEY=VALUE")]
        labels: Vec<Assignment>,
        /// Label to remove; repeatable
        #[arg(long = "no-label", value_name = "KEY")]
        no_labels: Vec<String>,
    },
    /// Cordon a node and migrate all its VMs to other nodes
    ///
    /// Only --stop-blocked stops VMs. VMs that cannot migrate keep running on the node; once all others have left, the
    /// command exits and lists the reasons. Ctrl-C exits the command, but the drain continues. Use `godwit node restore`
    /// to migrate the VMs back.
    Drain(Drain),
    /// Uncordon a node and migrate back the VMs that its drains moved away
    Restore(BringBack),
    PrepareShutdown(PrepareShutdown),
    Rename(self::rename::Rename),
    /// Have a node renew its key and certificate now; nodes do that by themselves every 30 days
    RotateCertificate(Name),
    /// Remove a node from the cluster
    ///
    /// With --force, the node is removed even if it has VMs, and those VMs are restarted on other nodes where possible.
    /// Use --force only for a host that is powered off and will stay off. To remove a host that was admitted but has not
    /// joined, use the ID shown by `godwit cluster status`.
    Remove {
        #[command(flatten)]
        node: Name,
        /// Remove the node even if it has VMs
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Args, Clone, Debug)]
struct Name {
    /// Node name or ID
    #[arg(value_name = "NODE")]
    name: String,
}

impl Name {
    fn find(&self, session: &Session, purpose: Purpose) -> Result<String, CodedError> {
        session.find::<Node>(&self.name, purpose)
    }
}

impl NodeArgs {
    pub(super) fn execute(&self) -> ExitCode {
        let Some(command) = &self.command else {
            return self.daemon.execute(&self.reach.path());
        };
        let reach = match command {
            Command::PrepareShutdown(_) | Command::Rename(_) => self.reach.for_this_host(),
            _ => self.reach.without_project(),
        };
        reach.run(|session| match command {
            Command::Rename(rename) => rename.run(&self.reach),
            Command::List => list(session, session.client.list::<Node>()),
            Command::Show(node) => {
                let node = node.find(session, Purpose::Use)?;
                show(session, &node)
            }
            Command::Cordon {
                node,
                reason,
                force,
            } => {
                let node = node.find(session, Purpose::Use)?;
                let request = Cordon {
                    reason: reason.clone(),
                };
                let cordon = session.client.cordon_node(&node, &request).force(*force);
                let changed = cordon.raw().wait()?;
                session.done(&changed, &format!("node {node} is cordoned"))
            }
            Command::RotateCertificate(node) => {
                let node = node.find(session, Purpose::Use)?;
                let text = format!("asked node {node} to rotate its certificate; see `godwit cluster ca status`");
                session.submit(session.client.rotate_certificate(&node), &text)
            }
            Command::Uncordon(node) => {
                let node = node.find(session, Purpose::Use)?;
                let changed = session.client.uncordon_node(&node).raw().wait()?;
                session.done(&changed, &format!("node {node} is uncordoned"))
            }
            Command::Set {
                node,
                labels,
                no_labels,
            } => {
                let node = node.find(session, Purpose::Use)?;
                set(session, &node, labels, no_labels)
            }
            Command::Drain(drain) => drain.execute(session),
            Command::Restore(restore) => restore.execute(session),
            Command::PrepareShutdown(prepare) => prepare.run(session),
            Command::Remove {
                node,
                force,
                confirm,
            } => {
                let node = node.find(session, Purpose::End)?;
                if *force {
                    crate::cli::storage::volume::warn_of_newer_copies(session, &node)?;
                    self::drain_volumes::warn_of_last_copies(session, &node)?;
                }
                confirm.ask(&match force {
                    true => format!(
                        "Remove node {node} and restart its VMs elsewhere? The host must be powered off and must stay off."
                    ),
                    false => format!("Remove node {node}? It cannot rejoin with the same ID."),
                })?;
                let remove = session.client.delete::<Node>(&node).force(*force);
                session.submit(remove, &format!("removed node {node}"))
            }
        })
    }
}

/// How often to merge the labels again if they have changed meanwhile.
const MAX_TRIES: u32 = 8;

fn set(
    session: &mut Session,
    node: &str,
    labels: &[Assignment],
    no_labels: &[String],
) -> Result<(), CodedError> {
    if labels.is_empty() && no_labels.is_empty() {
        return Err(usage("no changes specified", "use --label or --no-label"));
    }
    let mut tries = 1;
    loop {
        let now: Node = session.get(node)?;
        let request = ReplaceLabels {
            labels: merged(now.labels, labels, no_labels),
            revision: Some(now.revision),
        };
        let call = session.client.replace_node_labels(node, &request);
        match call.raw().wait() {
            // Another property of the node has changed meanwhile.
            Err(error) if error.code() == ErrorCode::Conflict && tries < MAX_TRIES => tries += 1,
            changed => return session.done(&changed?, &format!("updated node {node}")),
        }
    }
}

fn show(session: &mut Session, node: &str) -> Result<(), CodedError> {
    let node = session.fetch(session.client.show::<Node>(node).document())?;
    let drain = drain_of(session, &node);
    session.done(node.raw(), &facts(&node, drain.as_ref()))
}

/// The operation that drains `node`, if there is one.
fn drain_of(session: &mut Session, node: &Node) -> Option<Operation> {
    let Scheduling::Draining { operation } = &node.scheduling else {
        return None;
    };
    session.get(operation).ok()
}

impl Listed for Node {
    const COLUMNS: &[&str] = &[
        "NAME",
        "STATE",
        "PLACEMENT",
        "VMS",
        "VCPUS",
        "MEMORY",
        "ADDRESS",
        "AGE",
        "ACCEL",
        "VERSION",
    ];

    fn row(&self) -> Vec<String> {
        let of_host = |text: String| if self.witness { "-".into() } else { text };
        vec![
            self.name.clone(),
            confirmed(self.state.name(), self.unconfirmed_since),
            placement(self),
            of_host(self.guests.to_string()),
            of_host(format!("{} on {}", self.used_vcpus, self.cpus)),
            of_host(memory(self)),
            self.address.clone(),
            age(self.created),
            match self.processor {
                _ if self.witness => "-".into(),
                Processor::Kvm => self.processor.name().into(),
                Processor::Software => format!("{} (no KVM, slow)", self.processor.name()),
            },
        ]
    }

    fn rows(nodes: &[Self], session: &Session) -> Vec<Vec<String>> {
        // Versions are not in the cluster state, and a stale read must not wait for other nodes.
        let usage = session.live_usage();
        let row = |node: &Self| {
            let reported = usage.as_ref().and_then(|usage| usage.nodes.get(&node.id));
            let mut row = node.row();
            row.push(version(reported));
            row
        };
        nodes.iter().map(row).collect()
    }
}

/// The daemon's version, or an empty string if the node did not report it.
fn version(usage: Option<&NodeUsage>) -> String {
    usage
        .and_then(|usage| usage.version.clone())
        .unwrap_or_default()
}

fn memory(node: &Node) -> String {
    format!(
        "{} of {}",
        bytes(node.used_memory_bytes),
        bytes(node.memory_bytes)
    )
}

/// How busy a machine is, in one line.
fn uses(usage: &NodeUsage) -> String {
    let load = f64::from(usage.load_permille) / 1e3;
    let available = bytes(usage.available_bytes);
    format!("load average {load:.2}, {available} of memory available")
}

/// Whether the guests' jail is complete on the node, and what it lacks.
fn jail(usage: &NodeUsage) -> String {
    match usage.jail_lacks.as_deref() {
        None => String::new(),
        Some([]) => "complete".into(),
        Some(lacks) => format!("incomplete:\n{}", lacks.join("\n")),
    }
}

fn faults(node: &Node) -> String {
    let lines = node
        .conditions
        .iter()
        .map(|one| format!("{}, since {}", one.message, one.since));
    lines.collect::<Vec<_>>().join("\n")
}

fn placement(node: &Node) -> String {
    let placement = match &node.scheduling {
        Scheduling::Enabled if node.witness => "witness".into(),
        _ if node.witness => "witness (cordoned)".into(),
        Scheduling::Enabled => "enabled".into(),
        Scheduling::Cordoned { reason } if reason.is_empty() => "cordoned".into(),
        Scheduling::Cordoned { reason } => format!("cordoned ({reason})"),
        Scheduling::Draining { .. } => "draining".into(),
    };
    match node.worker {
        true => format!("worker, {placement}"),
        false => placement,
    }
}

fn facts(node: &Node, drain: Option<&Operation>) -> String {
    let lease = node.lease.map(|lease| {
        let held = if lease.held { "held" } else { "expired" };
        let seconds = |ms: u32| f64::from(ms) / 1e3;
        let (duration, renew) = (seconds(lease.duration_ms), seconds(lease.renew_ms));
        format!(
            "{held}, {duration} s, renewed every {renew} s, incarnation {}",
            lease.incarnation
        )
    });
    let usage = node.usage.as_ref();
    let state = confirmed(node.state.name(), node.unconfirmed_since);
    let facts = Facts::default()
        .add("name", &node.name)
        .add("id", &node.id)
        .add("state", state)
        .add("faults", faults(node))
        .add_some("lease", lease)
        .add("placement", placement(node))
        .add("blocked", held_up_by(drain).collect::<Vec<_>>().join("\n"))
        .add("address", &node.address)
        .add("version", version(node.usage.as_ref()))
        .add("certificate", &node.certificate);
    if node.witness {
        return facts
            .add_some("usage", usage.map(uses))
            .add("domain", &node.failure_domain)
            .add("labels", labels(&node.labels))
            .add("joined", node.created.to_string())
            .to_string();
    }
    let (guests, cpus) = (node.guests, node.cpus);
    let vms = match node.serves {
        0 => guests.to_string(),
        serves => format!("{guests}, plus {serves} migrated away with memory still on this node"),
    };
    let cpu = match &node.cpu_level {
        Some(level) => format!("{}, {level}", node.cpu_vendor),
        None => node.cpu_vendor.clone(),
    };
    let facts = facts
        .add("vms", vms)
        .add("vcpus", format!("{} on {cpus} CPUs", node.used_vcpus))
        .add("memory", memory(node))
        .add_some("failover", node.failover.as_ref().map(assessment))
        .add_some("usage", usage.map(uses))
        .add_some("jail", usage.map(jail))
        .add("cpu", cpu)
        .add("accel", node.processor.name())
        .add("domain", &node.failure_domain)
        .add("pools", names(&node.pools, ", "))
        .add("networks", names(&node.networks, ", "))
        .add_some("nat path", usage.map(nat_paths))
        .add("labels", labels(&node.labels))
        .add("joined", node.created.to_string());
    facts.to_string()
}

fn nat_paths(usage: &NodeUsage) -> String {
    let lines = usage.nat_paths.iter().map(|path| {
        let mut line = String::from(match path.tunnel {
            NatTunnel::Wireguard => "wireguard",
            NatTunnel::Vxlan => "vxlan (unencrypted)",
            NatTunnel::Off => "forwarder",
        });
        if !path.nodes.is_empty() {
            line = format!("{line} to {}", path.nodes.join(", "));
        }
        match &path.reason {
            Some(reason) => format!("{line}: {reason}"),
            None => line,
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}
