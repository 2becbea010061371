//! Migrations: runs the engine of `godwit-migration` on the guests of `godwit-vmm`.

mod arrived;
mod described;
mod disk_extents;
mod disk_hints;
pub(crate) mod disks;
pub mod fault;
mod fit;
mod forecast_identities;
mod ports;
mod source;
pub(crate) mod standby;
mod target;
mod threads;

pub use arrived::Arrived;
pub use described::Described;
pub use forecast_identities::ForecastIdentities;
pub use ports::{FollowingPort, GuestPort, LogPort, MemoryPort};
pub use source::{Leaver, copy_memory, forecast, move_guest};
pub(crate) use target::all;
pub use target::{Door, Here, Rest, receive_for_bench, receive_guest};

use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::runtime::Runtime;

/// Runs `work` on a thread of `runtime`, where the connections are that it waits for. On the calling thread, each of their
/// messages would have to wake one more thread.
fn run_on<T: Send + 'static>(
    runtime: &Runtime,
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    match runtime.block_on(runtime.spawn(work)) {
        Ok(done) => done,
        Err(failed) => std::panic::resume_unwind(failed.into_panic()),
    }
}

/// All of `reasons` as one error, with the code of the first.
fn joined(summary: &str, reasons: &[CodedError]) -> CodedError {
    let code = reasons.first().map_or(ErrorCode::Other, CodedError::code);
    let texts: Vec<_> = reasons.iter().map(ToString::to_string).collect();
    CodedError::new(code, format!("{summary}: {}", texts.join("; ")))
}
