//! The thread of one connection for bulk.
//!
//! Socket, QUIC and the work on the connection's pages are tasks of a runtime with one worker. So a page stays in the cache
//! of one processor, no thread wakes another while pages flow, and each further connection can use a further processor.
//! The connection is quinn's like any other: certificates, admission, congestion control, cap and the common end of a link
//! need no second implementation.

use std::sync::Arc;

use quinn::Endpoint;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::config::Tuning;
use super::error::TransportError;
use super::link::GOODBYE;

/// A thread with an endpoint of its own. It ends when all clones are dropped and its last packets are sent.
#[derive(Clone, Debug)]
pub(super) struct BulkLoop {
    pub(super) endpoint: Endpoint,
    pub(super) runtime: Handle,
    _needed: Arc<oneshot::Sender<()>>,
}

impl BulkLoop {
    /// Starts a loop that serves the endpoint which `endpoint` makes.
    ///
    /// # Errors
    /// [`TransportError::Loop`], or those of `endpoint`.
    pub(super) fn start(
        tuning: &Tuning,
        endpoint: impl FnOnce() -> Result<Endpoint, TransportError>,
    ) -> Result<Self, TransportError> {
        // Not a runtime for the current thread: work that waits for a disk must be able to leave the connection to another one.
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("bulk").enable_all();
        if let Some(threads) = &tuning.threads {
            let (begun, over) = (threads.clone(), threads.clone());
            builder.on_thread_start(move || begun.enter());
            builder.on_thread_stop(move || over.leave());
        }
        let owned = builder.build().map_err(TransportError::Loop)?;
        let runtime = owned.handle().clone();
        let endpoint = {
            let _entered = runtime.enter();
            endpoint()
        };
        let (needed, released) = oneshot::channel();
        let closing = endpoint.as_ref().ok().cloned();
        runtime.spawn(async move {
            let _ = released.await;
            if let Some(endpoint) = closing {
                // If this is too short, the peer notices the end by itself.
                let _ = timeout(GOODBYE, endpoint.wait_idle()).await;
            }
            owned.shutdown_background();
        });
        Ok(Self {
            endpoint: endpoint?,
            runtime,
            _needed: Arc::new(needed),
        })
    }
}
