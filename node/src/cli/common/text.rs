//! Formats small values for people.

use std::time::SystemTime;

use godwit_proto::api::{Assessment, ClusterStatus, LabelMap, Named, Time};
use serde::Serialize;

/// Nodes or machines that are named in a line; the others are counted.
pub(crate) const MAX_SHOWN: usize = 10;

/// Labels as on the command line.
pub(crate) fn labels(labels: &LabelMap) -> String {
    let labels = labels.iter().map(|(key, value)| format!("{key}={value}"));
    labels.collect::<Vec<_>>().join(",")
}

/// The names of objects, sorted.
pub(crate) fn names(named: &[Named], between: &str) -> String {
    let mut names = Vec::from_iter(named.iter().map(|named| named.name.as_str()));
    names.sort_by(|one, other| super::by_name::compare(one, other));
    names.join(between)
}

pub(crate) fn first_names(all: &[Named]) -> String {
    let shown = names(&all[..all.len().min(MAX_SHOWN)], ", ");
    match all.len().saturating_sub(MAX_SHOWN) {
        0 => shown,
        others => format!("{shown} and {others} more"),
    }
}

/// The nodes without KVM, where guests are slow.
pub(crate) fn without_kvm(status: &ClusterStatus) -> Option<String> {
    let nodes = &status.without_kvm;
    (!nodes.is_empty()).then(|| {
        format!(
            "{}: VMs run on the much slower emulator",
            first_names(nodes)
        )
    })
}

/// The word for a value in JSON.
pub(crate) fn sign<T: Serialize>(value: &T) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(word)) => word,
        Ok(other) => other.to_string(),
        Err(_) => String::new(),
    }
}

/// How long ago something was, by this host's clock.
pub(crate) fn age(time: Time) -> String {
    span(seconds_since(time))
}

/// A state, or `unknown` with the last known one and its age.
pub(crate) fn confirmed(state: &str, unconfirmed_since: Option<Time>) -> String {
    match unconfirmed_since {
        None => state.into(),
        Some(since) if state == "unknown" => format!("unknown (for {})", age(since)),
        Some(since) => format!("unknown (was {state} {} ago)", age(since)),
    }
}

/// The result of a check, in the server's words.
pub(crate) fn assessment(found: &Assessment) -> String {
    let text = format!("{}: {}", found.headline, found.detail);
    match found.unconfirmed_since {
        Some(since) => format!("{text} (last confirmed {} ago)", age(since)),
        None => text,
    }
}

/// The seconds since a time, by this host's clock. 0 if it has not come yet.
pub(crate) fn seconds_since(time: Time) -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now = now.map_or(0, |now| now.as_secs());
    now.saturating_sub(time.0.as_millis() / 1000)
}

/// The seconds in a span such as `90s`, `15m`, `12h` or `30d`.
pub(crate) fn parse_span(text: &str) -> Option<u64> {
    let units: [(char, u64); 4] = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)];
    units.into_iter().find_map(|(unit, seconds)| {
        let count: u64 = text.strip_suffix(unit)?.parse().ok()?;
        count.checked_mul(seconds)
    })
}

/// Seconds in the largest unit that leaves at least two of it, or in seconds.
fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_have_one_unit() {
        let spans = [0, 119, 120, 7199, 7200, 172_800].map(span);
        assert_eq!(spans, ["0s", "119s", "2m", "119m", "2h", "2d"]);
    }
}
