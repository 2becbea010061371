//! Schemas of the reports that the guests' processes write and the API passes on.
//!
//! `godwit-migration` has their types. These here say the same for the document, and a test compares them.

use schemars::JsonSchema;

/// A progress sample of a migration.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub(in super::super) struct Progress {
    /// Time since the migration started, in milliseconds.
    at_ms: f64,
    phase: Phase,
    /// The current round, starting at 1. It is 0 before the first round.
    round: u32,
    /// Pages remaining in this round. In post-copy, pages not yet sent.
    remaining_pages: u64,
    /// Bytes sent so far.
    sent_bytes: u64,
    /// Measured throughput, in bytes per second. It is 0 before the first measurement.
    link_rate: f64,
    /// Dirty rate, in pages per second.
    dirty_rate: f64,
    /// The vCPU throttle, in percent of vCPU time.
    throttle_percent: u8,
    /// Predicted downtime of an immediate switchover, in milliseconds.
    predicted_downtime_ms: Option<f64>,
    /// Estimated time remaining, in milliseconds.
    eta_ms: Option<f64>,
    /// Whether the remaining time is known to be longer than `eta_ms`.
    eta_late: bool,
    /// The progress of the phase `copying-disks`, in percent.
    #[schemars(default, skip_serializing_if = "Option::is_none")]
    disk_percent: Option<u8>,
}

/// The phase of a migration, as seen by the source.
#[derive(JsonSchema)]
#[schemars(rename = "ProgressPhase", rename_all = "kebab-case")]
#[expect(dead_code, reason = "only its schema is used")]
enum Phase {
    /// Local disks are being copied to the target.
    CopyingDisks,
    /// The target is setting up the VM.
    Preparing,
    /// Memory is being copied while the VM runs.
    Copying,
    /// Samples are being sent for a forecast. The VM is not migrated.
    Forecasting,
    /// The ownership change is being announced. The VM is still running on the source.
    OpeningWindow,
    /// The VM is paused for the switchover.
    Switching,
    /// The source has handed the VM over, and the target is about to resume it.
    HandedOver,
    /// The VM is running on the target while its remaining memory is transferred.
    PostCopy,
    /// The link dropped after the handover, and the source is reconnecting.
    Recovering,
    /// The migration failed, and the VM is being resumed on the source.
    Unwinding,
    /// The migration has finished.
    Finished,
}

/// A migration forecast.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub(in super::super) struct Forecast {
    /// The migration mode: `pre-copy`, `post-copy` or `hybrid`.
    mode: String,
    /// The predicted outcome: `switch`, `post-copy` or `time-up`.
    ending: String,
    /// Whether pre-copy converges without post-copy or throttling.
    converges: bool,
    /// Predicted time until all memory is on the target or the timeout expires, in milliseconds.
    total_ms: f64,
    /// Predicted downtime, in milliseconds.
    blackout_ms: f64,
    /// Predicted number of rounds before the switchover.
    rounds: u32,
    /// Predicted total bytes on the wire.
    wire_bytes: u64,
    /// Predicted maximum vCPU throttle, in percent.
    throttle_percent: u8,
    /// Measured throughput, in bytes per second on the wire.
    link_rate: f64,
    /// Measured dirty rate, in distinct pages per second.
    dirty_rate: f64,
    /// Measured number of non-zero pages.
    content_pages: u64,
    /// Measured bytes on the wire per non-zero page.
    page_wire_bytes: f64,
    /// Measured bytes on the wire per non-zero page that is sent again.
    again_wire_bytes: f64,
    /// Memory that the target would read from its disks, if they are as fast as the source's. Absent if an older release runs the VM.
    from_disk_bytes: Option<u64>,
    /// Allocated bytes of the local disks that the target lacks. Absent if an older release runs the VM.
    disk_bytes: Option<u64>,
    /// Their part of `wire_bytes`.
    #[schemars(default, skip_serializing_if = "Option::is_none")]
    disk_wire_bytes: Option<u64>,
    /// An estimate of the part of `disk_bytes` that the target would take from its copy of an image.
    #[schemars(default, skip_serializing_if = "Option::is_none")]
    from_image_bytes: Option<u64>,
    /// The part of `total_ms` in which those disks are copied, before memory.
    disk_copy_ms: Option<f64>,
}

