//! Reports to the cluster where this node is and what it has. The first report makes the node a member.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_control_plane::state::State;
use godwit_network::{BRIDGE, Config, Range};
use godwit_peers::identity::Credentials;
use godwit_proto::cluster::{Capacity, Command, Labels, NodeCommand, NodeCpu, NodeReport};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::firmware::Firmware;
use godwit_proto::id::{ClusterId, NodeId};
use godwit_system::firmware;

use crate::config::NodeConfig;
use crate::consensus::cluster_log::ClusterLog;
use crate::host::poll::next_poll;
use crate::host::resources;
use crate::membership::status::Membership;
use crate::network::nat_activation::NatActivation;
use crate::storage::pools::Pools;
use crate::threads::{locked, run_blocking};
use crate::vms::processes::net;

/// How often the node's address and resources are checked for changes.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How often a reason that persists is logged again.
const TELL_AGAIN: Duration = Duration::from_secs(600);

/// Reports this node's address and resources.
pub(crate) struct Reporter {
    me: NodeId,
    cluster: ClusterId,
    config: Arc<NodeConfig>,
    /// The fingerprint of the node's certificate.
    fingerprint: [u8; 32],
    log: Arc<ClusterLog>,
    membership: Arc<Membership>,
    pools: Arc<Pools>,
    nat_activation: Arc<NatActivation>,
    errors: ErrorLog,
}

impl Reporter {
    pub(crate) fn new(
        me: NodeId,
        config: Arc<NodeConfig>,
        credentials: &Credentials,
        log: Arc<ClusterLog>,
        membership: Arc<Membership>,
        pools: Arc<Pools>,
        nat_activation: Arc<NatActivation>,
    ) -> Arc<Self> {
        Arc::new(Self {
            me,
            cluster: credentials.cluster(),
            config,
            fingerprint: credentials.fingerprint(),
            log,
            membership,
            pools,
            nat_activation,
            errors: ErrorLog::default(),
        })
    }

    /// Sends a new report whenever something in it has changed.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            next_poll(LOOK_EVERY).await;
            self.update().await;
            self.label().await;
        }
    }

    /// The name in the configuration, unless the cluster would reject the whole report for it.
    fn name(&self) -> String {
        let rejected = self.log.with_state(|state| {
            let node = state.node(self.me)?;
            let refusal = state.check_node_name(node, &self.config.name).err()?;
            Some((node.meta.name.clone(), refusal))
        });
        let Some((current, refusal)) = rejected else {
            return self.config.name.clone();
        };
        let text = format!("this node keeps the name {current}: {refusal}");
        let fix = "upgrade all nodes, or choose another name with `godwit node rename`";
        self.errors
            .tell(&CodedError::new(ErrorCode::ConfigInvalid, text).with_fix(fix));
        current
    }

    async fn update(self: &Arc<Self>) {
        let report = match self.report().await {
            Ok(report) => report,
            Err(error) => {
                self.errors.tell(&error);
                return;
            }
        };
        let is_known = |state: &State| {
            state.node(self.me).is_none_or(|node| {
                node.meta.name == report.name
                    && node.address == report.address
                    && node.capacity == report.capacity
                    && node.cpu == report.cpu
                    && !(node.missed_baseline.is_some() && self.membership.lowers_baseline())
                    && node.failure_domain == report.failure_domain
                    && node.pools == report.pools
                    && node.networks == report.networks
            })
        };
        if !self.log.with_state(is_known)
            && !self.membership.was_removed()
            && let Err(error) = self.join().await
        {
            tracing::warn!(%error, "cannot update this node's inventory in the cluster; retrying");
        }
    }

    /// Makes this node a member. Only a member can read which pools and networks there are, so a second report follows
    /// at once. The caller sends no heartbeat meanwhile, so the node becomes ready only with its full inventory.
    pub(crate) async fn join_new(self: &Arc<Self>) -> Result<(), CodedError> {
        self.join().await?;
        // If this fails, the periodic report catches up.
        if self.log.linearize().await.is_ok() {
            self.update().await;
        }
        Ok(())
    }

    /// Asks the leader to make this node a member, or to update what the cluster knows of this node.
    async fn join(self: &Arc<Self>) -> Result<(), CodedError> {
        let join = NodeCommand::Join {
            report: Box::new(self.report().await?),
            lower_baseline: self.membership.lowers_baseline(),
        };
        self.log
            .propose_as_node(Command::Node(join))
            .await
            .map(drop)
    }

    /// Labels this node as one with firmware, or as one without, if that has changed since it joined.
    async fn label(&self) {
        let change = self.log.with_state(|state| {
            let node = state.node(self.me).filter(|node| !node.is_witness())?;
            let labels = with_firmware(&node.meta.labels);
            (labels != node.meta.labels).then_some(NodeCommand::SetLabels {
                node: self.me,
                labels,
                expected: Some(node.meta.revision),
            })
        });
        if let Some(change) = change
            && let Err(error) = self.log.propose_as_node(Command::Node(change)).await
        {
            tracing::debug!(%error, "cannot label this node; trying again");
        }
    }

    /// Returns the node's address and resources. Waits for its disks, and for network file systems.
    async fn report(self: &Arc<Self>) -> Result<NodeReport, CodedError> {
        let reporter = self.clone();
        run_blocking(move || reporter.look()).await?
    }

    /// A witness offers no resources, so it opens neither KVM nor any pool.
    fn witness_report(&self) -> Result<NodeReport, CodedError> {
        Ok(NodeReport {
            id: self.me,
            name: self.name(),
            labels: self.config.labels.clone().into_iter().collect(),
            address: self.config.address(),
            certificate: self.fingerprint,
            capacity: Capacity {
                cpus: resources::capacity()?.cpus,
                ..Capacity::default()
            },
            cpu: NodeCpu::of_witness(),
            failure_domain: self.config.failure_domain.clone(),
            pools: Vec::new(),
            networks: Vec::new(),
        })
    }

    /// The first report cannot wait for the periodic check: the node would be ready, and yet reject VMs with a NIC.
    fn can_have_nat(&self) -> bool {
        self.nat_activation.is_possible_or(|| {
            let config = Config {
                range: self.log.with_state(|state| Range::of(state.networks())),
                ..Config::new(self.cluster.to_string())
            };
            self.nat_activation.check_host(&config).is_ok()
        })
    }

    fn look(&self) -> Result<NodeReport, CodedError> {
        if self.config.witness {
            return self.witness_report();
        }
        let (networks, cpu) = self.log.with_state(|state| {
            let networks = state.networks();
            let networks = networks.map(|network| (network.id, network.bridge.clone()));
            let cpu = state.node(self.me).map(|node| node.cpu.clone());
            (networks.collect::<Vec<_>>(), cpu)
        });
        let level = self.log.with_state(State::feature_level);
        // Guests can only use a bridge if this daemon may create taps.
        let may = networks.is_empty() || net::may_make_taps().is_ok();
        let reached = networks.into_iter();
        let reached = reached.filter(|(_, bridge)| {
            may && match bridge.as_str() {
                // The bridge comes with the first guest that needs it.
                BRIDGE => self.can_have_nat(),
                bridge => net::has_bridge(bridge),
            }
        });
        Ok(NodeReport {
            id: self.me,
            name: self.name(),
            labels: with_firmware(&self.config.labels.clone().into_iter().collect()),
            address: self.config.address(),
            certificate: self.fingerprint,
            capacity: resources::capacity()?,
            cpu: self
                .errors
                .or_known(resources::cpu(self.config.processor, level), cpu)?,
            failure_domain: self.config.failure_domain.clone(),
            pools: self.pools.probe(),
            networks: reached.map(|(id, _)| id).collect(),
        })
    }
}

