//! Connects the source's driver to the requests for pages on the target's disks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::{DiskPages, DiskPagesFound};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::spawn_blocking;

use super::SourceGuest;
use super::rounds::UnderWay;
use super::source_inbox::Happening;
use crate::disk_pages::{self, Input, Referrer};
use crate::page::DigestTable;
use crate::ports::{GuestDisks, GuestMemory};
use crate::source::RoundSent;
use crate::{PageSet, locked};

/// Hints that are not sent within this time are dropped. They only speed up the next migration.
const HINTS_TIME: Duration = Duration::from_secs(1);
/// The most unanswered requests with hints. They precede the messages of the switchover on the control stream.
const HINT_REQUESTS: usize = 4;

/// Dropping it ends its threads.
pub(super) struct DiskRequests {
    memory: Arc<dyn GuestMemory>,
    disks: Arc<dyn GuestDisks>,
    driver: UnboundedSender<Happening>,
    /// To the thread that waits for answers. Only this reference keeps it waiting.
    inputs: Option<Arc<mpsc::Sender<Input>>>,
    checked: Arc<Mutex<PageSet>>,
    hint_bytes: Arc<AtomicU64>,
}

impl DiskRequests {
    /// `None` if `guest` has no hints.
    pub(super) fn new(guest: &SourceGuest, driver: &UnboundedSender<Happening>) -> Option<Self> {
        guest.disks.has_hints().then(|| Self {
            memory: guest.memory.clone(),
            disks: guest.disks.clone(),
            driver: driver.clone(),
            inputs: None,
            checked: Arc::new(Mutex::new(PageSet::empty(guest.memory.ram_pages()))),
            hint_bytes: Arc::default(),
        })
    }

    /// Passes an answer on. One that comes after its round is dropped.
    pub(super) fn answer(&self, answer: Box<DiskPagesFound>) {
        if let Some(inputs) = &self.inputs {
            let _ = inputs.send(Input::Answer(answer));
        }
    }

    /// Lets the target's disks share `round` with the link, which is `sending` it.
    pub(super) fn share<F: Future<Output = Result<RoundSent, CodedError>>>(
        &mut self,
        round: UnderWay,
        digests: Arc<DigestTable>,
        sending: F,
    ) -> impl Future<Output = Result<RoundSent, CodedError>> + use<F> {
        let (received, send) = self.connect();
        let inputs = self.inputs.as_ref().map(Arc::downgrade).unwrap_or_default();
        let (memory, disks, shared) = (self.memory.clone(), self.disks.clone(), round.clone());
        let referring = spawn_blocking(move || {
            disk_pages::refer(
                Referrer::new(shared, memory, disks, digests),
                &received,
                send,
            )
        });
        let checked = self.checked.clone();
        async move {
            let sent = sending.await;
            if let Some(inputs) = inputs.upgrade() {
                let _ = inputs.send(Input::LinkFinished);
            }
            let mut sent = sent?;
            let savings = referring
                .await
                .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
            let savings =
                savings.map_err(|error| CodedError::from_error(ErrorCode::Memory, &*error))?;
            sent.left = Some(round.queue().left().clone()).filter(|left| !left.is_empty());
            sent.from_disk_pages = savings.found_pages;
            sent.bytes.references = savings.wire_bytes;
            *locked(&checked) = savings.checked;
            Ok(sent)
        }
    }

    /// Sends the hints that the target lacks, and completes when they have arrived (MIG-114).
    pub(super) fn send_hints(&mut self) -> impl Future<Output = ()> + use<> {
        let (answers, send) = self.connect();
        let (disks, checked, bytes) = (
            self.disks.clone(),
            self.checked.clone(),
            self.hint_bytes.clone(),
        );
        let sending = spawn_blocking(move || {
            let (began, checked, mut unanswered) = (Instant::now(), locked(&checked), 0);
            let await_answer = || {
                answers
                    .iter()
                    .any(|input| matches!(input, Input::Answer(answer) if answer.id == u32::MAX))
            };
            for request in disk_pages::remaining_hints(&*disks, &checked) {
                if began.elapsed() > HINTS_TIME {
                    break;
                }
                bytes.fetch_add(disk_pages::wire_bytes(&request), Ordering::Relaxed);
                send(request);
                unanswered += 1;
                if unanswered == HINT_REQUESTS {
                    unanswered -= usize::from(await_answer());
                }
                if unanswered == HINT_REQUESTS {
                    return;
                }
            }
            (0..unanswered).for_each(|_| _ = await_answer());
        });
        async move { drop(sending.await) }
    }

    /// The bytes that [`Self::send_hints`] has sent.
    pub(super) fn hint_bytes(&self) -> u64 {
        self.hint_bytes.load(Ordering::Relaxed)
    }

    fn connect(&mut self) -> (mpsc::Receiver<Input>, impl Fn(DiskPages) + use<>) {
        let (inputs, received) = mpsc::channel();
        self.inputs = Some(Arc::new(inputs));
        let driver = self.driver.clone();
        (received, move |request| {
            drop(driver.send(Happening::DiskPages(Box::new(request))));
        })
    }
}
