//! The source of a migration: moves a guest to another process.

use std::net::ToSocketAddrs;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_control_plane::feature_level::UNSUPPORTED_RELEASES;
use godwit_migration::driver::{self, Controls, Reconnect, SourceGuest};
use godwit_migration::fault::Faults;
use godwit_migration::forecast::Forecast;
use godwit_migration::options::Options;
use godwit_migration::page::DigestTable;
use godwit_migration::page::wire::MAX_PAGES;
use godwit_migration::ports::{DirtyLog, GuestMemory};
use godwit_migration::report::{Outcome, Receipt};
use godwit_migration::source::Request;
use godwit_migration::transport::{Addresses, SourceLink, Token, TransportError, Tuning};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId};
use godwit_proto::migrate::{DigestMode, Mode, Offer, Transport};
use godwit_proto::process::MigrateRequest;
use godwit_proto::record::Record;
use godwit_vmm::guest::Guest;
use godwit_vmm::memory::heap;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::disk_hints::DisksPort;
use super::disks::{Disks, LogWithDisks, MemoryAndDisks, written_bytes};
use super::ports::{NoLog, unit_pages};
use super::threads::{Threads, processors};
use super::{
    Arrived, ForecastIdentities, GuestPort, LogPort, MemoryPort, fault, fit, joined, run_on,
};
use crate::guest_process::mandate::Holder;
use crate::guest_process::mirrors::Mirrors;
use godwit_system::random;

/// How long a guest can be watched for a forecast.
const WATCH: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3600);

/// The most bulk streams of a link.
const MAX_STREAMS: u16 = 64;
/// Without `--streams`: enough for 100 Gb/s. More would exceed 64 MiB beyond the guest's memory when they compress.
const DEFAULT_WORKERS: usize = 8;

/// The identity under which a guest is moved.
pub struct Leaver {
    /// The migration's id, if a cluster gave it one.
    pub id: Option<MigrationId>,
    /// The guest's right to run here.
    pub holder: Arc<Holder>,
    /// The local disks that are handed over as replicas.
    pub mirrors: Mirrors,
    /// All local disks.
    pub local_disks: Mirrors,
}

/// Moves `guest` to the target of `request`, and returns the receipt. If the guest came from there, as
/// `arrived` tells, pages that have not changed since may not have to be sent.
///
/// # Errors
/// The request is invalid, or the target was not reached. The guest then runs on here.
pub fn move_guest(
    guest: Arc<Guest>,
    request: &MigrateRequest,
    leaver: Leaver,
    arrived: Option<Arrived>,
    controls: Controls,
    known: &Mutex<ForecastIdentities>,
) -> Result<Receipt, CodedError> {
    let replicated_bytes = leaver.mirrors.migrated_bytes();
    let faults = controls.faults.clone();
    let scope = Scope::Migration;
    let (runtime, mut plan) = Plan::of(guest, request, leaver, arrived, scope, &faults, known)?;
    let asked = Request {
        asked_by: request.asked_by.clone(),
        why: request.why.clone(),
    };
    run_on(&runtime, async move {
        let link = plan.connect().await?;
        let (reconnect, ports) = (plan.reconnect, plan.ports);
        let (offer, options) = (plan.offer, plan.options);
        heap::keep_freed();
        let mut receipt =
            driver::migrate(link, reconnect, ports, offer, options, asked, controls).await;
        if let Some(Outcome::Refused(reasons)) = &mut receipt.outcome {
            explain_old_target(reasons);
        }
        receipt.memory_bytes = plan.memory_bytes;
        receipt.disk_bytes = replicated_bytes;
        fault::report_missed(&faults);
        Ok(receipt)
    })
}

