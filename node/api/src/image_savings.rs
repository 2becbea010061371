//! Corrects a VM's forecast for the disk data that its target takes from an image (REP-25). The VM's process cannot read images.

use godwit_migration::forecast::image_copy_time;
use serde_json::Value;

/// `None` if the forecast is from a release that does not give the disks' share of it.
pub(super) fn deduct(forecast: &str, image_bytes: u64) -> Option<String> {
    let mut forecast: Value = serde_json::from_str(forecast).ok()?;
    let disk_bytes = forecast["disk_bytes"].as_u64().filter(|bytes| *bytes > 0)?;
    let image_bytes = image_bytes.min(disk_bytes);
    let share = image_bytes as f64 / disk_bytes as f64;
    let saved_bytes = (forecast["disk_wire_bytes"].as_f64()? * share) as u64;
    let local_ms = image_copy_time(image_bytes).as_secs_f64() * 1e3;
    let saved_ms = (forecast["disk_copy_ms"].as_f64()? * share - local_ms).max(0.0);
    for key in ["wire_bytes", "disk_wire_bytes"] {
        forecast[key] = forecast[key].as_u64()?.saturating_sub(saved_bytes).into();
    }
    for key in ["total_ms", "disk_copy_ms"] {
        forecast[key] = (forecast[key].as_f64()? - saved_ms).into();
    }
    forecast["from_image_bytes"] = image_bytes.into();
    Some(forecast.to_string())
}
