//! Keeps the Raft group in line with the cluster: the leader makes every node a member of the group,
//! and chooses the voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_control_plane::voters::{self, MAX_VOTERS, Situation, Step};
use godwit_proto::cluster::Scheduling;
use godwit_proto::id::NodeId;
use godwit_raft::{ChangeError, Member, Replica, Role};

use crate::host::poll::next_poll;

/// How often the leader checks the members of the Raft group.
const LOOK: Duration = Duration::from_millis(500);
/// The pause after a change: the next step can follow at once.
const GO_ON: Duration = Duration::from_millis(20);

/// A node that lacks more entries than this does not count as having the log.
const MAX_LAG: u64 = 100;
/// A learner gets a vote only if it has answered a heartbeat that is at most this old, which allows for two of the longest
/// round trips.
const RECENT: Duration = Duration::from_millis(700);

/// Keeps the Raft group's members the same as the cluster's nodes, while this node leads.
pub(crate) async fn run(me: NodeId, replica: Replica) {
    let mut pause = LOOK;
    loop {
        match pause {
            LOOK => next_poll(LOOK).await,
            _ => tokio::time::sleep(pause).await,
        }
        pause = LOOK;
        if !replica.role().borrow().am_leader {
            continue;
        }
        match look(me, &replica).await {
            Ok(true) => pause = GO_ON,
            Ok(false) => {}
            Err(error) => {
                tracing::info!(%error, "cannot change the Raft membership yet; retrying");
            }
        }
    }
}

/// Takes the next step, and returns whether there was one.
async fn look(me: NodeId, replica: &Replica) -> Result<bool, ChangeError> {
    let role = replica.role().borrow().clone();
    let admitted = replica.with_state(|state| {
        // A worker is not even a learner, whose responses could depose the leader. It fetches the log.
        let candidates = state.nodes().filter(|found| !found.id.is_worker());
        let admitted = candidates.map(|found| Admitted {
            member: Member {
                id: found.id,
                address: found.address.clone(),
            },
            failure_domain: found.failure_domain.clone(),
            is_alive: state.holds_lease(found.id),
            is_drained: state.is_drained(found.id),
            is_enabled: found.scheduling == Scheduling::Enabled,
            answers: role
                .answered
                .get(&found.id)
                .is_some_and(|at| at.elapsed() < RECENT),
        });
        admitted.collect::<Vec<_>>()
    });
    let was_removed = |state: &State| state.former_node(me).is_some();
    let removed = replica.with_state(was_removed);
    let known: BTreeSet<NodeId> = admitted.iter().map(|found| found.member.id).collect();
    // In a new cluster, the first node is in the Raft group before it is in the state: leave the
    // group alone until then. A leader that was removed has to hand over its leadership.
    if !known.contains(&me) && !removed {
        return Ok(false);
    }
    // Nodes whose address has changed.
    let addresses: BTreeMap<NodeId, &str> = role
        .members
        .iter()
        .map(|member| (member.id, member.address.as_str()))
        .collect();
    let moved = admitted.iter().map(|found| &found.member).filter(|member| {
        let old = addresses.get(&member.id);
        old.is_some_and(|old| *old != member.address)
    });
    replica.add_learners(moved.cloned().collect()).await?;
    for member in &role.members {
        if !known.contains(&member.id) && !role.voters.contains(&member.id) {
            replica.remove(member.id).await?;
        }
    }
    let Some(step) = next(me, &admitted, &role) else {
        return Ok(false);
    };
    match step {
        Step::AddLearners(ids) => {
            let newcomers = admitted.into_iter().map(|found| found.member);
            let newcomers = newcomers.filter(|member| ids.contains(&member.id));
            replica.add_learners(newcomers.collect()).await?;
        }
        Step::SetVoters(voters) => replica.set_voters(voters).await?,
        Step::TransferLeader(to) => replica.transfer_leader(to).await?,
    }
    Ok(true)
}

/// A node of the cluster's state.
struct Admitted {
    member: Member,
    failure_domain: String,
    is_alive: bool,
    is_drained: bool,
    /// Not cordoned, as a host is that shuts down.
    is_enabled: bool,
    /// A lease does not show that: it outlasts its node, and is renewed through a relay too.
    answers: bool,
}

