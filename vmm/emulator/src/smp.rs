//! Communication between processors: interrupts, start and stop, and the ownership of decoded code.
//!
//! Each processor has its own decoded blocks and TLB. Two rules keep them consistent. A processor that decodes code
//! from a page first makes all others give up direct writes to the page. A processor that writes to such a page first
//! makes all others drop the code. Both wait for the answers, and serve requests of others meanwhile. A processor that
//! sleeps or is not running the guest need not answer: it serves its requests before it continues.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::thread::Thread;
use std::time::Duration;

use godwit_memory::layout::PAGE_SIZE;

use super::cpu::Cpu;
use crate::locked;

/// Number of spins after which the waiting thread yields its core, because the other processor may need it.
const SPINS: u32 = 1024;
/// The longest sleep of a processor that waits for an interrupt.
const LONGEST_NAP: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    /// Make the next write to this page take the slow path, because its code is being decoded.
    Watch(u64),
    /// Make the next write to every page take the slow path, because the log was read.
    WatchAll,
    /// Drop the code of this page, because it is about to be written.
    Forget(u64),
}

/// Bits of [`Mailbox::events`].
pub(super) mod event {
    pub(in super::super) const NMI: u32 = 1;
    pub(in super::super) const INIT: u32 = 2;
    /// Start-up interrupt, with the vector in the upper half.
    pub(in super::super) const STARTUP: u32 = 4;
    /// KVM's hypercall that ends another processor's HLT.
    pub(in super::super) const KICK: u32 = 8;
    /// An NMI that arrived before the processor saw the previous one.
    pub(in super::super) const SECOND_NMI: u32 = 16;
}

/// Requests and interrupts for a processor.
#[repr(align(128))]
pub(super) struct Mailbox {
    /// Set when there is something to handle; checked between blocks.
    pub(super) attention: AtomicBool,
    /// Set when the processor's owner wants it to leave the guest.
    pub(super) kicked: AtomicBool,
    /// Vectors that were raised since the processor last collected them.
    pub(super) raised: [AtomicU64; 4],
    pub(super) events: AtomicU32,
    /// The processor's bits in logical destinations, with [`super::apic::CLUSTERED`].
    pub(super) logical: AtomicU32,
    /// Number of pages that it was the first to write, see [`super::machine::Machine::take_writers`].
    pub(super) pages: AtomicU64,
    /// Set while the processor sleeps or is not running the guest. It checks all of the above before it continues.
    parked: AtomicBool,
    requests: Mutex<Vec<Request>>,
    sent: AtomicU64,
    served: AtomicU64,
    thread: Mutex<Option<Thread>>,
}

impl Mailbox {
    pub(super) fn new() -> Self {
        Self {
            attention: AtomicBool::new(false),
            kicked: AtomicBool::new(false),
            raised: Default::default(),
            events: AtomicU32::new(0),
            logical: AtomicU32::new(0),
            pages: AtomicU64::new(0),
            parked: AtomicBool::new(true),
            requests: Mutex::default(),
            sent: AtomicU64::new(0),
            served: AtomicU64::new(0),
            thread: Mutex::default(),
        }
    }

    /// Marks the processor as running, on the calling thread.
    pub(super) fn begin(&self) {
        *locked(&self.thread) = Some(std::thread::current());
        self.parked.store(false, Ordering::SeqCst);
        self.attention.store(true, Ordering::SeqCst);
    }

    /// Marks the processor as not running. It checks all requests before it runs again.
    pub(super) fn end(&self) {
        self.parked.store(true, Ordering::SeqCst);
    }

    pub(super) fn raise(&self, vector: u8) {
        self.raised[usize::from(vector / 64)].fetch_or(1 << (vector % 64), Ordering::SeqCst);
        self.notice();
    }

    pub(super) fn post(&self, events: u32) {
        if self.events.fetch_or(events, Ordering::SeqCst) & events & event::NMI != 0 {
            self.events.fetch_or(event::SECOND_NMI, Ordering::SeqCst);
        }
        self.notice();
    }

    /// Discards events from before the processor's state was restored.
    pub(super) fn forget_raised(&self) {
        self.events.store(0, Ordering::SeqCst);
        for raised in &self.raised {
            raised.store(0, Ordering::SeqCst);
        }
    }

    pub(super) fn notice(&self) {
        self.attention.store(true, Ordering::SeqCst);
        if self.parked.load(Ordering::SeqCst)
            && let Some(thread) = &*locked(&self.thread)
        {
            thread.unpark();
        }
    }

    /// Sleeps until there is something to handle, or until the time is over.
    pub(super) fn wait(&self, at_most: Duration) {
        self.parked.store(true, Ordering::SeqCst);
        if !self.attention.load(Ordering::SeqCst) && !at_most.is_zero() {
            std::thread::park_timeout(at_most.min(LONGEST_NAP));
        }
        self.parked.store(false, Ordering::SeqCst);
    }

    /// Sends a request; returns a ticket to wait for.
    pub(super) fn ask(&self, request: Request) -> u64 {
        let mut requests = locked(&self.requests);
        requests.push(request);
        let ticket = self.sent.fetch_add(1, Ordering::SeqCst) + 1;
        drop(requests);
        self.attention.store(true, Ordering::SeqCst);
        ticket
    }

