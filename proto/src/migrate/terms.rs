//! The options of a migration that a user can set.

use rkyv::Archive;

use super::Mode;
use crate::codes::{CodedError, ErrorCode};
use crate::field::{self, Required};

/// The most bulk streams that a user may ask for.
pub const MAX_ASKED_STREAMS: u16 = 16;
/// The lowest cap on a migration's bandwidth, in bytes a second.
pub const MIN_BANDWIDTH_CAP: u64 = 64 << 10;
/// The highest limit of a blackout, in milliseconds.
pub const MAX_DOWNTIME_LIMIT_MS: u64 = 60_000;
/// The shortest timeout or recovery window, in milliseconds.
pub const MIN_TIMEOUT_MS: u64 = 1_000;
/// The longest one: 7 days.
pub const MAX_TIMEOUT_MS: u64 = 7 * 86_400_000;
/// The highest throttle, in percent of the vCPUs' time.
pub const MAX_THROTTLE: u8 = 99;
/// The zstd levels that a user may ask for.
pub const LEVELS: std::ops::RangeInclusive<i8> = -7..=19;

/// Migration options. Omitted options use their defaults.
#[derive(
    Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Terms {
    /// The migration mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// Maximum predicted downtime at which the VM may switch over, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = 1, max = MAX_DOWNTIME_LIMIT_MS)))]
    pub downtime_limit_ms: Option<u64>,
    /// Maximum time until the switchover, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = MIN_TIMEOUT_MS, max = MAX_TIMEOUT_MS)))]
    pub timeout_ms: Option<u64>,
    /// The action to take when the timeout expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_action: Option<TimeoutAction>,
    /// Bandwidth limit, in bytes per second on the wire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = MIN_BANDWIDTH_CAP)))]
    pub bandwidth_cap: Option<u64>,
    /// Number of bulk data streams.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = 1, max = MAX_ASKED_STREAMS)))]
    pub streams: Option<u16>,
    /// Initial throttle, in percent of vCPU time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(max = MAX_THROTTLE)))]
    pub throttle_start: Option<u8>,
    /// Throttle increase for each further step, in percentage points.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(max = MAX_THROTTLE)))]
    pub throttle_step: Option<u8>,
    /// Maximum throttle, in percent. 0 disables throttling.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(max = MAX_THROTTLE)))]
    pub throttle_max: Option<u8>,
    /// How pages are compressed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// Whether the source and target compare all memory at the switchover.
    #[serde(skip_serializing_if = "is_false")]
    pub verify: bool,
    /// How long the source tries to reconnect if the link drops after the handover, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = MIN_TIMEOUT_MS, max = MAX_TIMEOUT_MS)))]
    pub recovery_window_ms: Option<u64>,
    /// How long the source retains guest memory to speed up a migration back, in milliseconds. 0 disables retention.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retain_ms: Option<u64>,
    /// Whether the migration competes with VMs for CPU time on both hosts, instead of yielding to them. A cluster below
    /// feature level 3 ignores it.
    #[serde(skip_serializing_if = "is_false")]
    #[rkyv(with = Required<{ field::name("terms.urgent") }, 3>)]
    pub urgent: bool,
    /// The protocol that carries memory pages; by default the cluster's `migration_transport`, or else QUIC. A cluster
    /// below feature level 3 ignores it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[rkyv(with = Required<{ field::name("terms.transport") }, 3>)]
    pub transport: Option<Transport>,
}

keywords! {
    /// The protocol that carries memory pages. Control messages and post-copy page faults always use QUIC.
    #[derive(Default)]
    #[cfg_attr(feature = "schema", schemars(rename = "MigrationTransport"))]
    pub enum Transport {
        /// QUIC.
        #[default]
        Quic = "quic",
        /// TLS 1.3 over TCP. If it is unavailable, the migration uses QUIC and reports a warning.
        Tcp = "tcp",
    }
}

keywords! {
    /// The action to take if a VM has not switched over when the timeout expires.
    pub enum TimeoutAction {
        /// Cancel the migration. The VM stays on the source.
        Cancel = "cancel",
        /// Switch to post-copy.
        PostCopy = "post-copy",
        /// Pause the VM until its remaining memory is sent.
        Pause = "pause",
    }
}

/// How pages are compressed. As JSON: `"auto"`, `"off"` or `{"level": 3}`.
#[derive(
    Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    serde::Serialize,
    serde::Deserialize,
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Compression {
    /// Use the codec that is measured to be fastest.
    Auto,
    /// No compression.
    Off,
    /// Use zstd at this level.
    Level(
        #[cfg_attr(feature = "schema", schemars(range(min = *LEVELS.start(), max = *LEVELS.end())))]
         i8,
    ),
}

impl Terms {
    /// Whether all options have their defaults.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the guest may run at the target before all its memory is there.
    #[must_use]
    pub fn may_leave_memory(&self) -> bool {
        let by_mode = self.mode != Some(Mode::PreCopy) && self.mode != Some(Mode::Local);
        by_mode || self.timeout_action == Some(TimeoutAction::PostCopy)
    }

    /// Checks whether these options allow a migration to another host.
    ///
    /// # Errors
    /// [`ErrorCode::RequestInvalid`] with every invalid option.
    pub fn check(&self) -> Result<(), CodedError> {
        let mut wrong = Vec::new();
        if self.mode == Some(Mode::Local) {
            wrong.push("mode \"local\" only works within a host".to_owned());
        }
        if self
            .streams
            .is_some_and(|n| !(1..=MAX_ASKED_STREAMS).contains(&n))
        {
            wrong.push(format!("streams must be 1 to {MAX_ASKED_STREAMS}"));
        }
        if self.bandwidth_cap == Some(0) {
            wrong.push("bandwidth_cap must be greater than 0".into());
        }
        let percents = [self.throttle_start, self.throttle_step, self.throttle_max];
        if percents.into_iter().flatten().any(|it| it > MAX_THROTTLE) {
            wrong.push(format!(
                "throttle values must be 0 to {MAX_THROTTLE} percent"
            ));
        }
        if let Some(Compression::Level(level)) = self.compression
            && !LEVELS.contains(&level)
        {
            let (least, most) = (LEVELS.start(), LEVELS.end());
            wrong.push(format!("compression level must be {least} to {most}"));
        }
        if wrong.is_empty() {
            return Ok(());
        }
        let text = format!("invalid migration options: {}", wrong.join("; "));
        Err(CodedError::new(ErrorCode::RequestInvalid, text)
            .with_fix("correct or omit these options"))
    }
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_false(it: &bool) -> bool {
    !*it
}