fn next(leader: NodeId, admitted: &[Admitted], role: &Role) -> Option<Step> {
    let last = role.last_log.unwrap_or(0);
    let has_log = |id: &NodeId| {
        let matched = role.progress.get(id).copied().flatten();
        *id == leader || matched.is_some_and(|matched| last.saturating_sub(matched) <= MAX_LAG)
    };
    // A drained voter gives up its vote only to a spare, so that the number of voters stays the same.
    let votes = |found: &Admitted| role.voters.contains(&found.member.id);
    let is_spare = |found: &Admitted| {
        !votes(found)
            && found.is_alive
            && found.is_enabled
            && found.answers
            && has_log(&found.member.id)
    };
    let is_leaving = |found: &&Admitted| votes(found) && found.is_drained;
    // A drained node is still better than a voter that is down or removed.
    let usable = admitted
        .iter()
        .filter(|found| votes(found) && found.is_alive);
    let can_avoid_drained = usable.count() == role.voters.len();
    let leaving = admitted
        .iter()
        .find(is_leaving)
        .filter(|_| can_avoid_drained && admitted.iter().any(is_spare));
    let nodes = admitted.iter().map(|found| voters::Node {
        id: found.member.id,
        failure_domain: found.failure_domain.clone(),
        is_alive: found.is_alive,
        is_leaving: leaving.is_some_and(|leaving| leaving.member.id == found.member.id),
        // Otherwise the vote could return to it, for a better spread over failure domains.
        has_log: has_log(&found.member.id)
            && (found.answers || votes(found))
            && !(found.is_drained && can_avoid_drained),
    });
    // A removed voter is needed until its vote is taken. It holds no lease, but it counts as alive if
    // it follows the log, because then it helps to commit that change.
    let is_admitted = |id: &NodeId| admitted.iter().any(|found| found.member.id == *id);
    let removed = role.voters.iter().filter(|id| !is_admitted(id));
    let removed = removed.map(|id| voters::Node {
        id: *id,
        failure_domain: String::new(),
        is_alive: has_log(id),
        is_leaving: true,
        has_log: has_log(id),
    });
    let nodes: Vec<voters::Node> = nodes.chain(removed).collect();
    voters::next_step(&Situation {
        nodes: &nodes,
        members: &role.members.iter().map(|member| member.id).collect(),
        voters: &role.voters,
        leader,
        becoming: role.becoming.as_ref(),
        most: MAX_VOTERS,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::node;

    fn admitted(numbers: &[u8]) -> Vec<Admitted> {
        let admitted = numbers.iter().map(|number| Admitted {
            member: Member {
                id: node(*number),
                address: "x".into(),
            },
            failure_domain: String::new(),
            is_alive: true,
            is_drained: false,
            is_enabled: true,
            answers: true,
        });
        admitted.collect()
    }

    /// The role of the leader, number 1. All members have its whole log.
    fn role(voters: &[u8], members: &[u8]) -> Role {
        Role {
            am_leader: true,
            voters: voters.iter().copied().map(node).collect(),
            members: admitted(members).into_iter().map(|a| a.member).collect(),
            last_log: Some(7),
            progress: members.iter().map(|m| (node(*m), Some(7))).collect(),
            ..Role::default()
        }
    }

    #[test]
    fn a_leader_that_votes_alone_and_was_removed_leaves_its_vote_to_a_learner() {
        let next = next(node(1), &admitted(&[2]), &role(&[1], &[1, 2]));
        assert_eq!(next, Some(Step::SetVoters([node(2)].into())));
    }

    #[test]
    fn a_drained_voter_is_replaced_only_by_a_spare_that_is_not_drained() {
        let step = |members: &[u8], voters: &[u8], drained: &[u8]| {
            let mut admitted = admitted(members);
            for number in drained {
                admitted[usize::from(number - 1)].is_drained = true;
                admitted[usize::from(number - 1)].is_enabled = false;
            }
            next(node(1), &admitted, &role(voters, members))
        };
        let set = |voters: &[u8]| Some(Step::SetVoters(voters.iter().copied().map(node).collect()));
        assert_eq!(step(&[1, 2], &[1], &[1]), set(&[2]));
        assert_eq!(step(&[1, 2], &[1], &[1, 2]), None);
        let mut silent_spare = admitted(&[1, 2]);
        (silent_spare[0].is_drained, silent_spare[1].answers) = (true, false);
        assert_eq!(next(node(1), &silent_spare, &role(&[1], &[1, 2])), None);
        assert_eq!(step(&[1, 2, 3], &[1, 2, 3], &[2]), None);
        assert_eq!(step(&[1, 2, 3, 4], &[1, 2, 3], &[2, 3]), set(&[1, 3, 4]));
        assert_eq!(step(&[1, 2, 3, 4], &[1, 3, 4], &[2, 3]), None);
    }

    #[test]
    fn two_voters_of_three_that_were_removed_at_once_lose_their_votes_in_one_step() {
        let role = role(&[1, 2, 3], &[1, 2, 3]);
        let next = next(node(1), &admitted(&[1]), &role);
        assert_eq!(next, Some(Step::SetVoters([node(1)].into())));
    }
}
