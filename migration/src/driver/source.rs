//! The source's driver: migrates a running guest to another host.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::frame::FrameKind;
use godwit_proto::migrate::{FromSource, FromTarget, Mode, Offer, PageRun, VERSIONS};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant as TokioInstant, sleep_until, timeout};

use super::disk_requests::DiskRequests;
use super::endpoints::Endpoints;
use super::fault_stream::FaultStream;
use super::hello::settle;
use super::late_frames::LateFrames;
use super::measuring::MeasuredLog;
use super::rounds::Rounds;
use super::source_inbox::{Happening, from_target, listen};
use super::source_parameters::{Controls, Reconnect, SourceGuest, Window};
use super::untouched::{hole_at, leave_out_untouched, pages_to_sample};
use super::{
    MAX_HEARD, UNHURRIED_ROUND, digest_seed, first_frame, handover_gate, prefault_heap,
    send_message, verify,
};
use crate::PageSet;
use crate::fault::Faults;
use crate::forecast::Forecast;
use crate::locked;
use crate::options::Options;
use crate::page::{CodecChooser, DEFAULT_COPIES_BYTES, DigestTable, SentPages};
use crate::ports::{GuestMemory, PortError};
use crate::report::{Outcome, Progress, Receipt};
use crate::source::{Command, Event, Request, RoundKind, Source, Step, SurveyScope};
use crate::throttle::Shares;
use crate::transport::{CloseCode, FrameReceiver, FrameSender, Peer, SourceLink};

/// How long the target has to receive the last messages.
const LAST_WORDS: Duration = Duration::from_millis(500);

/// How long a target may take to destroy the guest that it built for a forecast.
const FAREWELL: Duration = Duration::from_secs(5);

/// How often progress is reported.
const PROGRESS_EVERY: Duration = Duration::from_millis(200);

/// Pause between two attempts to reach the target.
const REDIAL_PAUSE: Duration = Duration::from_millis(250);

/// Forecasts a migration of `guest` over `link`: watches the guest for `watch` and sends samples of its memory.
/// The guest stays as it is. Takes a few times `watch` at most.
///
/// Needs tokio's multi-threaded runtime. `options` must have been checked.
///
/// # Errors
/// All reasons for which the target refuses the guest, or the reason why nothing could be measured.
pub async fn forecast(
    link: SourceLink,
    reconnect: Reconnect,
    guest: SourceGuest,
    offer: Offer,
    options: Options,
    watch: Duration,
    mut controls: Controls,
) -> Result<Forecast, Vec<CodedError>> {
    let begin = Instant::now();
    let ram_pages = guest.memory.ram_pages();
    let (memory, disks, seed) = (
        guest.memory.clone(),
        guest.disks.clone(),
        digest_seed(&offer),
    );
    let on_disk = spawn_blocking(move || crate::disk_pages::estimate(&*memory, &disks, seed)).await;
    let scope = SurveyScope {
        watch,
        ram_pages,
        on_disk: on_disk.unwrap_or_default(),
    };
    let mut driver = Driver::new(link, reconnect, guest, &offer, &options, &mut controls);
    driver.first_pages = pages_to_sample;
    let (mut machine, commands) = Source::survey(offer, options, scope, begin.elapsed());
    driver.carry_out(commands).await;
    driver.run(&mut machine, begin, &mut controls).await;
    if machine.forecast().is_some() {
        // Once the target has closed the link, it accepts the guest or another forecast.
        let _ = timeout(FAREWELL, driver.closed_there()).await;
    }
    driver.end().await;
    machine.forecast().cloned().ok_or_else(|| {
        let outcome = machine.receipt().outcome;
        outcome.map_or_else(Vec::new, |outcome| outcome.errors().to_vec())
    })
}

