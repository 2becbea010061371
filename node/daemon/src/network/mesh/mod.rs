//! Guests on different nodes reach each other: [`godwit_network::mesh`] with this node's copy of the cluster's state, and
//! the connections between nodes.

mod links;
mod places;
mod routes;

pub(crate) use links::Links;
pub(crate) use routes::run;
