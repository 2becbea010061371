//! What a new cluster has from the beginning, so that a first guest with a disk and a network needs nothing else: a pool in
//! the nodes' data directories, and the NAT network. Both are named `default`.
//!
//! The leader makes them before the cluster has its first member, with the commands that users have for it. Whoever deletes
//! them does not get them again.

use godwit_control_plane::state::State;
use godwit_network::{BRIDGE, Range};
use godwit_proto::cluster::{Command, Pool, PoolKind, ResourceCommand};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{NetworkId, PoolId};
use godwit_system::random;

const NAME: &str = "default";

/// The commands that make what a cluster without members lacks. A leader that ended between two of them has left some.
pub(crate) fn missing(state: &State, range: Range) -> Result<Vec<Command>, CodedError> {
    let mut commands = Vec::new();
    if state.pools().next().is_none() {
        commands.push(ResourceCommand::CreatePool {
            id: PoolId::from_bytes(random::id()?),
            name: NAME.into(),
            kind: PoolKind::Local,
            path: Pool::IN_DATA_DIR.into(),
        });
    }
    if state.networks().next().is_none() {
        commands.push(ResourceCommand::CreateNetwork {
            id: NetworkId::from_bytes(random::id()?),
            name: NAME.into(),
            bridge: BRIDGE.into(),
            subnet: range.to_stored(),
            vlan: None,
            nat: godwit_proto::cluster::NatOptions::default(),
        });
    }
    Ok(commands.into_iter().map(Command::Resource).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::apply;

    #[test]
    fn a_leader_that_ended_halfway_leaves_the_rest_to_the_next() {
        let mut state = State::new("test");
        for left in [2, 1] {
            let mut commands = missing(&state, Range::DEFAULT).unwrap();
            assert_eq!(commands.len(), left);
            apply(&mut state, commands.remove(0));
        }
        assert_eq!(missing(&state, Range::DEFAULT).unwrap(), []);
        let pool = state.pools().next().unwrap();
        assert_eq!((&*pool.meta.name, &*pool.path), (NAME, "guest-volumes"));
        let network = state.networks().next().unwrap();
        assert_eq!((&*network.meta.name, &*network.bridge), (NAME, BRIDGE));
    }
}
