//! How long a link waits for a peer that is silent or stalled (MIG-62).
//!
//! QUIC's idle timeout is fixed in the handshake, so it has the longest value, and a task enforces the shorter ones.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quinn::Connection;

use super::config::Tuning;
use super::error::{Phase, TransportError};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// About three of QUIC's probe timeouts, which is also the lower limit of its idle timeout.
const MIN_SILENCE_IN_ROUND_TRIPS: u32 = 9;

/// How long data may wait because of an outage. QUIC doubles the time between retransmissions, and a connection with a full
/// congestion window sends nothing else.
pub(super) fn with_backoff(outage: Duration) -> Duration {
    outage * 2
}

/// The result of `work`, or [`TransportError::Stalled`] when it has `waited` that long.
pub(super) async fn within<T>(
    phase: Phase,
    waited: Duration,
    work: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    let done = tokio::time::timeout(waited, work).await;
    done.unwrap_or(Err(TransportError::Stalled { phase, waited }))
}

#[derive(Debug)]
pub(super) struct Timeouts {
    silence: Duration,
    stall: Duration,
    pre_copy: Option<Duration>,
    is_pre_copy_over: AtomicBool,
}

impl Timeouts {
    pub(super) fn new(tuning: &Tuning) -> Self {
        Self {
            silence: tuning.silence_limit(),
            stall: tuning.stall_limit,
            pre_copy: tuning.pre_copy_timeout,
            is_pre_copy_over: AtomicBool::new(false),
        }
    }

    pub(super) fn end_pre_copy(&self) {
        self.is_pre_copy_over.store(true, Ordering::Relaxed);
    }

    fn is_pre_copy_over(&self) -> bool {
        self.is_pre_copy_over.load(Ordering::Relaxed)
    }

    /// How long a write may make no progress.
    pub(super) fn stall(&self) -> Duration {
        self.pre_copy
            .filter(|_| !self.is_pre_copy_over())
            .map_or(self.stall, with_backoff)
    }

    /// Returns when the peer has been silent for too long. In pre-copy, only the control connection shows that, because
    /// only its keep-alives never wait behind data.
    pub(super) async fn expired(&self, connection: &Connection, is_control: bool) {
        let Some(pre_copy) = self.pre_copy else {
            return std::future::pending().await;
        };
        let (mut received, mut silence) = (0, Duration::ZERO);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let stats = connection.stats();
            if stats.udp_rx.datagrams != received {
                if is_control && silence >= self.silence {
                    tracing::warn!(?silence, "the migration's peer responds again");
                }
                (received, silence) = (stats.udp_rx.datagrams, Duration::ZERO);
                continue;
            }
            // Not the clock's time: while this process is stalled, it cannot hear the peer.
            silence += CHECK_INTERVAL;
            let limit = match self.is_pre_copy_over() {
                true => self.silence,
                false if is_control => pre_copy,
                // The pause can follow an outage before this connection's next keep-alive, so its time begins then.
                false => {
                    silence = Duration::ZERO;
                    continue;
                }
            };
            if silence >= limit.max(stats.path.rtt * MIN_SILENCE_IN_ROUND_TRIPS) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::frame::FrameKind;

    use super::*;
    use crate::transport::tests::{PATIENCE, ended, link_with};
    use crate::transport::{Cable, SourceLink, TargetLink};

    const SHORT: Duration = Duration::from_millis(300);

    async fn link(cable: &Cable) -> (SourceLink, TargetLink) {
        let target = Tuning {
            keep_alive: SHORT / 3,
            dead_after: SHORT,
            stall_limit: SHORT,
            pre_copy_timeout: Some(10 * PATIENCE),
            ..Tuning::default()
        };
        let source = Tuning {
            cable: Some(cable.clone()),
            ..target.clone()
        };
        let (source, target, ..) = link_with(source, target).await;
        (source, target)
    }

    #[tokio::test]
    async fn an_outage_during_pre_copy_only_delays_the_data() {
        let cable = Cable::default();
        let (mut source, mut target) = link(&cable).await;
        cable.cut(Some(4 * SHORT));
        let control = source.control.sender.send(FrameKind::Request, 1, b"late");
        control.await.unwrap();
        // More than QUIC buffers, so the write stalls too.
        let (sent, mut received) = (vec![7; 4 << 20], vec![0; 4 << 20]);
        tokio::try_join!(
            source.bulk[0].write(&sent),
            target.bulk[0].read_exact(&mut received, PATIENCE),
        )
        .unwrap();
        assert!(sent == received);
        let frame = target.control.receiver.receive(PATIENCE).await.unwrap();
        assert_eq!(frame.payload, b"late");
    }

    #[tokio::test]
    async fn after_pre_copy_both_sides_soon_detect_a_dead_peer() {
        let cable = Cable::default();
        let (source, target) = link(&cable).await;
        cable.cut(None);
        for peer in [&source.peer, &target.peer] {
            peer.end_pre_copy();
            let ended = ended(peer).await;
            assert!(matches!(ended, TransportError::DeadPeer), "{ended:?}");
        }
    }
}