/// Migrates `guest` over `link` and returns the receipt when the migration has ended, whatever the
/// outcome. Unless the receipt says otherwise, the guest then runs at the source.
///
/// Needs tokio's multi-threaded runtime. `options` must have been checked.
pub async fn migrate(
    link: SourceLink,
    reconnect: Reconnect,
    guest: SourceGuest,
    offer: Offer,
    options: Options,
    request: Request,
    mut controls: Controls,
) -> Receipt {
    let begin = Instant::now();
    let mut driver = Driver::new(link, reconnect, guest, &offer, &options, &mut controls);
    let (mut machine, commands) = Source::start(offer, options, request, begin.elapsed());
    driver.carry_out(commands).await;
    driver.run(&mut machine, begin, &mut controls).await;
    let mut receipt = machine.receipt();
    if receipt.outcome == Some(Outcome::Completed) {
        let number = driver.number;
        let of_link = |happening| match happening {
            Happening::FromLink(of, event) if of == number => Some(event),
            _ => None,
        };
        let after_resume = first_frame::heard(&mut driver.heard, of_link).await;
        driver.forward_frames().await;
        // A time longer than the whole migration cannot be true.
        if let Some(after_resume) = after_resume.filter(|&time| time <= begin.elapsed()) {
            receipt.note_first_frame(after_resume);
        }
    }
    receipt.bytes.references += driver
        .disk_requests
        .as_ref()
        .map_or(0, DiskRequests::hint_bytes);
    let peer = driver.live.as_ref().map(|live| &live.peer);
    driver.endpoints.note_in(&mut receipt, peer);
    driver.end().await;
    receipt
}

/// A link that is up, as far as the driver knows.
struct Live {
    control: FrameSender,
    rounds: Rounds,
    faults: FaultStream,
    /// `None` once the stream has ended.
    requests: Option<FrameReceiver>,
    peer: Peer,
    listener: JoinHandle<()>,
}

/// The target's next request for pages.
async fn next_request(live: &mut Option<Live>) -> Event {
    let Some(live) = live else {
        return std::future::pending().await;
    };
    let Some(requests) = &mut live.requests else {
        return std::future::pending().await;
    };
    let event = from_target(requests.next().await);
    if matches!(event, Event::Control(FromTarget::PageRequest(_))) {
        return event;
    }
    live.requests = None;
    match event {
        Event::Malformed(_) | Event::LinkFailed(_) => event,
        _ => Event::LinkLost,
    }
}

struct Driver {
    guest: SourceGuest,
    log: Arc<MeasuredLog>,
    /// The throttle of each vCPU.
    shares: Shares,
    pages: u64,
    sent: Arc<SentPages>,
    /// Finds the pages to copy or sample, once the dirty log is started.
    first_pages: fn(&dyn GuestMemory) -> PageSet,
    codec: CodecChooser,
    reconnect: Reconnect,
    sender: mpsc::UnboundedSender<Happening>,
    inbox: mpsc::UnboundedReceiver<Happening>,
    /// The sender for messages of the target; its queue is bounded.
    said: mpsc::Sender<Happening>,
    heard: mpsc::Receiver<Happening>,
    live: Option<Live>,
    /// The number of the current or last link.
    number: u64,
    redialling: Option<JoinHandle<()>>,
    endpoints: Endpoints,
    /// Whether the dirty log was stopped. It is started on another thread, which must not start it
    /// after that.
    log_over: Arc<Mutex<bool>>,
    faults: Faults,
    window: Option<Window>,
    downtime_limit: Duration,
    urgent: bool,
    /// `Some` if the guest has hints, and the target can use them.
    disk_requests: Option<DiskRequests>,
    /// Whether the target has the same taps.
    is_local: bool,
    late_frames: LateFrames,
}

