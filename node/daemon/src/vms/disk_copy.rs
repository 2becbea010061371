//! Accounts for the disk copy of a migration, which ends before the VM process starts to count.

use godwit_control_plane::state::CopiedDisks;
use godwit_proto::cluster::limits::MAX_RECEIPT_BYTES;
use godwit_proto::migrate::{MIN_TIMEOUT_MS, Terms, TimeoutAction};
use serde_json::{Value, json};

/// A migration fails if a timeout's action cannot start within twice the timeout, so the timeout must not be too short.
const MIN_ACTION_TIMEOUT_MS: u64 = 10_000;

/// The part of the timeout that is left for memory.
pub(super) fn remaining_timeout_ms(terms: &Terms, disks: CopiedDisks) -> Option<u64> {
    let timeout = terms.timeout_ms?;
    let least = match terms.timeout_action {
        None | Some(TimeoutAction::Cancel) => MIN_TIMEOUT_MS,
        Some(_) => MIN_ACTION_TIMEOUT_MS,
    };
    Some(
        timeout
            .saturating_sub(disks.duration_ms)
            .max(least.min(timeout)),
    )
}

/// Makes the disk copy the first phase of a report. `None` if the report is malformed, or would become too long.
pub(super) fn add_to_report(report: &str, disks: CopiedDisks) -> Option<String> {
    let mut report: Value = serde_json::from_str(report).ok()?;
    let delay = |time: &mut Value| {
        *time = (time.as_f64()? + disks.duration_ms as f64).into();
        Some(())
    };
    delay(report.get_mut("total_ms")?)?;
    for list in ["phases", "rounds"] {
        for item in report.get_mut(list)?.as_array_mut()? {
            delay(item.get_mut("began_ms")?)?;
        }
    }
    let phase = json!({"phase": "copying-disks", "began_ms": 0.0});
    report.get_mut("phases")?.as_array_mut()?.insert(0, phase);
    *report.get_mut("disk_bytes")? = disks.size_bytes.into();
    let bytes = report.get_mut("bytes")?.as_object_mut()?;
    bytes.insert("disks".into(), disks.sent_bytes.into());
    Some(report.to_string()).filter(|text| text.len() <= MAX_RECEIPT_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_copy_counts_toward_the_timeout() {
        let pause = Some(TimeoutAction::Pause);
        let disks = CopiedDisks {
            duration_ms: 60_000,
            ..CopiedDisks::default()
        };
        for (timeout_ms, timeout_action, left) in [
            (None, None, None),
            (Some(90_000), None, Some(30_000)),
            (Some(60_000), None, Some(1000)),
            (Some(30_000), pause, Some(10_000)),
            (Some(2000), pause, Some(2000)),
        ] {
            let terms = Terms {
                timeout_ms,
                timeout_action,
                ..Terms::default()
            };
            assert_eq!(remaining_timeout_ms(&terms, disks), left);
        }
    }
}