/// Forecasts the move of `guest` to the target of `request`. Watches the guest for about `watch`.
///
/// # Errors
/// As [`move_guest`]; or every reason for which the target would refuse the guest, as one error.
pub fn forecast(
    guest: &Arc<Guest>,
    request: &MigrateRequest,
    watch: Duration,
    leaver: Leaver,
    controls: Controls,
    known: &Mutex<ForecastIdentities>,
) -> Result<Forecast, CodedError> {
    if !WATCH.contains(&watch) {
        let text =
            format!("the forecast sampling time must be between 100 ms and 1 h, not {watch:?}");
        return Err(CodedError::new(ErrorCode::Usage, text));
    }
    if request.terms.mode == Some(Mode::Local) {
        let text = "cannot forecast a local migration: it does not copy memory";
        return Err(CodedError::new(ErrorCode::Usage, text));
    }
    let disks = leaver
        .holder
        .mandate()
        .and_then(|_| Disks::of(guest, &request.replicated_disks));
    // The memory that the target has kept of the guest is for the real move.
    let (faults, watched) = (controls.faults.clone(), guest.clone());
    let scope = disks.map_or(Scope::Migration, Scope::WithDisks);
    let (runtime, mut plan) = Plan::of(watched, request, leaver, None, scope, &faults, known)?;
    runtime.block_on(async {
        let link = plan.connect().await?;
        let (reconnect, ports) = (plan.reconnect, plan.ports);
        let (offer, options) = (plan.offer, plan.options);
        let (began, before) = (Instant::now(), written_bytes(guest));
        let mut forecast =
            driver::forecast(link, reconnect, ports, offer, options, watch, controls).await;
        fault::report_missed(&faults);
        if let Ok(forecast) = &mut forecast {
            let written = written_bytes(guest).saturating_sub(before);
            forecast.add_disk_writes(written as f64 / began.elapsed().as_secs_f64());
        }
        forecast.map_err(|mut reasons| {
            explain_old_target(&mut reasons);
            joined("the target would reject the VM", &reasons)
        })
    })
}

/// Copies the memory of `guest` once to the target of `request`, which retains it (PRE-03). Returns the digests of that copy.
/// It starts from the one that `arrived` describes, if the target has that.
///
/// # Errors
/// The target was not reached or has rejected the guest, or the copy has failed or was canceled.
pub fn copy_memory(
    guest: Arc<Guest>,
    request: &MigrateRequest,
    leaver: Leaver,
    arrived: Option<Arrived>,
    cancel: watch::Receiver<bool>,
) -> Result<Arrived, CodedError> {
    let (faults, known) = (Faults::default(), Mutex::default());
    let scope = Scope::MemoryOnly;
    let (runtime, mut plan) = Plan::of(guest, request, leaver, arrived, scope, &faults, &known)?;
    let fresh = || DigestTable::new(plan.offer.pages, driver::digest_seed(&plan.offer));
    let copy = Arrived {
        by: plan.offer.migration,
        digests: plan.ports.had.clone().unwrap_or_else(|| Arc::new(fresh())),
    };
    plan.ports.had = Some(copy.digests.clone());
    run_on(&runtime, async move {
        let link = plan.connect().await?;
        let controls = Controls {
            cancel,
            progress: watch::Sender::new(None),
            faults,
            window: None,
        };
        let (reconnect, ports) = (plan.reconnect, plan.ports);
        let (offer, options, asked) = (plan.offer, plan.options, Request::default());
        let receipt =
            driver::migrate(link, reconnect, ports, offer, options, asked, controls).await;
        match receipt.outcome.as_ref().map_or(&[][..], Outcome::errors) {
            [error] if error.code() == ErrorCode::OnlyForecast => Ok(copy),
            [error] => Err(error.clone()),
            reasons => Err(super::all(reasons)),
        }
    })
}

/// Replaces the error of a target that knows no required fields. It takes their flag, bit 15, for a part of the version.
fn explain_old_target(reasons: &mut [CodedError]) {
    for reason in reasons {
        if reason.message.starts_with("record ") && reason.message.contains(" has version 327") {
            let text = format!("the target runs {UNSUPPORTED_RELEASES}, and cannot read this VM");
            *reason = CodedError::new(ErrorCode::DeviceIncompatible, text)
                .with_fix("upgrade the target, or choose another one");
        }
    }
}

/// What a [`Plan`] sends.
enum Scope {
    /// The memory, with its changes.
    Migration,
    /// Samples of these disks too, for a forecast.
    WithDisks(Arc<Disks>),
    /// One pass over the memory. It needs no dirty log, so it neither slows the guest nor excludes other requests.
    MemoryOnly,
}

/// A migration whose request is valid.
struct Plan {
    reconnect: Reconnect,
    ports: SourceGuest,
    offer: Offer,
    options: Options,
    /// The memory that the guest has, without the range in which it could get more.
    memory_bytes: u64,
}

