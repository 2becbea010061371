//! The memory balloon (virtio 1.2, 5.5), with free page reporting and guest statistics.
//!
//! Whatever the guest says here is only shown to users. A guest that names pages which it still uses loses their content, and
//! one that keeps using pages that it gave up gets them again as zeros, within the memory that it was always allowed.

#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use godwit_proto::process::DeviceStats;
use godwit_proto::record::Record;
use godwit_proto::state::hot_plug::BalloonState;

use super::chain::{self, Chain};
use super::requests::{Answer, Requests, Service, read_config};
use super::worker::{Worker, WorkerControl};
use super::{ActivateError, Activation, ActiveQueue, DeviceType, RestoreError, VirtioDevice};
use crate::devices::Pause;
use crate::devices::virtio::QueuePosition;
use crate::memory::GuestMemory;
use crate::memory::discard::Discarder;
use crate::memory::layout::PAGE_SIZE;

const STATISTICS: u64 = 1 << 1;
/// The guest takes pages back before it kills a process.
const DEFLATE_ON_OOM: u64 = 1 << 2;
const POISON: u64 = 1 << 4;
const REPORTING: u64 = 1 << 5;

const INFLATE_QUEUE: u16 = 0;
const DEFLATE_QUEUE: u16 = 1;
/// A driver that declines the statistics has the reporting queue here.
const STATISTICS_QUEUE: u16 = 2;
const QUEUE_SIZES: [u16; 4] = [128, 128, 32, 32];

const ACTUAL_OFFSET: u64 = 4;
const POISON_OFFSET: u64 = 12;
const TOTAL_TAG: u16 = 5;
const AVAILABLE_TAG: u16 = 6;
/// The most bytes that are read of a list of pages or of statistics.
const MAX_REQUEST_BYTES: u64 = 16 << 10;

const STATISTICS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a report waits for a migration to end. The guest never reports the same pages again, but cannot use them meanwhile.
const REPORT_PATIENCE: Duration = Duration::from_secs(10);
const REPORT_RETRY: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Shared {
    state: BalloonState,
    total_bytes: u64,
    available_bytes: u64,
}

/// Controls a [`Balloon`] from any thread.
#[derive(Clone, Default)]
pub(crate) struct BalloonHandle(Arc<Mutex<Shared>>);

impl BalloonHandle {
    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the balloon's size. Returns whether the driver must be notified.
    pub(crate) fn request(&self, bytes: u64) -> bool {
        let pages = u32::try_from(bytes / PAGE_SIZE).unwrap_or(u32::MAX);
        std::mem::replace(&mut self.lock().state.requested_pages, pages) != pages
    }

    /// The values for [`DeviceStats`], none of them above `most`.
    pub(crate) fn values(&self, most: u64) -> [(&'static str, u64); 4] {
        let shared = self.lock();
        let bytes = |pages: u32| u64::from(pages) * PAGE_SIZE;
        let requested = bytes(shared.state.requested_pages);
        let actual = bytes(shared.state.actual_pages);
        let available = shared.available_bytes.min(shared.total_bytes);
        [
            (DeviceStats::BALLOON_REQUESTED, requested),
            (DeviceStats::BALLOON_ACTUAL, actual),
            (DeviceStats::GUEST_TOTAL, shared.total_bytes),
            (DeviceStats::GUEST_AVAILABLE, available),
        ]
        .map(|(name, value)| (name, value.min(most)))
    }
}

/// The balloon, as the transport sees it.
pub(crate) struct Balloon {
    handle: BalloonHandle,
    discarder: Arc<Discarder>,
    worker: Option<Worker<Requests<BalloonService>>>,
}

impl Balloon {
    pub(crate) fn new(discarder: Arc<Discarder>) -> Self {
        Self {
            handle: BalloonHandle::default(),
            discarder,
            worker: None,
        }
    }

    pub(crate) fn handle(&self) -> BalloonHandle {
        self.handle.clone()
    }

    fn service(&self, features: u64) -> BalloonService {
        BalloonService {
            handle: self.handle(),
            discarder: self.discarder.clone(),
            has_statistics: features & STATISTICS != 0,
            statistics_read: None,
            report_waits_since: None,
            inflate_waits_since: None,
        }
    }
}

impl VirtioDevice for Balloon {
    fn device_type(&self) -> DeviceType {
        DeviceType::Balloon
    }

