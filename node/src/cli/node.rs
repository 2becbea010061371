//! `godwit node`: runs this machine's node, and manages the nodes of the cluster.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_proto::api::{Cordon, Node, NodeUsage, Operation, Processor, ReplaceLabels, Scheduling};
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::Method;

use super::client::{read, segment};
use super::confirm::Confirm;
use super::daemon::Daemon;
use super::drain::{BringBack, Drain, held_up_by};
use super::find::{Kind, Purpose};
use super::guest_args::{Assignment, merged};
use super::prepare_shutdown::PrepareShutdown;
use super::session::{Reach, Session};
use super::table::Facts;
use super::text::{age, labels, names};
use godwit_system::size::bytes;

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
    /// A drain never stops a VM. VMs that cannot migrate keep running on the node; once all others have left, the
    /// command exits and lists the reasons. Ctrl-C exits the command, but the drain continues. Use `godwit node restore`
    /// to migrate the VMs back.
    Drain(Drain),
    /// Uncordon a node and migrate back the VMs that its last drain moved away
    Restore(BringBack),
    PrepareShutdown(PrepareShutdown),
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
    fn find(&self, session: &mut Session, purpose: Purpose) -> Result<Self, CodedError> {
        let name = session.find(Kind::Node, &self.name, purpose)?;
        Ok(Self { name })
    }

    fn path(&self, rest: &str) -> String {
        format!("/v1/nodes/{}{rest}", segment(&self.name))
    }
}

impl NodeArgs {
    pub(super) fn execute(&self) -> ExitCode {
        let Some(command) = &self.command else {
            return self.daemon.execute(&self.reach.path());
        };
        self.reach.run(|session| match command {
            Command::List => list(session),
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
                let path = node.path(if *force {
                    "/cordon?force=true"
                } else {
                    "/cordon"
                });
                let changed = session
                    .client
                    .change(&Method::POST, &path, Some(&request))?;
                session.done(&changed, &format!("node {} is cordoned", node.name))
            }
            Command::Uncordon(node) => {
                let node = node.find(session, Purpose::Use)?;
                let path = node.path("/uncordon");
                let changed = session.client.change::<()>(&Method::POST, &path, None)?;
                session.done(&changed, &format!("node {} is uncordoned", node.name))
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
            Command::PrepareShutdown(prepare) => prepare.run(session, &self.reach),
            Command::Remove {
                node,
                force,
                confirm,
            } => {
                let node = node.find(session, Purpose::End)?;
                if *force {
                    super::volume::warn_of_newer_copies(session, &node.name)?;
                }
                confirm.ask(&match force {
                    true => format!(
                        "Remove node {} and restart its VMs elsewhere? The host must be powered off and must stay off.",
                        node.name
                    ),
                    false => format!("Remove node {}? It cannot rejoin with the same ID.", node.name),
                })?;
                let path = node.path(if *force { "?force=true" } else { "" });
                let changed = session.client.change::<()>(&Method::DELETE, &path, None)?;
                session.done(&changed, &format!("removed node {}", node.name))
            }
        })
    }
}

/// How often to merge the labels again if they have changed meanwhile.
const MAX_TRIES: u32 = 8;

fn set(
    session: &mut Session,
    node: &Name,
    labels: &[Assignment],
    no_labels: &[String],
) -> Result<(), CodedError> {
    if labels.is_empty() && no_labels.is_empty() {
        let error = CodedError::new(ErrorCode::Usage, "no changes specified");
        return Err(error.with_fix("use --label or --no-label"));
    }
    let mut tries = 1;
    loop {
        let now: Node = session.fetch(&node.path(""))?;
        let request = ReplaceLabels {
            labels: merged(now.labels, labels, no_labels),
            revision: Some(now.revision),
        };
        let path = node.path("/labels");
        match session.client.change(&Method::PUT, &path, Some(&request)) {
            // Another property of the node has changed meanwhile.
            Err(error) if error.code() == ErrorCode::Conflict && tries < MAX_TRIES => tries += 1,
            changed => {
                return session.done(&changed?, &format!("updated node {}", node.name));
            }
        }
    }
}

fn show(session: &mut Session, node: &Name) -> Result<(), CodedError> {
    let path = session.reading(&node.path(""));
    let document = session.client.get(&path)?;
    let drain = drain_of(session, &read(document.clone())?);
    session.write(document, |node| facts(node, drain.as_ref()))
}

/// The operation that drains `node`, if there is one.
fn drain_of(session: &mut Session, node: &Node) -> Option<Operation> {
    let Scheduling::Draining { operation } = &node.scheduling else {
        return None;
    };
    let path = format!("/v1/operations/{}", segment(operation));
    session.fetch(&path).ok()
}

fn list(session: &mut Session) -> Result<(), CodedError> {
    let columns = [
        "NAME",
        "STATE",
        "PLACEMENT",
        "VMS",
        "VCPUS",
        "MEMORY",
        "ADDRESS",
        "AGE",
        "ACCEL",
    ];
    session.list("/v1/nodes", &columns, |node: &Node| {
        vec![
            node.name.clone(),
            node.state.name().into(),
            placement(node),
            node.guests.to_string(),
            format!("{} on {}", node.used_vcpus, node.cpus),
            memory(node),
            node.address.clone(),
            age(node.created),
            match node.processor {
                Processor::Kvm => node.processor.name().into(),
                Processor::Software => format!("{} (no KVM, slow)", node.processor.name()),
            },
        ]
    })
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

fn placement(node: &Node) -> String {
    match &node.scheduling {
        Scheduling::Enabled => "enabled".into(),
        Scheduling::Cordoned { reason } if reason.is_empty() => "cordoned".into(),
        Scheduling::Cordoned { reason } => format!("cordoned ({reason})"),
        Scheduling::Draining { .. } => "draining".into(),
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
    let facts = Facts::default()
        .add("name", &node.name)
        .add("id", &node.id)
        .add("state", node.state.name())
        .add("lease", lease.unwrap_or_default())
        .add("placement", placement(node))
        .add("blocked", held_up_by(drain).collect::<Vec<_>>().join("\n"))
        .add("address", &node.address)
        .add("certificate", &node.certificate)
        .add(
            "vms",
            match node.serves {
                0 => node.guests.to_string(),
                serves => format!(
                    "{}, plus {serves} migrated away with memory still on this node",
                    node.guests
                ),
            },
        )
        .add(
            "vcpus",
            format!("{} on {} CPUs", node.used_vcpus, node.cpus),
        )
        .add("memory", memory(node))
        .add("usage", node.usage.as_ref().map_or_else(String::new, uses))
        .add("jail", node.usage.as_ref().map_or_else(String::new, jail))
        .add(
            "cpu",
            match &node.cpu_level {
                Some(level) => format!("{}, {level}", node.cpu_vendor),
                None => node.cpu_vendor.clone(),
            },
        )
        .add("accel", node.processor.name())
        .add("domain", &node.failure_domain)
        .add("pools", names(&node.pools, ", "))
        .add("networks", names(&node.networks, ", "))
        .add("labels", labels(&node.labels))
        .add("joined", node.created.to_string());
    facts.to_string()
}
