//! Follows the cluster's state: where guests are, and which of them came with connections from elsewhere.

use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::state::{State, Watch};
use godwit_network::forwarder::control::Settings;
use godwit_network::{NatNetwork, lan};
use godwit_proto::cluster::ObjectRef;
use godwit_proto::id::{ClusterId, NodeId, Revision};
use godwit_raft::Replica;
use tokio::time::{sleep, timeout};

use super::confirmations::FilterInputs;
use super::places::{Neighbours, places};
use super::{Forwarding, arrivals};
use crate::host::clock::now_millis;
use crate::network::address_owners::owners_in;
use crate::network::nat_activation::NatActivation;

/// The pause between two looks at a state that changes all the time.
const PAUSE: Duration = Duration::from_millis(10);
/// How often to look if nothing changes: some things are true for a while only.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// With more nodes, a change of one waits for the next periodic look. Each look visits all nodes under the state's lock.
const MANY_NODES: usize = 100;

/// Tells `mesh` and the host's firewall of every change as long as the daemon runs.
pub(crate) async fn run(
    me: NodeId,
    cluster: ClusterId,
    replica: Replica,
    mesh: Arc<Forwarding>,
    nat_activation: Arc<NatActivation>,
) {
    let nat = nat_activation.clone();
    let firewall = arrivals::follow(mesh.watch_places(), nat_activation.clone(), move |places| {
        let (config, addresses) = (places.config(cluster.to_string()), places.lan_addresses());
        NatNetwork::set_arrived(&config, &places.arrived())?;
        // Reading the host's interfaces would delay every migration.
        if !addresses.is_empty() || lan::has_links() || nat.faults.has_unserved() {
            nat.faults.set_unserved(lan::serve(&config, &addresses)?);
        }
        Ok(())
    });
    // Routes and holds must not wait for `nft`, which is slow on a busy host.
    tokio::select! {
        () = firewall => {}
        () = follow_state(me, replica, mesh, nat_activation) => {}
    }
}

async fn follow_state(
    me: NodeId,
    replica: Replica,
    mesh: Arc<Forwarding>,
    nat_activation: Arc<NatActivation>,
) {
    mesh.adopt().await;
    let mut confirmations = mesh.load_confirmations();
    let publish = mesh.clone().publisher(nat_activation);
    let mut applied = None;
    let mut changes = replica.changes();
    let mut neighbours = Neighbours::default();
    let mut seen = Seen::default();
    loop {
        let found = replica.with_state(|state| {
            seen.look(state, Instant::now()).then(|| {
                let here = neighbours.here(me, state);
                let settings = Settings {
                    revision: state.revision(),
                    // Otherwise no tunnel is possible, and a released daemon or another one of this host may need the tap.
                    outlives_daemon: state.has_level_4()
                        && here.len() == 1
                        && state.nodes().nth(1).is_some(),
                };
                (
                    places(state, here, now_millis()),
                    FilterInputs::of(state),
                    settings,
                    state.settings().nat_tunnel,
                    owners_in(state),
                )
            })
        });
        if let Some((places, inputs, settings, tunnel, owners)) = found {
            let places = confirmations.restrict(places, inputs);
            // The forwarder keeps the revision, so the next daemon does not go back to an earlier kind of tunnel.
            let wanted = Some((settings.outlives_daemon, tunnel, owners.clone()));
            if applied != wanted || places != *mesh.places() {
                applied = wanted;
                publish(places, settings, owners);
            }
        }
        sleep(PAUSE).await;
        tokio::select! {
            () = confirmations.changed() => seen.at = None,
            result = timeout(LOOK_EVERY, changes.changed()) => if let Ok(Err(_)) = result {
                // The replica has ended, and the daemon will.
                return;
            },
        }
    }
}

/// What of the state was looked at, and when. To look at every guest of a large cluster takes milliseconds, and most changes
/// are about something else.
#[derive(Default)]
struct Seen {
    revision: Revision,
    at: Option<Instant>,
}

impl Seen {
    /// Whether guests may be somewhere else than at the last look.
    fn look(&mut self, state: &State, now: Instant) -> bool {
        let can_wait =
            |object| matches!(object, ObjectRef::Node(_)) && state.nodes().len() > MANY_NODES;
        // The state remembers a bounded number of changes.
        let has_moved = match state.changes_since(self.revision, usize::MAX) {
            Watch::Changes { changes, .. } => changes
                .iter()
                .any(|c| is_about_places(c.object) && !can_wait(c.object)),
            Watch::Resync { .. } => true,
        };
        self.revision = state.revision();
        let is_late = |at: Instant| now.duration_since(at) >= LOOK_EVERY;
        let looks = has_moved || self.at.is_none_or(is_late);
        if looks {
            self.at = Some(now);
        }
        looks
    }
}

fn is_about_places(object: ObjectRef) -> bool {
    matches!(
        object,
        ObjectRef::Guest(_)
            | ObjectRef::Migration(_)
            | ObjectRef::Network(_)
            | ObjectRef::SecurityGroup(_)
            | ObjectRef::Node(_)
    )
}

#[cfg(test)]
mod tests {
    use godwit_control_plane::workload::Workload;
    use godwit_proto::cluster::{ClusterCommand, Command, Desired};

    use super::*;
    use crate::fixtures::size;

    #[test]
    fn guests_are_looked_for_when_one_changes_and_from_time_to_time() {
        let mut cluster = Workload::full(size(1, 0, 1), 1);
        let (mut seen, start) = (Seen::default(), Instant::now());
        assert!(seen.look(&cluster.state, start));
        assert!(!seen.look(&cluster.state, start));
        let settings = cluster.state.settings();
        let settings = Desired {
            name: "renamed".into(),
            ..settings.unchanged()
        };
        let configure = ClusterCommand::Configure {
            settings,
            expected: None,
        };
        cluster.apply(Command::Cluster(configure)).unwrap();
        assert!(!seen.look(&cluster.state, start), "that moves no guest");
        let guest = cluster.guest();
        cluster.make(guest);
        assert!(seen.look(&cluster.state, start));
        assert!(!seen.look(&cluster.state, start));
        assert!(seen.look(&cluster.state, start + LOOK_EVERY));
    }
}