/// The final report of a migration.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub(in super::super) struct Receipt {
    /// The migration ID.
    migration: String,
    /// The VM ID.
    guest: String,
    /// The VM name.
    name: String,
    /// The user or component that requested the migration.
    asked_by: String,
    /// The reason given for the migration.
    why: String,
    /// The requested mode: `pre-copy`, `post-copy` or `hybrid`.
    mode: String,
    /// The outcome of the migration.
    outcome: Option<Outcome>,
    /// Phases, in order.
    phases: Vec<PhaseTime>,
    /// Rounds, in order. If there are very many, the earliest are omitted.
    rounds: Vec<Round>,
    /// Total number of rounds, including omitted rounds.
    rounds_total: u32,
    /// Guest memory, in bytes.
    memory_bytes: u64,
    /// Memory that the target read from its disks instead of the link, in bytes. Absent in reports of older releases.
    from_disk_bytes: Option<u64>,
    /// Whether the target had an earlier copy of the memory, so that only changes were sent. Absent in reports of older releases.
    retained_memory: Option<bool>,
    /// Size of the disks that were copied, in bytes.
    disk_bytes: u64,
    /// Bytes sent.
    bytes: BytesByKind,
    /// Bytes sent to each address of the target. The address of the control connection comes first.
    endpoints: Vec<Endpoint>,
    /// The downtime breakdown. `null` if the source has no confirmation that the VM is running on the target.
    blackout: Option<Blackout>,
    /// Number of pages sent at the target's request.
    requested_pages: u64,
    /// Number of times the link was reconnected.
    recoveries: u32,
    /// Maximum vCPU throttle, in percent.
    throttle_max_percent: u8,
    /// Deviations from the requested options that did not cause the migration to fail.
    warnings: Vec<String>,
    /// Total duration of the migration, in milliseconds.
    total_ms: f64,
}

/// The outcome of a migration, as seen by the source.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct Outcome {
    /// `completed`, `stayed-at-source`, `refused`, `source-stuck`, `never-started` or `unconfirmed`.
    result: String,
    /// The codes of the errors that caused this outcome.
    codes: Vec<u8>,
    /// The messages of those errors.
    errors: Vec<String>,
}

/// A migration phase and its start time.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct PhaseTime {
    phase: Phase,
    /// Start time, in milliseconds since the migration started.
    began_ms: f64,
}

/// A completed round.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct Round {
    /// The round number, starting at 1.
    round: u32,
    /// Start time, in milliseconds since the migration started.
    began_ms: f64,
    /// Time from the start of the round to its acknowledgment, in milliseconds.
    duration_ms: f64,
    /// Pages sent, or read from a disk by the target.
    pages: u64,
    /// Bytes sent.
    bytes: BytesByKind,
    /// Dirty pages at the end of the round.
    dirty_pages: u64,
    /// Dirty rate, in pages per second.
    dirty_rate: f64,
    /// Measured throughput, in bytes per second.
    link_rate: f64,
    /// The vCPU throttle during the round, in percent.
    throttle_percent: u8,
    /// Predicted downtime of a switchover after this round, in milliseconds.
    predicted_downtime_ms: f64,
    /// The reason for the decision made after this round. `null` for the last round.
    reason: Option<String>,
}

/// Bytes on the wire, by kind of page data.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct BytesByKind {
    /// Ranges of zero pages.
    zero: u64,
    /// Ranges of pages that the target already has.
    unchanged: u64,
    /// Deltas against an earlier copy.
    delta: u64,
    /// Compressed blocks.
    zstd: u64,
    /// Uncompressed pages.
    raw: u64,
    /// Places and digests of pages that are on a disk. Absent in reports of older releases.
    references: Option<u64>,
    /// The phase `copying-disks`, before compression. Absent without that phase.
    #[schemars(default, skip_serializing_if = "Option::is_none")]
    disks: Option<u64>,
}

/// Traffic to one address of the target.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct Endpoint {
    /// The address and port.
    address: String,
    /// Bytes of UDP and TCP payload.
    sent_bytes: u64,
}

/// The downtime breakdown, measured on the source. All times are in milliseconds.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
struct Blackout {
    /// Time to pause the vCPUs and devices.
    pause_ms: f64,
    /// Time from the pause until the last pages were passed to the link.
    last_pages_ms: f64,
    /// Time to save and restore the VM state.
    state_ms: f64,
    /// Time that messages spent on the link.
    wire_ms: f64,
    /// Time from the handover until the VM resumed, measured on the target.
    resume_ms: f64,
    /// Total downtime, until the source learned that the VM was running.
    total_ms: f64,
    /// Downtime as seen from the network, until the VM's first frame left the target. `null` if the VM sent no frames.
    outside_ms: Option<f64>,
}
