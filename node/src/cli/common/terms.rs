//! Options that set the terms of a migration.

use std::str::FromStr;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Arg, Args, ValueEnum};
use godwit_proto::migrate::{self, Compression, Mode, TimeoutAction, Transport};

use godwit_system::size::Size;

/// The terms of a migration.
#[derive(Args, Clone, Debug)]
pub(crate) struct Terms {
    /// Maximum predicted downtime at which to switch to the target, in milliseconds [default: 300]
    #[arg(long, value_name = "MS")]
    downtime_limit: Option<u64>,
    /// When to copy memory: before the VM runs on the target (pre-copy), afterward (post-copy), or before for as long as
    /// the rounds keep shrinking, then afterward (hybrid). Use local to migrate to another process on this host without
    /// copying memory [default: hybrid]
    #[arg(long, value_enum, value_name = "MODE")]
    mode: Option<ModeArg>,
    /// Time limit for the VM to be running on the target, in seconds [default: 3600]
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
    /// Action on timeout: keep the VM on the source (cancel), switch and then copy the remaining memory (post-copy), or
    /// pause the VM while copying it (pause) [default: cancel]
    #[arg(long, value_enum, value_name = "ACTION")]
    timeout_action: Option<TimeoutActionArg>,
    /// Initial vCPU throttling if pre-copy does not converge, in percent of CPU time
    /// [default: 20, at most --throttle-max]
    #[arg(long, value_name = "PERCENT")]
    throttle_start: Option<u8>,
    /// Throttling increase per step, in percent [default: 10]
    #[arg(long, value_name = "PERCENT")]
    throttle_step: Option<u8>,
    /// Maximum throttling, in percent; 0 disables throttling [default: 99]
    #[arg(long, value_name = "PERCENT")]
    throttle_max: Option<u8>,
    /// Page compression: auto, off, or a zstd level from -5 to 3; other levels from -7 to 19 are clamped to that range
    /// [default: auto]
    #[arg(long, value_name = "LEVEL", allow_hyphen_values = true)]
    compression: Option<CompressionArg>,
    /// Compare all memory while the VM is paused, and keep the VM on the source if any page differs
    #[arg(long)]
    verify: bool,
    /// How long to try to reconnect if the connection fails after the handover, in seconds [default: 300]
    #[arg(long, value_name = "SECONDS")]
    recovery_window: Option<u64>,
    /// Network bandwidth limit, in bytes per second; accepts K, M or G
    #[arg(long, value_name = "SIZE")]
    bandwidth: Option<Size>,
    /// Number of parallel page streams, 1 to 64 (16 in a cluster); also limits the number of CPUs used for them
    /// [default: one per CPU, 4 to 8]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    streams: Option<u16>,
    /// Retain the VM's memory on the source for this many seconds after the migration, so that the VM can migrate back
    /// quickly [default: 0]
    #[arg(long, value_name = "SECONDS")]
    retain: Option<u64>,
    /// Do not yield CPU time to VMs on either host; the migration completes sooner on busy hosts, but slows their VMs
    #[arg(long)]
    urgent: bool,
    /// Protocol for memory pages; tcp falls back to quic with a warning if it is unavailable [default: quic, or the cluster's setting]
    #[arg(long, value_name = "PROTOCOL")]
    pub(crate) transport: Option<TransportArg>,
}

/// The protocol for memory pages.
#[derive(ValueEnum, Clone, Copy, Debug)]
pub(crate) enum TransportArg {
    Quic,
    Tcp,
}

impl From<TransportArg> for Transport {
    fn from(argument: TransportArg) -> Self {
        match argument {
            TransportArg::Quic => Self::Quic,
            TransportArg::Tcp => Self::Tcp,
        }
    }
}

/// The mode of a migration.
#[derive(ValueEnum, Clone, Copy, Debug)]
enum ModeArg {
    PreCopy,
    PostCopy,
    Hybrid,
    Local,
}

/// `--mode` of a command that moves guests to other hosts only.
pub(crate) fn mode_between_hosts(mode: Arg) -> Arg {
    let ways = ModeArg::value_variants().iter();
    let ways = ways.filter(|way| !matches!(way, ModeArg::Local));
    let names = ways.filter_map(ValueEnum::to_possible_value);
    let parser = PossibleValuesParser::new(names.collect::<Vec<_>>());
    mode.value_parser(parser.try_map(|name| ModeArg::from_str(&name, false)))
        .help(
            "When to copy memory: before the VM runs on the target (pre-copy), afterward (post-copy), or \
             before for as long as the rounds keep shrinking, then afterward (hybrid) [default: hybrid]",
        )
}

impl From<ModeArg> for Mode {
    fn from(mode: ModeArg) -> Self {
        match mode {
            ModeArg::PreCopy => Self::PreCopy,
            ModeArg::PostCopy => Self::PostCopy,
            ModeArg::Hybrid => Self::Hybrid,
            ModeArg::Local => Self::Local,
        }
    }
}

/// The action when the time is up.
#[derive(ValueEnum, Clone, Copy, Debug)]
enum TimeoutActionArg {
    Cancel,
    PostCopy,
    Pause,
}

impl From<TimeoutActionArg> for TimeoutAction {
    fn from(action: TimeoutActionArg) -> Self {
        match action {
            TimeoutActionArg::Cancel => Self::Cancel,
            TimeoutActionArg::PostCopy => Self::PostCopy,
            TimeoutActionArg::Pause => Self::Pause,
        }
    }
}

/// `auto`, `off` or a level.
#[derive(Clone, Copy, Debug)]
struct CompressionArg(Compression);

impl FromStr for CompressionArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(match text {
            "auto" => Compression::Auto,
            "off" => Compression::Off,
            level => Compression::Level(
                level
                    .parse()
                    .map_err(|_| "use auto, off, or a level from -7 to 19".to_owned())?,
            ),
        }))
    }
}

impl Terms {
    /// The terms as a request to the guest's process.
    pub(crate) fn told(&self) -> migrate::Terms {
        let ms = |seconds: Option<u64>| seconds.map(|seconds| seconds.saturating_mul(1000));
        migrate::Terms {
            downtime_limit_ms: self.downtime_limit,
            timeout_ms: ms(self.timeout),
            bandwidth_cap: self.bandwidth.as_ref().map(|size| size.0),
            streams: self.streams,
            mode: self.mode.map(Mode::from),
            timeout_action: self.timeout_action.map(TimeoutAction::from),
            throttle_start: self.throttle_start,
            throttle_step: self.throttle_step,
            throttle_max: self.throttle_max,
            compression: self.compression.map(|CompressionArg(how)| how),
            verify: self.verify,
            recovery_window_ms: ms(self.recovery_window),
            retain_ms: ms(self.retain),
            urgent: self.urgent,
            // Older VM processes reject the field, and QUIC is their default.
            transport: self
                .transport
                .map(Transport::from)
                .filter(|transport| *transport != Transport::Quic),
        }
    }

    /// Whether the guest stays on this host.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.mode, Some(ModeArg::Local))
    }
}
