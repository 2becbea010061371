//! Subject `migrate`: a guest that moves over a link between two network namespaces.
//!
//! Godwit, QEMU and Cloud Hypervisor migrate the same guest over the same link, in turns.
//! Downtime, wire bytes and total time are measured from outside, in the same way for all.
//! Where a baseline runs with several settings, the one with the best median counts.

mod blackout;
mod bytes;
mod cloud_hypervisor;
mod corpus;
mod cost;
mod debian;
mod follow;
mod godwit;
mod heartbeat;
mod large;
mod link;
mod lossy;
mod no_gain;
mod one_copy;
mod page_cache;
mod qemu;
mod rate;
mod relay;
mod results;
mod trip;
mod warm;

use super::{Part, Samples};
pub(super) use link::End;
pub(super) use qemu::credentials;

/// The parts, by name.
pub(super) const PARTS: &[Part] = &[
    ("idle downtime", blackout::idle),
    ("busy downtime", blackout::half_the_link),
    ("four times the link", follow::four_times_the_link),
    ("bytes", bytes::contents),
    ("page cache", page_cache::total_time),
    ("no gain", no_gain::total_time),
    ("Debian files", debian::files),
    ("Debian PostgreSQL", debian::postgres),
    ("encrypted 1500", rate::random_1500),
    ("lossy", lossy::throughput),
    ("large 1 TiB", large::one_tib),
    ("throughput", cost::throughput),
];

/// The tuning with the smallest median (or the largest, for a rate), with its samples.
fn best<T>(tried: &[(T, Samples)], larger_is_better: bool) -> Option<(&T, &Samples)> {
    let sign = if larger_is_better { -1.0 } else { 1.0 };
    tried
        .iter()
        .filter_map(|(tuning, samples)| Some((tuning, samples, samples.median()? * sign)))
        .min_by(|one, two| one.2.total_cmp(&two.2))
        .map(|(tuning, samples, _)| (tuning, samples))
}
