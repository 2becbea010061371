//! The properties that must hold, one file each.

mod acknowledged;
mod begun_once;
mod healed;
mod memory_fits_disks;
mod never_stopped;
mod not_taken_while_it_runs;
mod one_moment;
mod one_runner;
mod pages_kept;
mod within_project;
mod within_template;
mod workers_last;

pub(super) use begun_once::Begun;

/// Data that checks keep between events.
#[derive(Default)]
pub(super) struct Checks {
    pub(super) begun: Begun,
    copies: one_moment::Copies,
}