impl Driver {
    fn new(
        link: SourceLink,
        reconnect: Reconnect,
        guest: SourceGuest,
        offer: &Offer,
        options: &Options,
        controls: &mut Controls,
    ) -> Self {
        let (sender, inbox) = mpsc::unbounded_channel();
        let (said, heard) = mpsc::channel(MAX_HEARD);
        // Digests of disk pages would take 2 GiB for each TiB.
        let of_ram = || DigestTable::new(guest.memory.ram_pages(), digest_seed(offer));
        let digests = guest.had.clone().unwrap_or_else(|| Arc::new(of_ram()));
        let sent = Arc::new(SentPages::new(digests, DEFAULT_COPIES_BYTES));
        let (memory, known) = (guest.memory.clone(), sent.clone());
        let estimate = Box::new(move |pages: &PageSet| known.go_whole_again(&*memory, pages));
        let mut driver = Self {
            pages: offer.pages,
            urgent: offer.urgent,
            disk_requests: None,
            is_local: offer.mode == Mode::Local,
            late_frames: LateFrames::default(),
            log: MeasuredLog::new(guest.log.clone(), offer.pages, estimate),
            sent,
            first_pages: |memory| memory.populated(),
            codec: CodecChooser::new(options.compression),
            shares: Shares::even(guest.vcpus),
            guest,
            reconnect,
            sender,
            inbox,
            said,
            heard,
            live: None,
            number: 0,
            redialling: None,
            endpoints: Endpoints::default(),
            log_over: Arc::default(),
            faults: controls.faults.clone(),
            window: controls.window.take(),
            downtime_limit: options.downtime_limit,
        };
        driver.connect(link);
        driver
    }

    /// Reports events to the machine and carries out its commands, until the machine is finished.
    async fn run(&mut self, machine: &mut Source, begin: Instant, controls: &mut Controls) {
        let mut show = tokio::time::interval(PROGRESS_EVERY);
        let mut cancellable = true;
        while !machine.is_finished() {
            let due = machine
                .deadline()
                .map_or(begin + Duration::from_secs(86_400), |at| begin + at);
            let happening = tokio::select! {
                happening = self.inbox.recv() => happening.expect("the driver holds a sender"),
                Some(happening) = self.heard.recv() => happening,
                // Read here and not in a task of its own, to save time: a vCPU waits.
                event = next_request(&mut self.live) => Happening::Event(event),
                () = sleep_until(TokioInstant::from_std(due)) => Happening::Event(Event::Tick),
                changed = controls.cancel.changed(), if cancellable => {
                    cancellable = false;
                    if changed.is_err() || !*controls.cancel.borrow() {
                        continue;
                    }
                    Happening::Event(Event::Cancel)
                }
                () = self.late_frames.next_poll() => {
                    self.forward_frames().await;
                    continue;
                }
                _ = show.tick() => {
                    // It does not matter whether anything receives the progress.
                    let at = begin.elapsed();
                    let _ = controls.progress.send(Some(self.shown(machine.progress(at))));
                    continue;
                }
            };
            if let Some(event) = self.take(happening).await {
                let commands = machine.handle(event, begin.elapsed());
                self.carry_out(commands).await;
                self.forward_frames().await;
            }
        }
    }

    async fn forward_frames(&mut self) {
        if let Some(frames) = self.late_frames.take(&*self.guest.guest) {
            self.say(&frames).await;
        }
    }

    /// Adds what was sent of the round under way, which the machine only learns at the end of the
    /// round.
    fn shown(&self, mut progress: Progress) -> Progress {
        let under_way = self.live.as_ref().and_then(|live| live.rounds.under_way());
        if let Some(round) = under_way {
            progress.remaining_pages = progress.remaining_pages.saturating_sub(round.pages());
            progress.sent_bytes += round.bytes();
            if progress.link_rate == 0.0 {
                progress.link_rate = round.bytes() as f64 / round.took().as_secs_f64();
            }
            let sender = self.sender.clone();
            self.log.measure(round, move |so_far| {
                let _ = sender.send(Happening::Event(Event::RoundMeasured(so_far)));
            });
        }
        progress
    }

