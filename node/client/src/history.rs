//! The stored history of nodes, VMs and pools.

use godwit_proto::api::{History, LoadSummary, Pool, PoolHistory, Resource, Time};
use hyper::Method;

use crate::{Call, Client};

impl Client {
    /// Reads the load of a node or a VM between two times.
    pub fn history_between<T: Resource>(&self, name: &str, from: Time, to: Time) -> Call<History> {
        between(self.history::<T>(name), from, to)
    }

    /// Reads the space of a pool between two times.
    pub fn pool_history(&self, pool: &str, from: Time, to: Time) -> Call<PoolHistory> {
        between(
            self.action::<Pool, _>(Method::GET, pool, "history"),
            from,
            to,
        )
    }

    /// Reads the average load of all nodes and VMs between two times.
    pub fn load_summary(&self, from: Time, to: Time) -> Call<LoadSummary> {
        between(self.call(Method::GET, &["history"]), from, to)
    }
}

fn between<T>(call: Call<T>, from: Time, to: Time) -> Call<T> {
    call.param("from", Some(from)).param("to", Some(to))
}
