//! The properties that must hold, one file each.

mod acknowledged;
mod begun_once;
mod healed;
mod memory_fits_disks;
mod never_stopped;
mod no_lost_write;
mod not_taken_while_it_runs;
mod one_moment;
mod one_runner;
mod pages_kept;
mod within_project;
mod within_template;
mod workers_last;

use std::collections::BTreeMap;

use godwit_proto::id::GuestId;

pub(super) use begun_once::Begun;

/// Data that checks keep between events.
#[derive(Default)]
pub(super) struct Checks {
    pub(super) begun: Begun,
    copies: one_moment::Copies,
    /// The number of the last write to any local volume.
    pub(super) writes: u64,
    /// The number of the last write that each VM has flushed.
    pub(super) flushed: BTreeMap<GuestId, u64>,
}