    /// Converts a happening into the event for the machine, if there is one.
    async fn take(&mut self, happening: Happening) -> Option<Event> {
        match happening {
            Happening::Event(event) => {
                if let (Event::RoundSent(_), Some(live)) = (&event, &mut self.live) {
                    live.rounds.ended();
                }
                if let Event::Dirty(_) = event
                    && let Some(written) = self.guest.log.written_by_vcpu()
                    && self.shares.heard(&written)
                {
                    self.throttle();
                }
                Some(event)
            }
            Happening::FromLink(number, event) if number == self.number && self.live.is_some() => {
                if let Event::Control(FromTarget::Accept(accept)) = &event {
                    self.late_frames.is_supported = accept.takes_frames && !self.is_local;
                    if !accept.retained {
                        self.sent.digests().forget(0, self.pages);
                    }
                    self.disk_requests =
                        DiskRequests::new(&self.guest, &self.sender).filter(|_| accept.reads_disks);
                }
                if let Some(requests) = &self.disk_requests
                    && let Event::Control(FromTarget::DiskPagesFound(answer)) = event
                {
                    requests.answer(answer);
                    return None;
                }
                Some(event)
            }
            Happening::DiskPages(request) => {
                self.say(&FromSource::DiskPages(request)).await;
                None
            }
            Happening::FromLink(..) => None,
            Happening::Link(link) => {
                self.connect(*link);
                self.end_pre_copy();
                Some(Event::LinkRestored)
            }
        }
    }

    /// Makes `link` the current link.
    fn connect(&mut self, link: SourceLink) {
        self.number += 1;
        self.endpoints.begin(&link.peer);
        let memory = &self.guest.memory;
        let control = link.control.receiver;
        self.live = Some(Live {
            control: link.control.sender,
            rounds: Rounds::start(link.bulk, memory, &self.sent, &self.codec),
            faults: FaultStream::new(link.fault.sender, &self.sent),
            requests: Some(link.fault.receiver),
            peer: link.peer,
            listener: tokio::spawn(listen(control, self.number, self.said.clone())),
        });
    }

    fn end_pre_copy(&self) {
        self.live.iter().for_each(|live| live.peer.end_pre_copy());
    }

    /// Drops the link with all that is queued on it.
    fn disconnect(&mut self) {
        if let Some(live) = self.live.take() {
            live.listener.abort();
            live.rounds.stop_sending();
            self.endpoints.end(&live.peer);
            tokio::spawn(async move { live.peer.close(CloseCode::Abandoned, "").await });
        }
    }

    /// Waits until the target has closed the link.
    async fn closed_there(&mut self) {
        while let Some(happening) = self.heard.recv().await {
            if matches!(happening, Happening::FromLink(of, Event::LinkLost | Event::LinkFailed(_) | Event::Malformed(_)) if of == self.number)
            {
                return;
            }
        }
    }

    fn redial(&mut self) {
        self.disconnect();
        let Reconnect { dialer, addresses } = self.reconnect.clone();
        let sender = self.sender.clone();
        self.redialling = Some(tokio::spawn(async move {
            // The task is aborted at the end of the migration, which the recovery window bounds.
            loop {
                match dialer.resume(addresses.clone()).await {
                    Ok(mut link) => match settle(&mut link.control).await {
                        Ok(_) => {
                            let _ = sender.send(Happening::Link(Box::new(link)));
                            return;
                        }
                        Err(error) => tracing::debug!(%error, "the target does not greet"),
                    },
                    Err(error) => tracing::debug!(%error, "the target cannot be reached"),
                }
                tokio::time::sleep(REDIAL_PAUSE).await;
            }
        }));
    }

    /// Ends the link and all tasks.
    async fn end(mut self) {
        self.disk_requests = None;
        if let Some(redialling) = self.redialling.take() {
            redialling.abort();
        }
        if let Some(mut live) = self.live.take() {
            live.listener.abort();
            live.rounds.stop_sending();
            // Lets the last message arrive: closing the link at once might drop it.
            if live.control.finish_within(LAST_WORDS).await {
                live.peer.leave().await;
            } else {
                live.peer
                    .close(CloseCode::Done, "the migration has finished")
                    .await;
            }
            live.rounds.end().await;
        }
    }

