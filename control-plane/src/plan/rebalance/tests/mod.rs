//! Tests the rebalancing planner on small clusters. `days` has the simulations.

mod days;
mod repairs;
mod waiting;

use std::collections::BTreeMap;

use godwit_proto::api::{GuestLoad, HostLoad};
use godwit_proto::cluster::{Command, FailoverPolicy, NewGuest, RebalanceCommand};
use godwit_proto::id::{GuestId, RebalanceId};

use super::*;
use crate::scheduler::tests::world::World;
use crate::state::tests::commands;

/// Nodes with 4 CPUs and 16 GiB, and the CPU demand of their VMs in thousandths.
struct Cluster {
    world: World,
    nodes: Vec<NodeId>,
    demand: BTreeMap<GuestId, u32>,
    rebalances: u8,
}

impl Cluster {
    fn of(nodes: usize) -> Self {
        let mut world = World::new();
        let nodes = (0..nodes)
            .map(|node| world.node(&format!("n{node}"), "", &[]))
            .collect();
        Self {
            world,
            nodes,
            demand: BTreeMap::new(),
            rebalances: 0,
        }
    }

    fn state(&self) -> &State {
        &self.world.workload.state
    }

    /// Starts a VM with one vCPU and no failover.
    fn vm(&mut self, node: usize, demand: u32, change: impl FnOnce(&mut NewGuest)) -> GuestId {
        let mut new = self
            .world
            .new_guest(&format!("vm{}", self.demand.len()), &[]);
        new.failover = FailoverPolicy::Never;
        change(&mut new);
        let id = self.world.start_on(new, self.nodes[node]);
        self.demand.insert(id, demand);
        id
    }

    fn vms(&mut self, node: usize, count: usize, demand: u32) -> Vec<GuestId> {
        (0..count).map(|_| self.vm(node, demand, |_| {})).collect()
    }

    fn pin(&mut self, guest: GuestId) {
        let pin = commands::tune(guest, |tuning| tuning.pinned = true);
        self.world.apply(pin);
    }

    /// What the nodes would report, after `change`. A node for which it returns `false` does not respond.
    fn loads_with(&self, change: impl Fn(usize, &mut HostLoad) -> bool) -> Loads {
        let mut loads = Loads::default();
        for (index, node) in self.nodes.iter().enumerate() {
            let guests = || self.state().guests_on(*node);
            let total: u32 = guests().map(|guest| self.demand[&guest.id]).sum();
            let load_of = |guest: &Guest| GuestLoad {
                sustained: self.demand[&guest.id],
                peak: self.demand[&guest.id],
                wait: total.saturating_sub(4000) * self.demand[&guest.id] / total.max(1),
                resident_bytes: guest.template.memory_bytes / 2,
                dirty_bytes_per_second: 0,
                is_complete: true,
            };
            let guests = guests()
                .map(|guest| (guest.id.to_string(), load_of(guest)))
                .collect();
            let mut load = HostLoad {
                available_bytes: 12 << 30,
                guests,
                ..HostLoad::default()
            };
            if change(index, &mut load) {
                loads.add(self.state(), *node, &load);
            }
        }
        loads
    }

    fn loads(&self) -> Loads {
        self.loads_with(|_, _| true)
    }

    /// The default request, `seconds` from now.
    fn request(&self, seconds: u64) -> Request {
        Request::new(
            self.state(),
            Timestamp::from_millis(self.state().now().as_millis() + seconds * 1000),
        )
    }

    fn plan_with(&self, loads: &Loads) -> Proposal {
        plan(self.state(), &Space::default(), loads, self.request(0))
    }

    fn plan_for(&self, request: Request) -> Proposal {
        plan(self.state(), &Space::default(), &self.loads(), request)
    }

    /// The moves for the default request, `seconds` from now, after `change`.
    fn moves_for(&self, seconds: u64, change: impl FnOnce(&mut Request)) -> Vec<RebalanceMove> {
        let mut request = self.request(seconds);
        change(&mut request);
        self.plan_for(request).moves
    }

    fn plan(&self) -> Proposal {
        self.plan_for(self.request(0))
    }

    fn make_room(&self, new: &NewGuest) -> Vec<RebalanceMove> {
        let (state, loads) = (self.state(), self.loads());
        make_room(
            state,
            (&Space::default(), &loads),
            &state.preview(new),
            None,
        )
    }

    /// Carries out the moves as the leader does.
    fn carry_out(&mut self, moves: Vec<RebalanceMove>) -> RebalanceId {
        self.rebalances += 1;
        let id = RebalanceId::from_bytes([self.rebalances; 16]);
        self.world
            .apply(Command::Rebalance(RebalanceCommand::Start {
                id,
                automatic: false,
                moves,
            }));
        while let Some(rebalance) = self.state().active_rebalance() {
            let round = round(self.state(), Some(&Space::default()), rebalance);
            assert!(
                round.skip.is_empty() && !round.start.is_empty(),
                "{round:?}"
            );
            for (guest, prepare) in round.start {
                self.world.apply(Command::Migration(prepare));
                let state = self.state();
                let migration = state.migration_of(state.guest(guest).unwrap()).unwrap().id;
                self.world.workload.migrate(migration);
            }
        }
        id
    }

    fn counts(&self) -> Vec<usize> {
        self.nodes
            .iter()
            .map(|node| self.state().guests_on(*node).count())
            .collect()
    }
}