impl Plan {
    /// The plan, and the threads that are to carry it out.
    fn of(
        guest: Arc<Guest>,
        request: &MigrateRequest,
        leaver: Leaver,
        arrived: Option<Arrived>,
        scope: Scope,
        faults: &Faults,
        known: &Mutex<ForecastIdentities>,
    ) -> Result<(Runtime, Self), CodedError> {
        let usage = |error: &dyn std::error::Error| CodedError::from_error(ErrorCode::Usage, error);
        let token: Token = request
            .token
            .trim()
            .parse()
            .map_err(|error| usage(&error))?;
        let addresses = addresses(&request.to, &token)?;
        let mut options = options(&guest, request);
        // Each address needs at least one stream.
        options.streams = options.streams.max(addresses.as_slice().len() as u16);
        options.check_for_user()?;
        // A lazily restored guest has not read all its pages yet, and those cannot be sent.
        guest.complete_memory().map_err(|error| error.coded())?;
        // In a cluster, the daemon has passed the memory to the target.
        if options.mode == Mode::Local && request.local.is_none() && leaver.id.is_none() {
            let text = "a local migration requires the VM process's socket";
            return Err(CodedError::new(ErrorCode::Usage, text));
        }
        let arrived = arrived.filter(|_| options.mode != Mode::Local);
        options.copies_only = matches!(scope, Scope::MemoryOnly);
        let memory = MemoryPort::new(&guest);
        let (memory, log): (Arc<dyn GuestMemory>, Arc<dyn DirtyLog>) = match scope {
            Scope::Migration => (Arc::new(memory), Arc::new(LogPort::new(&guest))),
            Scope::MemoryOnly => (Arc::new(memory), Arc::new(NoLog)),
            Scope::WithDisks(disks) => {
                let log = LogWithDisks {
                    memory: LogPort::new(&guest),
                    disks: disks.clone(),
                };
                (Arc::new(MemoryAndDisks { memory, disks }), Arc::new(log))
            }
        };
        if memory.pages() > MAX_PAGES {
            let text = "the VM's memory and local disks total 16 TiB or more, which is too large for a forecast";
            let fix = "migrate it without a forecast";
            return Err(CodedError::new(ErrorCode::Disk, text).with_fix(fix));
        }
        let offer = Offer {
            local: request.local.clone(),
            retained: arrived.as_ref().map(Arrived::retained),
            pages: memory.pages(),
            urgent: request.terms.urgent,
            ..offer(&guest, &options, &leaver)?
        };
        let (runtime, threads) = Threads::start()?;
        let tuning = Tuning {
            bulk_streams: options.streams as u8,
            bulk_connections: Tuning::connections_for(processors()).min(options.streams as u8),
            bandwidth_cap: options.bandwidth_cap,
            cable: faults.cable(),
            request_tcp: request.terms.transport == Some(Transport::Tcp),
            needs_digests: options.copies_only
                || request.terms.retain_ms.is_some_and(|time| time > 0),
            threads: Some(threads.clone()),
            pre_copy_timeout: Some(Tuning::PRE_COPY_TIMEOUT),
            ..Tuning::default()
        };
        let dialer = ForecastIdentities::dialer(known, token, tuning);
        let memory_bytes = guest.hardware_status().plugged_memory_bytes;
        let throttled = guest.clone();
        let plan = Self {
            reconnect: Reconnect {
                dialer: Arc::new(dialer.map_err(|error| unreachable(&error))?),
                addresses,
            },
            ports: SourceGuest {
                memory,
                disks: match options.copies_only {
                    // Such a target has only scratch files.
                    true => DisksPort::none(&guest),
                    false => DisksPort::of(&guest),
                },
                log,
                had: arrived.map(|arrived| arrived.digests),
                threads,
                vcpus: guest.spec().vcpus as usize,
                throttle: Arc::new(move |shares| {
                    let mut shares = shares.iter().enumerate();
                    shares.try_for_each(|(index, &share)| Ok(throttled.throttle(index, share)?))
                }),
                guest: Arc::new(
                    GuestPort::leaving(guest, leaver.holder, leaver.local_disks)
                        .with_mirrors(leaver.mirrors),
                ),
            },
            offer,
            options,
            memory_bytes,
        };
        Ok((runtime, plan))
    }

