//! Texts about a VM's failover policy and its standby.

use godwit_control_plane::ownership::standby::MIN_INTERVAL;
use godwit_proto::api::{Failover, Guest, Intent, StandbyUsage};
use godwit_system::size::bytes;

/// The bytes per second of an idle VM's checkpoints, which are mostly device state, as `vm show` reports them.
const IDLE_CHECKPOINT_RATE: f64 = 500.0;
/// Those of the heartbeats in both directions, with all headers, from `bench standby --only idle`.
const HEARTBEAT_RATE: u64 = 12 << 10;

/// The policy as `--failover` takes it, and the state of the standby.
pub(super) fn failover(guest: &Guest) -> String {
    let Failover::Restart { priority } = guest.failover else {
        return "never".into();
    };
    match &guest.standby {
        None => format!("restart={priority}"),
        Some(_) if guest.intent == Intent::Stopped => format!("standby={priority}"),
        Some(_) if unconfirmed_since(guest).is_some() => format!("standby={priority}, unknown"),
        Some(standby) => format!("standby={priority}, {}", standby.state.name()),
    }
}

/// The state of a standby is as old as the VM's protection.
fn unconfirmed_since(guest: &Guest) -> Option<godwit_proto::api::Time> {
    let protection = guest.protection.as_ref()?;
    protection.summary.as_ref()?.unconfirmed_since
}

/// The lines of `vm show`.
pub(super) fn describe(guest: &Guest) -> String {
    let Some(standby) = &guest.standby else {
        return String::new();
    };
    let mut lines = vec![match (&standby.node, standby.since) {
        (Some(node), Some(since)) => {
            let state =
                crate::cli::common::text::confirmed(standby.state.name(), unconfirmed_since(guest));
            format!("{state} on {} since {since}", node.name)
        }
        _ => format!("none: {}", standby.reason.as_deref().unwrap_or("unknown")),
    }];
    let usage = guest.usage.as_ref().and_then(|usage| usage.standby);
    lines.extend(usage.map(cost));
    if standby.takeovers > 0 {
        lines.push(format!("takeovers: {}", standby.takeovers));
    }
    if standby.failed_takeovers > 0 {
        lines.push(format!(
            "takeovers that ended in a boot: {}",
            standby.failed_takeovers
        ));
    }
    lines.join("\n")
}

fn cost(usage: StandbyUsage) -> String {
    let ms = |us: u64| us as f64 / 1e3;
    let latency = usage.added_latency_us.map(ms);
    let mut parts = Vec::from_iter(latency.map(|ms| format!("added latency {ms:.1} ms")));
    parts.push(format!(
        "bandwidth {}/s",
        bytes(usage.sent_bytes_per_second)
    ));
    if let Some(pause) = usage.pause_us.map(ms) {
        let rate = usage.checkpoints_per_second;
        parts.push(format!("{rate} checkpoints/s, pause {pause:.2} ms"));
    }
    parts.join(", ")
}

/// What a standby would cost, from the encoded size of the pages that change in a second, and the link's bytes per second.
///
/// The bandwidth is a lower bound: a page that changes in several checkpoints is sent with each.
pub(super) fn forecast(changed: f64, link_rate: f64) -> String {
    if link_rate <= 0.0 {
        return String::new();
    }
    let changed = changed + IDLE_CHECKPOINT_RATE;
    let (rate, share) = (bytes(changed as u64), changed / link_rate);
    if share >= 1.0 {
        return format!(
            "needs {rate}/s, more than the link carries: the guest would be slowed, or lose its standby"
        );
    }
    format!(
        "needs at least {rate}/s ({:.0}% of the link), {}/s for heartbeats, and the VM's memory on a second node\n\
         delays output by up to {:.0} ms, plus a checkpoint's pause and a round trip between the nodes",
        share * 100.0,
        bytes(HEARTBEAT_RATE),
        MIN_INTERVAL.as_secs_f64() * 1e3 * (1.0 + share)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forecast_compares_a_standby_with_the_link() {
        let text = forecast(2e7, 1e8);
        assert!(
            text.contains("(20% of the link)") && text.contains("up to 6 ms"),
            "{text}"
        );
        let idle = forecast(0.0, 1e8);
        assert!(idle.contains("500 B/s (0% of the link), 12"), "{idle}");
        assert!(forecast(2e8, 1e8).contains("more than the link carries"));
        assert_eq!(forecast(2e7, 0.0), "");
    }
}
