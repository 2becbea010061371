//! The live-migration engine: source and target state machines, page codec, convergence policy and
//! transport. It defines the ports that a guest must implement, and knows neither KVM nor Raft.
//!
//! | module | holds |
//! |---|---|
//! | [`ports`] | the traits that a guest implements to be migrated |
//! | [`options`] | the settings of a migration |
//! | [`source`], [`target`] | the two state machines: events and the time in, commands out |
//! | [`page`] | the page codec: zero runs, deltas, compressed blocks |
//! | [`driver`] | the drivers, which carry out the commands of the state machines |
//! | `disk_pages` | pages that the target reads from its own disks instead of the link |
//! | [`checkpoint`] | the stream of checkpoints to a standby |
//! | [`fault`] | fault injection at named steps |
//! | [`transport`] | QUIC between source and target: control, bulk and fault streams |
//! | [`policy`] | the decision after each round: copy on, throttle the guest, switch, or give up |
//! | `throttle` | how much each vCPU is throttled, in proportion to its writes |
//! | [`forecast`] | a forecast of a migration, from measurements |
//! | [`report`] | progress, and the receipt |

#![forbid(unsafe_code)]

pub mod checkpoint;
mod disk_pages;
pub mod driver;
pub mod fault;
pub mod forecast;
pub mod options;
pub mod policy;
pub mod ports;
pub mod report;
pub mod source;
pub mod target;
mod throttle;
pub mod transport;

#[cfg(test)]
mod fake_memory;
#[cfg(test)]
mod sim;

use std::sync::{Mutex, MutexGuard, PoisonError};

use godwit_proto::codes::{CodedError, ErrorCode};

pub use godwit_page_codec as page;
pub use godwit_proto::PageSet;

/// Locks `mutex`, also after a thread has panicked with it: the state under each lock is consistent after every step.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The error of a migration whose link to `peer` ends while the guest is still at the source.
fn link_lost(peer: fault::Side, cause: Option<CodedError>) -> CodedError {
    let lost = format!("the connection to the {peer} was lost");
    let error = match cause {
        Some(cause) => cause.causing(lost),
        None => CodedError::new(ErrorCode::LinkLost, lost),
    };
    error.with_fix(format!(
        "check the {peer}'s log and the network between the hosts, then retry the migration"
    ))
}
