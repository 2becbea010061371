//! A typed client for Godwit's HTTP API, over a daemon's Unix socket or over TLS.
//!
//! [`Client`] has a method for each API operation. Most return a [`Call`], which sends nothing until you `.await` it in
//! a Tokio runtime, or [`wait`](Call::wait) for it in blocking code. Requests and responses are the types in [`api`].
//!
//! ```no_run
//! use godwit_client::api::{CreateGuest, Guest, MigrateGuest};
//! use godwit_client::{Client, Endpoint, Error};
//!
//! fn main() -> Result<(), Error> {
//!     let client = Client::new(Endpoint::socket("/run/godwit/godwit.sock"));
//!     client.create(&CreateGuest::new("web")).wait()?;
//!     for vm in client.list::<Guest>().wait()?.items {
//!         println!("{} is {}", vm.name, vm.state.name());
//!     }
//!     Ok(())
//! }
//!
//! async fn migrate(client: &Client) -> Result<String, Error> {
//!     Ok(client.migrate_guest("web", &MigrateGuest::default()).await?.id)
//! }
//! ```
//!
//! Every write has an idempotency key. If the connection breaks, the client resends the write for up to 10 s, and the
//! cluster applies it only once. [`Error::outcome`] reports whether a failed request may have taken effect.
//!
//! A [`Follower`] waits for a migration, a backup or any other operation.

mod access;
mod backups;
mod call;
mod certificates;
mod client;
mod document;
mod dry_runs;
mod endpoint;
mod error;
mod export;
mod follow;
mod guest_access;
mod guest_changes;
mod history;
mod image_pulls;
mod operations;
mod proxy;
mod released;
mod security_groups;
mod settings;
#[cfg(test)]
mod tests;
mod transport;
mod tunnel;
mod upload;
mod watch;

pub use godwit_proto::api;
pub use godwit_proto::codes::{CodedError, ErrorCode};

pub use call::Call;
pub use client::Client;
pub use document::{Document, parse};
pub use endpoint::{Address, Endpoint, Stream};
pub use error::{Error, Outcome, is_transient};
pub use export::{Export, Part};
pub use follow::{Follower, Subject, is_interruption};
pub use guest_access::GuestPath;
pub use operations::{EventFilter, MigrationProgress, Readiness, StopMode};
pub use tunnel::Channel;
pub use upload::NewImage;
pub use watch::Watch;

/// The prefix of all versioned API paths.
pub const PATH_PREFIX: &str = "/v1/";