/// The `labels` of a node, and which firmware is installed here: guests that need it are placed by that.
fn with_firmware(labels: &Labels) -> Labels {
    let kinds = [
        (Firmware::NODE_LABEL, firmware::installed().is_ok()),
        (
            Firmware::BIOS_NODE_LABEL,
            firmware::installed_bios().is_ok(),
        ),
    ];
    let is_reserved = |label: &str| kinds.iter().any(|((key, _), _)| *key == label);
    let others = labels.iter().filter(|(label, _)| !is_reserved(label));
    let installed = kinds.iter().filter(|(_, is_installed)| *is_installed);
    others
        .chain(installed.map(|&((key, value), _)| (key, value)))
        .collect()
}

/// The reason why the last report is incomplete or missing, and when that was logged.
#[derive(Default)]
struct ErrorLog(Mutex<Option<(CodedError, Instant)>>);

impl ErrorLog {
    /// Returns the CPU features that were found, or those that the cluster knows if the processor cannot be used now,
    /// for example because `/dev/kvm` has lost its permissions. Changes of the other resources are reported meanwhile.
    fn or_known(
        &self,
        found: Result<NodeCpu, CodedError>,
        known: Option<NodeCpu>,
    ) -> Result<NodeCpu, CodedError> {
        match (found, known) {
            (Err(error), Some(known)) => {
                self.tell(&error);
                Ok(known)
            }
            (found, _) => found,
        }
    }

    /// Logs a reason, and repeats the same one only after [`TELL_AGAIN`]. Returns whether it was logged.
    fn tell(&self, error: &CodedError) -> bool {
        let mut told = locked(&self.0);
        let is_old = |(old, at): &(CodedError, Instant)| old == error && at.elapsed() < TELL_AGAIN;
        if told.as_ref().is_some_and(is_old) {
            return false;
        }
        tracing::warn!(%error, "cannot report this node's full inventory to the cluster; retrying");
        *told = Some((error.clone(), Instant::now()));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::empty_cluster;

    #[test]
    fn a_node_whose_processor_cannot_be_used_reports_the_known_one_and_logs_the_reason_once() {
        let cpu = empty_cluster().node(1).cpu;
        let errors = ErrorLog::default();
        let error = || CodedError::new(ErrorCode::KvmUnavailable, "permission denied");
        let unknown = errors.or_known(Err(error()), None);
        assert_eq!(unknown, Err(error()), "a new node does not join like that");
        let known = errors.or_known(Err(error()), Some(cpu.clone()));
        assert_eq!(known, Ok(cpu));
        assert!(!errors.tell(&error()), "it was logged a moment ago");
        let other = CodedError::new(ErrorCode::KvmUnavailable, "no such device");
        assert!(errors.tell(&other));
    }
}
