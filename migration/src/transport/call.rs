//! Connects to a target: to one of its addresses, or to all at once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, ConnectionError, Endpoint};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::addresses::Addresses;
use super::bulk_loop::BulkLoop;
use super::config::{Carries, Tuning, provider};
use super::error::TransportError;
use super::identity::{Fingerprint, Identity};
use super::shallow::QueueBound;
use super::socket;
use super::tag::TagKey;
use super::verify::PinnedTarget;

/// Connects to the target with the source's certificate.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub(super) target: Fingerprint,
    pub(super) identity: Arc<Identity>,
    pub(super) tuning: Tuning,
    pub(super) key: TagKey,
}

/// A connection to the pinned target, on which nothing has been sent yet.
#[derive(Debug)]
pub(super) struct Called {
    pub(super) address: SocketAddr,
    pub(super) endpoint: Endpoint,
    pub(super) connection: Connection,
    pub(super) bulk_loop: Option<BulkLoop>,
}

/// An address of the target that could not be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreached {
    /// The address.
    pub address: SocketAddr,
    /// The reason.
    pub why: String,
}

/// The result of connecting to all addresses, each list in the order given.
#[derive(Debug, Default)]
pub(super) struct Reached {
    /// The connections; at least one.
    pub(super) called: Vec<Called>,
    pub(super) unreached: Vec<Unreached>,
}

impl Caller {
    /// Connects to `address` from a new socket.
    pub(super) async fn call(
        &self,
        address: SocketAddr,
        carries: Carries,
        bound: &Arc<QueueBound>,
    ) -> Result<Called, TransportError> {
        let pin = Arc::new(PinnedTarget::new(provider(), self.target));
        let pinned = Arc::clone(&pin);
        let mut config = self
            .tuning
            .client(&self.identity, pinned, &carries, bound)?;
        let bind = |large| socket::endpoint(address, &self.tuning, large);
        let (endpoint, bulk_loop) = if let Carries::Bulk(large) = carries {
            let first_id = self.key.first_id();
            config.initial_dst_cid_provider(Arc::new(move || first_id));
            let started = BulkLoop::start(&self.tuning, || bind(large))?;
            (started.endpoint.clone(), Some(started))
        } else {
            (bind(None)?, None)
        };
        let connecting = {
            // quinn serves a connection on the runtime that it is made in.
            let _entered = bulk_loop.as_ref().map(|of| of.runtime.enter());
            endpoint.connect_with(config, address, Identity::NAME)
        };
        let connecting = connecting.map_err(|source| TransportError::Dial { address, source })?;
        // A wrong address is reported without the wait that pre-copy allows.
        let connected = timeout(self.tuning.silence_limit(), connecting).await;
        let connected = connected.unwrap_or(Err(ConnectionError::TimedOut));
        let connection = connected.map_err(|error| match pin.refused() {
            Some(found) => TransportError::PinMismatch {
                expected: self.target,
                found,
            },
            None => TransportError::lost(error),
        })?;
        Ok(Called {
            address,
            endpoint,
            connection,
            bulk_loop,
        })
    }

    /// Connects to all addresses at once. Once one has answered, the others have `grace` to answer; those
    /// that do not count as dead.
    ///
    /// # Errors
    /// When none can be reached: the reason for each.
    pub(super) async fn reach(
        &self,
        addresses: &Addresses,
        grace: Duration,
        bound: &Arc<QueueBound>,
    ) -> Result<Reached, TransportError> {
        let addresses = addresses.as_slice();
        let mut calls = JoinSet::new();
        for (place, &address) in addresses.iter().enumerate() {
            let (caller, bound) = (self.clone(), Arc::clone(bound));
            let carries = match self.tuning.connections_to(addresses.len()) {
                0 => Carries::Bulk(None),
                _ => Carries::Messages,
            };
            calls.spawn(async move {
                let called = caller.call(address, carries, &bound).await;
                (place, called)
            });
        }
        let silent = || Err(TransportError::DeadPeer);
        let mut answers: Vec<Result<Called, _>> = addresses.iter().map(|_| silent()).collect();
        let mut until = None;
        loop {
            let next = match until {
                Some(until) => timeout_at(until, calls.join_next()).await,
                None => Ok(calls.join_next().await),
            };
            // No calls are left, or the time is up: addresses without an answer count as dead.
            let Ok(Some(next)) = next else { break };
            let Ok((place, answer)) = next else { continue };
            if answer.is_ok() && until.is_none() {
                until = Some(Instant::now() + grace);
            }
            answers[place] = answer;
        }
        let mut reached = Reached::default();
        for (&address, answer) in addresses.iter().zip(answers) {
            match answer {
                Ok(called) => reached.called.push(called),
                Err(error) if addresses.len() == 1 => return Err(error),
                Err(error) => reached.unreached.push(Unreached {
                    address,
                    why: error.to_string(),
                }),
            }
        }
        if reached.called.is_empty() {
            let addresses = reached.unreached;
            return Err(TransportError::Unreachable { addresses });
        }
        Ok(reached)
    }
}