    fn has_answered(&self, ticket: u64) -> bool {
        self.served.load(Ordering::SeqCst) >= ticket || self.parked.load(Ordering::SeqCst)
    }

    /// Waits until the request of `ticket` has been served. Not for processors, which have to serve others while they
    /// wait.
    pub(super) fn wait_answer(&self, ticket: u64) {
        let mut rounds = 0_u32;
        while !self.has_answered(ticket) {
            rounds += 1;
            match rounds < SPINS {
                true => std::hint::spin_loop(),
                // The processor may be waiting for memory that has not arrived yet.
                false => std::thread::sleep(Duration::from_micros(20)),
            }
        }
    }
}

/// The processors that have decoded code from each page: one byte per page, one bit per processor.
pub(super) struct CodeMap {
    pages: Vec<AtomicU8>,
    /// Number of threads that are currently reporting devices' writes to the processors.
    pub(super) telling: AtomicU32,
}

impl CodeMap {
    /// A map for the pages up to the address `end`.
    pub(super) fn new(end: u64) -> Self {
        Self {
            pages: (0..end / PAGE_SIZE).map(|_| AtomicU8::new(0)).collect(),
            telling: AtomicU32::new(0),
        }
    }

    #[inline]
    pub(super) fn owners(&self, frame: u64) -> u8 {
        self.pages
            .get((frame / PAGE_SIZE) as usize)
            .map_or(0, |page| page.load(Ordering::SeqCst))
    }

    pub(super) fn set(&self, frame: u64, processor: usize, owns: bool) {
        if let Some(page) = self.pages.get((frame / PAGE_SIZE) as usize) {
            match owns {
                true => page.fetch_or(1 << processor, Ordering::SeqCst),
                false => page.fetch_and(!(1 << processor), Ordering::SeqCst),
            };
        }
    }
}

impl super::machine::Machine {
    /// The mailboxes of the processors that exist.
    #[inline]
    pub(super) fn present(&self) -> &[Mailbox] {
        &self.processors[..self.present.load(Ordering::Relaxed)]
    }

    /// No processor may be running. One that comes back is created again, without translated code.
    pub(super) fn set_present(&self, count: usize) {
        let count = count.min(self.processors.len());
        for id in count..self.present.swap(count, Ordering::SeqCst) {
            let mailbox = &self.processors[id];
            // One that has never run owns no code.
            if locked(&mailbox.thread).take().is_some() {
                self.code
                    .pages
                    .iter()
                    .filter(|owners| owners.load(Ordering::Relaxed) != 0)
                    .for_each(|owners| {
                        owners.fetch_and(!(1 << id), Ordering::SeqCst);
                    });
            }
            locked(&mailbox.requests).clear();
            mailbox
                .served
                .store(mailbox.sent.load(Ordering::SeqCst), Ordering::SeqCst);
            mailbox.kicked.store(false, Ordering::SeqCst);
        }
    }
}

impl Cpu {
    /// Serves the requests of others. Called between blocks, and while waiting for others.
    pub(super) fn serve(&mut self) {
        let machine = self.machine.clone();
        let mailbox = &machine.processors[self.id];
        if mailbox.sent.load(Ordering::SeqCst) == mailbox.served.load(Ordering::SeqCst) {
            return;
        }
        let (requests, sent) = {
            let mut requests = locked(&mailbox.requests);
            (
                std::mem::take(&mut *requests),
                mailbox.sent.load(Ordering::SeqCst),
            )
        };
        for request in requests {
            match request {
                Request::Watch(frame) => {
                    self.watches += 1;
                    self.watch_code(frame);
                }
                Request::WatchAll => self.watch_all(),
                Request::Forget(frame) => self.forget_code(frame),
            }
        }
        mailbox.served.store(sent, Ordering::SeqCst);
    }

    /// Sends a request to `others`, one bit per processor, and waits until they have served it.
    #[cold]
    pub(super) fn tell(&mut self, others: u8, request: Request) {
        let machine = self.machine.clone();
        let mut tickets = [0; u8::BITS as usize];
        for (id, other) in machine.present().iter().enumerate() {
            if others >> id & 1 == 1 && id != self.id {
                tickets[id] = other.ask(request);
            }
        }
        let mut rounds = 0_u32;
        let all = || machine.processors.iter().zip(tickets);
        while !all().all(|(other, ticket)| ticket == 0 || other.has_answered(ticket)) {
            rounds += 1;
            if rounds.is_multiple_of(16) {
                self.serve();
            }
            if rounds.is_multiple_of(SPINS) {
                std::thread::yield_now();
            }
            std::hint::spin_loop();
        }
    }

    /// Makes this processor an owner of code from the page at `frame`: no processor can write to it without notice.
    pub(super) fn claim_code(&mut self, frame: u64) {
        while !self.owns_code(frame) {
            self.machine.code.set(frame, self.id, true);
            self.watch_code(frame);
            if self.machine.present().len() > 1 {
                self.tell(!0, Request::Watch(frame));
            }
        }
    }

    pub(super) fn owns_code(&self, frame: u64) -> bool {
        self.machine.code.owners(frame) >> self.id & 1 == 1
    }

    pub(super) fn forget_code(&mut self, frame: u64) {
        if self.code.forget(frame) {
            // Compiled blocks that jump to each other must return to the run loop, even in the middle of a block.
            self.budget = -1;
            self.jumps.flush(true);
        }
    }
}