    async fn carry_out(&mut self, commands: Vec<Command>) {
        for command in commands {
            let Some(command) = self.faults.before(command, |event| self.tell(event)).await else {
                continue;
            };
            match command {
                Command::SendControl(message) => self.say(&message).await,
                Command::StartDirtyLog => {
                    let (log, over) = (self.guest.log.clone(), self.log_over.clone());
                    let (memory, first_pages) = (self.guest.memory.clone(), self.first_pages);
                    self.work(Step::StartDirtyLog, move || {
                        let over = locked(&over);
                        if !*over {
                            log.start()?;
                        }
                        drop(over);
                        // In this order: the log has every write that the search for data misses.
                        Ok(Event::DirtyLogStarted(first_pages(&*memory)))
                    });
                }
                Command::CollectDirty => {
                    self.at_once(Step::CollectDirty, || Ok(Event::Dirty(self.log.collect()?)));
                }
                Command::SendRound {
                    round,
                    pages,
                    kind,
                    within,
                } => self.send_round(round, pages, kind, within),
                Command::StopSending => {
                    if let Some(live) = &self.live {
                        live.rounds.stop_sending();
                    }
                }
                Command::SetThrottle(percent) => {
                    self.shares.set(percent);
                    self.throttle();
                }
                Command::OpenWindow => self.open_window(),
                Command::PauseGuest => self.at_once(Step::PauseGuest, || {
                    self.end_pre_copy();
                    self.guest.threads.let_guests_go_first(false);
                    prefault_heap();
                    self.guest.guest.pause()?;
                    Ok(Event::Paused)
                }),
                Command::SaveState => {
                    self.at_once(Step::SaveState, || {
                        Ok(Event::Saved(self.guest.guest.save()?))
                    });
                }
                Command::ResumeGuest => {
                    self.late_frames.stop();
                    let guest = self.guest.guest.clone();
                    self.work(Step::ResumeGuest, move || {
                        guest.resume()?;
                        Ok(Event::Resumed)
                    });
                }
                Command::StopDirtyLog => {
                    let (log, over) = (self.guest.log.clone(), self.log_over.clone());
                    spawn_blocking(move || {
                        *locked(&over) = true;
                        if let Err(error) = log.stop() {
                            tracing::warn!(%error, "cannot stop dirty page tracking");
                        }
                    });
                }
                Command::DigestMemory(pages) => {
                    let memory = self.guest.memory.clone();
                    self.work(Step::DigestMemory, move || {
                        Ok(Event::Digests(verify::digests(&*memory, &pages)?))
                    });
                }
                Command::SendPages { run, requested } => self.send_pages(run, requested).await,
                Command::Redial => self.redial(),
                Command::Relinquish(epoch) => {
                    self.late_frames.start();
                    // If the kernel refuses to release the disks, the target cannot lock them; it
                    // then reports that the guest did not start.
                    if let Err(error) = self.guest.guest.relinquish() {
                        tracing::error!(%error, ?epoch, "cannot release the VM's disks");
                    }
                }
                Command::Finish(_) => {}
            }
        }
    }

    /// Asks whether the guest may be handed over. The machine's deadline bounds the wait.
    fn open_window(&mut self) {
        let hints = self
            .disk_requests
            .as_mut()
            .filter(|_| !self.urgent)
            .map(DiskRequests::send_hints);
        if hints.is_none() && self.window.is_none() {
            return self.tell(Event::WindowOpened);
        }
        let (guest, window, limit) = (
            self.guest.guest.clone(),
            self.window.clone(),
            self.downtime_limit,
        );
        let gate = handover_gate::pass(hints, guest, window, limit);
        self.await_step(Step::OpenWindow, gate, |()| Event::WindowOpened);
    }

    /// Applies the current throttle of each vCPU.
    fn throttle(&self) {
        tracing::debug!(shares = ?self.shares, "vCPUs are slowed");
        if let Err(error) = (self.guest.throttle)(self.shares.of_each()) {
            self.tell(done(Step::SetThrottle, Err(error)));
        }
    }

    async fn say(&mut self, message: &FromSource) {
        let Some(live) = &mut self.live else { return };
        let payload = message.to_payload(VERSIONS.newest());
        if let Err(error) = send_message(&mut live.control, FrameKind::FromSource, payload).await {
            tracing::debug!(%error, "the target cannot be told");
            let cause = CodedError::new(ErrorCode::LinkLost, error.to_string());
            self.tell_of_link(Event::LinkFailed(cause));
        }
    }