    async fn connect(&mut self) -> Result<SourceLink, CodedError> {
        let Reconnect { dialer, addresses } = &self.reconnect;
        let opened = dialer.open(addresses.clone()).await;
        let mut link = opened.map_err(|error| match error {
            TransportError::Stalled { .. } => unreachable(&error)
                .with_fix("check the load of both hosts and the packet loss between them"),
            _ => unreachable(&error),
        })?;
        // The target may grant fewer.
        self.offer.streams = link.bulk.len() as u16;
        driver::settle(&mut link.control).await?;
        Ok(link)
    }
}

fn unreachable(error: &dyn std::error::Error) -> CodedError {
    CodedError::from_error(ErrorCode::PeerProtocol, error)
        .with_fix("check that `godwit receive` is listening there and that it printed this token")
}

/// The addresses in `to`, separated by commas, or those of the token if `to` is empty.
pub(super) fn addresses(to: &str, token: &Token) -> Result<Addresses, CodedError> {
    let unknown = |name: &str, why: &dyn std::fmt::Display| {
        let text = format!("cannot resolve target {name:?}: {why}");
        CodedError::new(ErrorCode::Usage, text).with_fix("use --to HOST:PORT")
    };
    let mut found = Vec::new();
    for name in to.split(',').filter(|_| !to.is_empty()) {
        let resolved = name.trim().to_socket_addrs();
        let first = resolved.map_err(|error| unknown(name, &error))?.next();
        found.push(first.ok_or_else(|| unknown(name, &"no address found"))?);
        if found.len() > Addresses::MAX {
            break;
        }
    }
    if to.is_empty() {
        found.extend(token.addresses());
        if found.is_empty() {
            return Err(unknown(
                to,
                &"no address was specified, and the token contains none",
            ));
        }
    }
    Addresses::new(found).map_err(|error| CodedError::from_error(ErrorCode::Usage, &error))
}

fn options(guest: &Guest, request: &MigrateRequest) -> Options {
    let asked = Options::from(&request.terms);
    // A connection needs a stream.
    let enough = asked
        .streams
        .max(Tuning::connections_for(processors().min(DEFAULT_WORKERS)).into());
    Options {
        streams: request.terms.streams.unwrap_or(enough).min(MAX_STREAMS),
        unit_pages: unit_pages(guest),
        ..asked
    }
}

pub(super) fn offer(
    guest: &Guest,
    options: &Options,
    leaver: &Leaver,
) -> Result<Offer, CodedError> {
    let broken = |error: &dyn std::error::Error| CodedError::from_error(ErrorCode::Other, error);
    let spec = guest.spec();
    let mandate = leaver.holder.mandate();
    let recovery_window_ms = options.recovery_window.as_millis();
    Ok(Offer {
        migration: match leaver.id {
            Some(id) => id,
            None => MigrationId::from_bytes(random::id()?),
        },
        // Without a cluster guests have no ids; this one is for this migration only.
        guest: match &mandate {
            Some(mandate) => mandate.guest,
            None => GuestId::from_bytes(random::id()?),
        },
        name: spec.name.clone(),
        epoch: mandate.map_or(Epoch::new(1), |mandate| mandate.epoch),
        spec: spec.encode().map_err(|error| broken(&error))?,
        layout: guest
            .memory_layout()
            .encode()
            .map_err(|error| broken(&error))?,
        pages: guest.ram().bytes() / 4096,
        cpuid: guest.cpuid(),
        devices: fit::devices(&spec)?,
        mode: options.mode,
        digests: if options.compare_memory {
            DigestMode::Switch
        } else {
            DigestMode::Off
        },
        streams: options.streams,
        retained: None,
        recovery_window_ms: u64::try_from(recovery_window_ms).unwrap_or(u64::MAX),
        local: None,
        tsc_khz: guest.tsc_khz(),
        arch_capabilities: guest.arch_capabilities(),
        urgent: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_that_knows_no_required_fields_is_named_as_unsupported() {
        let texts = [
            "record GuestSpec (0x0002) has version 32769, newer than 3",
            "record GuestSpec (0x0002) has version 4, newer than the supported version 3",
        ];
        let mut reasons = texts.map(|text| CodedError::new(ErrorCode::PeerProtocol, text));
        explain_old_target(&mut reasons);
        assert!(reasons[0].message.contains("249b1025") && reasons[0].fix.is_some());
        assert_eq!(reasons[1].message, texts[1]);
    }
}
