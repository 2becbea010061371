//! How a host joins and leaves the cluster, and what it reports about itself.

pub(crate) mod admission;
pub(crate) mod ca_key;
pub(crate) mod joining;
pub(crate) mod leaving;
pub(crate) mod lockout;
pub(crate) mod record;
pub(crate) mod report;
pub(crate) mod rotation;
pub(crate) mod rotation_step;
pub(crate) mod status;