    fn send_round(
        &mut self,
        round: u32,
        mut pages: PageSet,
        kind: RoundKind,
        within: Option<Duration>,
    ) {
        let Some(live) = &self.live else { return };
        let armed = match kind {
            RoundKind::Copy => self.log.arm(&pages),
            RoundKind::FirstSample => self.log.arm(&PageSet::full(self.pages)),
            RoundKind::Last | RoundKind::Sample => Ok(()),
        };
        if let RoundKind::FirstSample | RoundKind::Sample = kind {
            leave_out_untouched(&mut pages, &*self.guest.memory);
        }
        if let Err(error) = armed {
            return self.tell(done(Step::SendRound, Err(error)));
        }
        let guests_first = kind == RoundKind::Copy && round == UNHURRIED_ROUND && !self.urgent;
        self.guest.threads.let_guests_go_first(guests_first);
        if kind == RoundKind::Copy {
            self.log.round_begins();
        }
        let sending = live.rounds.send(round, pages, within);
        if let (RoundKind::Copy, 1) = (kind, round)
            && let (Some(requests), Some(round)) =
                (&mut self.disk_requests, live.rounds.under_way())
        {
            let sending = requests.share(round, self.sent.digests().clone(), sending);
            return self.await_step(Step::SendRound, sending, Event::RoundSent);
        }
        self.await_step(Step::SendRound, sending, Event::RoundSent);
    }

    /// Sends pages in post-copy: requested ones at once on the fault stream, others as a push.
    async fn send_pages(&mut self, run: PageRun, requested: bool) {
        let Some(live) = &mut self.live else { return };
        let pages_sent = move |sent| match sent {
            Ok(bytes) => Event::PagesSent { run, bytes },
            Err(error) => Event::Failed {
                step: Step::SendPages,
                error,
            },
        };
        if requested {
            let sent = live.faults.send(&*self.guest.memory, run).await;
            self.tell_of_link(pages_sent(sent));
        } else {
            let pushing = live.rounds.push(run);
            if let Some(hole) = hole_at(&*self.guest.memory, run.first, u64::MAX) {
                self.tell(Event::HoleFound(hole));
            }
            let (sender, number) = (self.sender.clone(), self.number);
            tokio::spawn(async move {
                let event = pages_sent(pushing.await);
                let _ = sender.send(Happening::FromLink(number, event));
            });
        }
    }

    /// Runs `work` on this thread and reports its event. The guest stands still or is about to, and waking another thread
    /// would add to that. A cancel loses nothing by waiting: a guest can only be resumed once its pause is complete.
    fn at_once(&self, step: Step, work: impl FnOnce() -> Result<Event, PortError>) {
        self.tell(done(step, work()));
    }

    /// Runs `work` on a thread of its own and reports its event.
    fn work(&self, step: Step, work: impl FnOnce() -> Result<Event, PortError> + Send + 'static) {
        let sender = self.sender.clone();
        spawn_blocking(move || {
            let _ = sender.send(Happening::Event(done(step, work())));
        });
    }

    /// Awaits `work` in a task of its own and reports its event.
    fn await_step<T: 'static>(
        &self,
        step: Step,
        work: impl Future<Output = Result<T, CodedError>> + Send + 'static,
        event: fn(T) -> Event,
    ) {
        let sender = self.sender.clone();
        tokio::spawn(async move {
            let failed = |error| Event::Failed { step, error };
            let _ = sender.send(Happening::Event(work.await.map_or_else(failed, event)));
        });
    }

    fn tell(&self, event: Event) {
        // The receiver is a field of the driver, so sending cannot fail.
        let _ = self.sender.send(Happening::Event(event));
    }

    fn tell_of_link(&self, event: Event) {
        let _ = self.sender.send(Happening::FromLink(self.number, event));
    }
}

/// The event of a step that has this result.
fn done(step: Step, result: Result<Event, PortError>) -> Event {
    result.unwrap_or_else(|error| Event::Failed {
        step,
        error: CodedError::from_error(ErrorCode::Other, &*error),
    })
}