    fn features(&self) -> u64 {
        STATISTICS | DEFLATE_ON_OOM | POISON | REPORTING
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let state = self.handle.lock().state;
        let space =
            [state.requested_pages, state.actual_pages, 0, state.poison].map(u32::to_le_bytes);
        read_config(space.as_flattened(), offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        let state = &mut self.handle.lock().state;
        match (offset, data.try_into().map(u32::from_le_bytes)) {
            (ACTUAL_OFFSET, Ok(pages)) => state.actual_pages = pages,
            (POISON_OFFSET, Ok(poison)) => state.poison = poison,
            _ => {}
        }
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        let service = self.service(activation.features);
        let worker = Requests::start("virtio-balloon", DeviceType::Balloon, service, activation)?;
        self.worker = Some(worker);
        Ok(())
    }

    fn park(&mut self, _pause: Pause) -> Option<Vec<QueuePosition>> {
        Some(self.worker.as_ref()?.park().positions())
    }

    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        Requests::stop(self.worker.take())
    }

    fn reset(&mut self) {
        let mut shared = self.handle.lock();
        let requested_pages = std::mem::take(&mut *shared).state.requested_pages;
        shared.state.requested_pages = requested_pages;
    }

    fn save(&self) -> Vec<u8> {
        let state = self.handle.lock().state;
        state.encode().expect("the record has a small fixed size")
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        self.handle.lock().state = BalloonState::decode(state)
            .map_err(|error| RestoreError::new(DeviceType::Balloon, error))?;
        Ok(())
    }
}

struct BalloonService {
    handle: BalloonHandle,
    discarder: Arc<Discarder>,
    has_statistics: bool,
    /// When the buffer on the statistics queue was read. The driver fills it again when it gets it back.
    statistics_read: Option<Instant>,
    report_waits_since: Option<Instant>,
    inflate_waits_since: Option<Instant>,
}

impl Service for BalloonService {
    fn answer(
        &mut self,
        queue: u16,
        chain: &mut Chain,
        memory: &GuestMemory,
    ) -> Result<Answer, String> {
        let content = || {
            let mut bytes =
                vec![0; chain::total_len(&chain.readable).min(MAX_REQUEST_BYTES) as usize];
            chain::gather(memory, &chain.readable, &mut bytes)
                .map(|_| bytes)
                .map_err(|error| error.to_string())
        };
        Ok(match queue {
            INFLATE_QUEUE => self.inflate(&content()?),
            DEFLATE_QUEUE => Answer::Done(0),
            STATISTICS_QUEUE if self.has_statistics => self.read_statistics(&content()?),
            _ => self.take_report(chain),
        })
    }
}

impl BalloonService {
    /// The guest never lists these pages again.
    fn inflate(&mut self, list: &[u8]) -> Answer {
        let pages = list.as_chunks().0.iter().copied().map(u32::from_le_bytes);
        let mut pages = Vec::from_iter(pages.map(u64::from));
        pages.sort_unstable();
        let mut runs = pages.chunk_by(|page, next| page + 1 == *next);
        let is_done = runs.all(|run| {
            self.discarder
                .discard(run[0] * PAGE_SIZE, run.len() as u64 * PAGE_SIZE)
        });
        answer_discard(is_done, &mut self.inflate_waits_since)
    }

    fn read_statistics(&mut self, entries: &[u8]) -> Answer {
        if let Some(read) = self.statistics_read {
            let left = STATISTICS_INTERVAL.checked_sub(read.elapsed());
            self.statistics_read = left.map(|_| read);
            return left.map_or(Answer::Done(0), Answer::Later);
        }
        let mut shared = self.handle.lock();
        for &[low, high, value @ ..] in entries.as_chunks::<10>().0 {
            match u16::from_le_bytes([low, high]) {
                TOTAL_TAG => shared.total_bytes = u64::from_le_bytes(value),
                AVAILABLE_TAG => shared.available_bytes = u64::from_le_bytes(value),
                _ => {}
            }
        }
        self.statistics_read = Some(Instant::now());
        Answer::Later(STATISTICS_INTERVAL)
    }

    /// The guest does not use the pages until it has the answer.
    fn take_report(&mut self, chain: &Chain) -> Answer {
        // It would take zeros for a sign of corruption.
        let is_poisoned = self.handle.lock().state.poison != 0;
        let mut ranges = chain.writable.iter().filter(|_| !is_poisoned);
        let is_done = ranges.all(|range| self.discarder.discard(range.address.0, range.len.into()));
        answer_discard(is_done, &mut self.report_waits_since)
    }
}

/// Nothing is discarded during a migration or a snapshot. The request waits for their end, but not for long.
fn answer_discard(is_done: bool, waits_since: &mut Option<Instant>) -> Answer {
    if !is_done && waits_since.get_or_insert_with(Instant::now).elapsed() < REPORT_PATIENCE {
        return Answer::Later(REPORT_RETRY);
    }
    *waits_since = None;
    Answer::Done(0)
}
