//! The target's driver: receives a guest from another host.

use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::frame::FrameKind;
use godwit_proto::migrate::{Accept, FromSource, FromTarget, Offer, PageRun, VERSIONS};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant as TokioInstant, sleep_until, timeout};

use super::fault_around::FaultAround;
use super::first_frame::WATCH;
use super::pages::{Destination, Reader};
use super::target_inbox::{Events, Happening, Told, await_again, hearing, listen};
use super::{UNHURRIED_ROUND, digest_seed, prefault_heap, send_message, verify};
use crate::PageSet;
use crate::disk_pages::Filler;
use crate::fault::Faults;
use crate::page::DigestTable;
use crate::ports::{
    Arrival, FollowingMemory, GuestDisks, GuestMemory, Pausable, PortError, Threads,
};
use crate::target::{Command, Event, Limits, Outcome, Step, Target};
use crate::transport::{
    BulkReceiver, CloseCode, FrameReceiver, FrameSender, Peer, Receiver, TargetLink,
};

/// A guest that was built for an offer and waits for its memory and state.
#[derive(Clone)]
pub struct Prepared {
    /// The guest's memory: all zero, or as it was at the end of the migration that the offer names.
    pub memory: Arc<dyn GuestMemory>,
    /// The guest's disks.
    pub disks: Arc<dyn GuestDisks>,
    /// Whether the memory was retained from that migration.
    pub retained: bool,
    /// The guest's vCPUs and devices.
    pub guest: Arc<dyn Pausable>,
    /// The guest's memory for post-copy; `None` if this host cannot do post-copy.
    pub following: Option<Arc<dyn FollowingMemory>>,
}

/// Returns the time from the guest's resume to its first frame on a network. Waits for at most the
/// given time; returns `None` if no frame is sent, and at once if the guest has no network. Keeps no
/// reference to the guest.
pub type FirstFrame = Box<dyn FnOnce(Duration) -> Option<Duration> + Send + Sync>;

/// The host at the target, which builds and destroys guests. Its methods are called on threads that
/// may block.
pub trait TargetHost: Send + Sync + 'static {
    /// Builds the guest of `offer`, without writing a disk.
    ///
    /// # Errors
    /// All reasons why the guest cannot be built.
    fn prepare(&self, offer: &Offer) -> Result<Prepared, Vec<CodedError>>;
    /// The threads that the migration runs on.
    fn threads(&self) -> &dyn Threads;
    /// Announces the guest, which runs here, to its networks. Returns a function that waits for its
    /// first frame.
    fn announce(&self) -> FirstFrame;
    /// All memory is here: the handling of page faults ends, and the guest may be migrated again.
    /// `arrived` holds the digests of the pages as the source had them, and still has them if it
    /// keeps its copy.
    fn memory_whole(&self, arrived: &Arc<DigestTable>);
    /// Memory that the running guest needs is lost: the guest must not go on.
    fn memory_lost(&self, error: &CodedError);
    /// Destroys the guest, which never ran.
    fn discard(&self);
}

const NO_POST_COPY: &str = "this host does not support post-copy migration";

/// Inputs of a migration besides the link.
pub struct Watched {
    /// The caller sets this to `true` when the guest has ended after it ran here.
    pub ended: watch::Receiver<bool>,
    /// The faults to inject.
    pub faults: Faults,
}

/// How long the source may take to close a link that is not needed any more. This is longer than the
/// time after which a dead link is noticed.
const GOODBYE: Duration = Duration::from_secs(4);

/// Receives the guest that the source offers over `link`, and returns the outcome. The guest runs here
/// exactly if that is [`Outcome::Completed`]. A source that lost its link connects again through
/// `receiver`. If `cancelled` completes before the guest is ready to run here, the guest stays at the
/// source.
///
/// Needs tokio's multi-threaded runtime. Returns when the source knows the outcome, or can no longer be
/// told; `host` learns of everything as it happens. The receiver is returned, because a source that only
/// made a forecast may migrate the guest next.
pub async fn receive(
    link: TargetLink,
    receiver: Receiver,
    host: Arc<dyn TargetHost>,
    limits: Limits,
    mut watched: Watched,
    cancelled: impl Future<Output = ()>,
) -> (Outcome, Receiver) {
    let begin = Instant::now();
    let (sender, mut inbox) = mpsc::unbounded_channel();
    let (told, mut heard) = hearing();
    let (shut, shutting) = oneshot::channel();
    let door = tokio::spawn(await_again(receiver, sender.clone(), shutting));
    let mut machine = Target::start(limits, begin.elapsed());
    let mut driver = Driver {
        host,
        sender,
        told,
        live: None,
        number: 0,
        lost: None,
        said: begin,
        readers: JoinSet::new(),
        prepared: None,
        filler: None,
        announcing: None,
        resumed: begin,
        first_frame: None,
        ready: false,
        urgent: false,
        outcome: None,
        faults: watched.faults,
    };
    driver.connect(link);
    let mut ended = false;
    tokio::pin!(cancelled);
    let mut cancellable = true;
    while !machine.is_finished() {
        let due = machine
            .deadline()
            .map_or(begin + Duration::from_secs(86_400), |at| begin + at);
        let happening = tokio::select! {
            happening = inbox.recv() => happening.expect("the driver holds a sender"),
            Some(happening) = heard.next() => happening,
            () = sleep_until(TokioInstant::from_std(due)) => Happening::Event(Event::Tick),
            changed = watched.ended.changed(), if !ended => {
                ended = true;
                if changed.is_err() || !*watched.ended.borrow() {
                    continue;
                }
                Happening::Event(Event::GuestEnded)
            }
            () = &mut cancelled, if cancellable => {
                cancellable = false;
                Happening::Event(Event::Cancel)
            }
        };
        driver.take(happening, &mut machine, begin.elapsed()).await;
    }
    driver.tell_first_frame().await;
    let outcome = driver.outcome.take();
    let outcome = outcome.expect("the machine finishes with an outcome");
    // The source closes the link when it knows the outcome, or connects again to ask for it. After
    // a forecast the source already knows it, and waits for the target to close the link.
    let forecast = outcome.is_forecast();
    driver.said = Instant::now();
    while let Some(until) = driver.awaits_source(machine.recovery_window())
        && !forecast
    {
        let happening = tokio::select! {
            happening = inbox.recv() => happening.expect("the driver holds a sender"),
            Some(happening) = heard.next() => happening,
            () = sleep_until(TokioInstant::from_std(until)) => break,
        };
        if matches!(happening, Happening::Closed(number) if number == driver.number) {
            break;
        }
        driver.take(happening, &mut machine, begin.elapsed()).await;
    }
    // The readers hold guest memory. The wait is bounded, because a reader may wait for memory that
    // does not come.
    let _ = timeout(GOODBYE, driver.readers.shutdown()).await;
    drop(shut);
    let receiver = door.await.expect("waiting at the door does not fail");
    if forecast {
        receiver.reopen();
    }
    if let Some(live) = driver.live.take() {
        live.listener.abort();
        live.peer
            .close(CloseCode::Done, "the migration has finished")
            .await;
    }
    (outcome, receiver)
}

/// A link that is up, as far as the driver knows.
struct Live {
    control: FrameSender,
    faults: FrameSender,
    peer: Peer,
    events: Events,
    listener: JoinHandle<()>,
    /// The streams for pages, until there is memory to write them to.
    pages: Option<(Vec<BulkReceiver>, FrameReceiver)>,
}

struct Driver {
    host: Arc<dyn TargetHost>,
    sender: mpsc::UnboundedSender<Happening>,
    /// The sender for what happens on the links.
    told: Told,
    live: Option<Live>,
    /// The number of the current or last link.
    number: u64,
    /// When the link was lost; `None` while it is up.
    lost: Option<Instant>,
    /// When the wait for the source to close the link began.
    said: Instant,
    readers: JoinSet<()>,
    prepared: Option<(Prepared, Destination)>,
    /// From the acceptance until the switchover.
    filler: Option<Filler>,
    announcing: Option<JoinHandle<FirstFrame>>,
    /// When the guest was resumed.
    resumed: Instant,
    first_frame: Option<FirstFrame>,
    /// Whether the source was told that the target is ready: it may have relinquished.
    ready: bool,
    urgent: bool,
    outcome: Option<Outcome>,
    faults: Faults,
}

impl Driver {
    /// Reports a happening to the machine and carries out the commands that follow.
    async fn take(&mut self, happening: Happening, machine: &mut Target, now: Duration) {
        let event = match happening {
            Happening::Event(event) => event,
            Happening::Batches(applied) => {
                for event in applied {
                    self.carry_out(machine.handle(event, now)).await;
                }
                return;
            }

            Happening::FromLink(number, _) | Happening::Closed(number)
                if number != self.number || self.live.is_none() =>
            {
                return;
            }
            Happening::FromLink(_, lost @ (Event::LinkLost | Event::LinkFailed(_))) => {
                self.disconnect();
                lost
            }
            Happening::Closed(_) => {
                self.disconnect();
                let cause = "the source closed it before the migration was complete";
                Event::LinkFailed(CodedError::new(ErrorCode::LinkLost, cause))
            }
            Happening::FromLink(_, Event::Malformed(_)) if self.ready => {
                self.disconnect();
                Event::LinkLost
            }
            Happening::FromLink(_, Event::Control(FromSource::DiskPages(request)))
                if let Some(filler) = &mut self.filler =>
            {
                match filler.serve(*request) {
                    Ok(()) => return,
                    Err(error) => Event::Malformed(error),
                }
            }
            Happening::FromLink(_, event) => event,
            Happening::DiskPagesFound(answer) if self.filler.is_some() => {
                return self.say(&FromTarget::DiskPagesFound(answer)).await;
            }
            Happening::DiskPagesFound(_) => return,
            Happening::Prepared(prepared, destination) => {
                let accept = Accept {
                    post_copy: prepared.following.is_some(),
                    retained: prepared.retained,
                    reads_disks: true,
                    takes_frames: true,
                };
                self.told.deliver_frames_to(prepared.guest.frame_sink());
                let sender = self.sender.clone();
                let answer =
                    move |found| drop(sender.send(Happening::DiskPagesFound(Box::new(found))));
                let (memory, disks) = (prepared.memory.clone(), prepared.disks.clone());
                self.filler = Some(Filler::new(
                    memory,
                    destination.digests.clone(),
                    disks,
                    answer,
                ));
                self.prepared = Some((prepared, destination));
                self.read_pages();
                Event::Prepared(accept)
            }
            Happening::Flushed(_) if self.outcome.is_some() => return,
            Happening::Flushed(round) => return self.say(&FromTarget::RoundAck { round }).await,
            Happening::Link(_) if !self.ready => {
                return tracing::warn!(
                    "ignoring a reconnection from the source: the VM was not handed over"
                );
            }
            Happening::Link(link) => {
                if self.live.is_some() {
                    self.disconnect();
                    self.carry_out(machine.handle(Event::LinkLost, now)).await;
                }
                self.connect(*link);
                self.read_pages();
                Event::LinkRestored
            }
        };
        if let Event::Control(FromSource::Switch { .. }) | Event::LinkRestored | Event::Cancel =
            event
            && let Some(live) = &self.live
        {
            live.peer.end_pre_copy();
        }
        match event {
            // The pages of unanswered requests may follow (MIG-112).
            Event::Control(FromSource::RoundEnd { .. } | FromSource::Stale { .. }) => {
                self.filler.iter_mut().for_each(Filler::close);
            }
            Event::Control(FromSource::Switch { .. }) => self.filler = None,
            _ => {}
        }
        self.share_processors(&event);
        self.carry_out(machine.handle(event, now)).await;
    }

    fn share_processors(&mut self, event: &Event) {
        if let Event::Control(FromSource::Offer(offer)) = event {
            self.urgent = offer.urgent;
        }
        let guests_first = match event {
            Event::Control(FromSource::RoundBegin { round, .. }) => *round == UNHURRIED_ROUND,
            // The threads that build the guest pass their priority on to its vCPUs. A forecast may have left them behind others.
            Event::Control(FromSource::Offer(_) | FromSource::Switch { .. }) => false,
            _ => return,
        };
        self.host
            .threads()
            .let_guests_go_first(guests_first && !self.urgent);
    }

    async fn carry_out(&mut self, commands: Vec<Command>) {
        for command in commands {
            let tell = |event| {
                self.tell(match event {
                    Event::LinkLost => Happening::FromLink(self.number, Event::LinkLost),
                    event => Happening::Event(event),
                });
            };
            let Some(command) = self.faults.before(command, tell).await else {
                continue;
            };
            match command {
                Command::SendControl(FromTarget::RoundAck { round }) => {
                    self.acknowledge(round).await;
                }
                Command::SendControl(message) => self.say(&message).await,
                Command::Prepare(offer) => self.prepare(offer),
                Command::RestoreState(state) => {
                    self.with_guest_at_once(Step::RestoreState, move |prepared| {
                        prepared.guest.restore(&state)?;
                        Ok(Event::Restored)
                    });
                }
                Command::ResumeGuest(_) => {
                    self.with_guest_at_once(Step::ResumeGuest, |prepared| {
                        prepared.guest.resume()?;
                        Ok(Event::Resumed)
                    });
                }
                Command::AnnounceNetwork => {
                    let host = self.host.clone();
                    self.resumed = Instant::now();
                    self.announcing = Some(spawn_blocking(move || host.announce()));
                }
                Command::Discard => {
                    (self.prepared, self.filler) = (None, None);
                    // Wait, so that the guest's locks are free before the outcome is reported.
                    self.with_host(<dyn TargetHost>::discard).await;
                }
                Command::MemoryWhole => {
                    self.await_announcement().await;
                    if let Some((_, destination)) = &self.prepared {
                        let arrived = destination.digests.clone();
                        self.with_host(move |host| host.memory_whole(&arrived))
                            .await;
                    }
                }
                Command::Finish(outcome) => {
                    if let Outcome::PagesLost { error, .. } = &outcome {
                        let error = error.clone();
                        self.with_host(move |host| host.memory_lost(&error)).await;
                    }
                    // From here on only the host holds the guest.
                    (self.prepared, self.filler) = (None, None);
                    self.outcome = Some(outcome);
                }
                Command::CheckDigests(digests) => {
                    self.with_guest(Step::CheckDigests, move |prepared| {
                        let wrong = verify::wrong(&*prepared.memory, &digests)?;
                        Ok(Event::DigestsChecked { wrong })
                    });
                }
                Command::GiveUp(pages) => self.with_guest(Step::GiveUp, move |prepared| {
                    let following = prepared.following.as_ref();
                    following.ok_or(NO_POST_COPY)?.give_up(&pages)?;
                    Ok(Event::GivenUp)
                }),
                Command::RegisterMissing(pages) => self.register_missing(pages),
                Command::RequestPages(run) => self.request(run).await,
            }
        }
    }

    async fn await_announcement(&mut self) {
        if let Some(announcing) = self.announcing.take() {
            match announcing.await {
                Ok(first_frame) => self.first_frame = Some(first_frame),
                Err(error) => {
                    tracing::error!(%error, "the task that announces the VM on its networks failed");
                }
            }
        }
    }

    /// Sends the time to the guest's first frame, the last message of a completed migration
    /// (MIG-39).
    async fn tell_first_frame(&mut self) {
        if self.outcome == Some(Outcome::Completed)
            && let Some(first_frame) = self.first_frame.take()
        {
            let patience = WATCH.saturating_sub(self.resumed.elapsed());
            let Ok(first) = spawn_blocking(move || first_frame(patience)).await else {
                return;
            };
            let after_resume_ns = first.map(|time| time.as_nanos() as u64);
            self.say(&FromTarget::FirstFrame { after_resume_ns }).await;
        }
    }

    /// Makes `link` the current link.
    fn connect(&mut self, link: TargetLink) {
        self.number += 1;
        let events = Events {
            told: self.told.clone(),
            number: self.number,
            peer: link.peer.clone(),
        };
        self.lost = None;
        self.said = Instant::now();
        self.live = Some(Live {
            control: link.control.sender,
            faults: link.fault.sender,
            peer: link.peer,
            listener: tokio::spawn(listen(link.control.receiver, events.clone())),
            events,
            pages: Some((link.bulk, link.fault.receiver)),
        });
    }

    /// Drops the current link.
    fn disconnect(&mut self) {
        self.lost = Some(Instant::now());
        if let Some(live) = self.live.take() {
            live.listener.abort();
            tokio::spawn(async move { live.peer.close(CloseCode::Abandoned, "").await });
        }
    }

    /// Starts to read pages from the link, once there is memory to write them to.
    fn read_pages(&mut self) {
        let (Some(live), Some((_, destination))) = (&mut self.live, &self.prepared) else {
            return;
        };
        let Some((bulk, faults)) = live.pages.take() else {
            return;
        };
        let reader = |stream| Reader::new(stream, destination, &live.events, &self.faults);
        self.readers.spawn(reader(u16::MAX).serve_faults(faults));
        for (stream, bulk) in (0..).zip(bulk) {
            let runtime = bulk.runtime().clone();
            let read = reader(stream).serve_bulk(bulk);
            self.readers.spawn_on(read, &runtime);
        }
        // Removes the readers of old links, which have ended.
        while self.readers.try_join_next().is_some() {}
    }

    async fn say(&mut self, message: &FromTarget) {
        self.ready |= matches!(message, FromTarget::Ready);
        let Some(live) = &mut self.live else { return };
        send(&mut live.control, &live.events, message).await;
    }

    /// Acknowledges a round. A forecast's samples of disks are synced first, so that it measures the storage too (MIG-23).
    async fn acknowledge(&mut self, round: u32) {
        // The downtime may begin with the next message.
        self.host.threads().let_guests_go_first(false);
        prefault_heap();
        let memory = self.prepared.as_ref().map(|(of, _)| of.memory.clone());
        let Some(memory) = memory.filter(|memory| memory.pages() > memory.ram_pages()) else {
            return self.say(&FromTarget::RoundAck { round }).await;
        };
        let sender = self.sender.clone();
        spawn_blocking(move || {
            let _ = sender.send(match memory.flush_backlog() {
                Ok(()) => Happening::Flushed(round),
                Err(error) => Happening::Event(done(Step::ApplyBatch, Err(error))),
            });
        });
    }

    /// Requests pages that a vCPU or device waits for.
    async fn request(&mut self, run: PageRun) {
        let Some(live) = &mut self.live else { return };
        let request = FromTarget::PageRequest(run);
        send(&mut live.faults, &live.events, &request).await;
    }

    fn prepare(&self, offer: Box<Offer>) {
        let (host, sender) = (self.host.clone(), self.sender.clone());
        spawn_blocking(move || {
            let happening = match host.prepare(&offer) {
                Ok(prepared) if prepared.memory.pages() == offer.pages => {
                    let ram_pages = prepared.memory.ram_pages();
                    let digests = DigestTable::new(ram_pages, digest_seed(&offer));
                    if prepared.retained
                        && let Err(error) = verify::note(&*prepared.memory, &digests)
                    {
                        // The guest can arrive all the same; its way back will take longer.
                        tracing::info!(%error, "cannot read the guest memory retained from an earlier migration");
                    }
                    let destination = Destination::new(prepared.memory.clone(), digests);
                    Happening::Prepared(prepared, destination)
                }
                Ok(prepared) => {
                    let text = format!(
                        "the VM has {} pages on the target but {} on the source",
                        prepared.memory.pages(),
                        offer.pages
                    );
                    let error = CodedError::new(ErrorCode::PeerProtocol, text).with_fix(
                        "if the VM process runs an older version of Godwit, stop the VM and start it again",
                    );
                    Happening::Event(Event::Refused(vec![error]))
                }
                Err(reasons) => Happening::Event(Event::Refused(reasons)),
            };
            let _ = sender.send(happening);
        });
    }

    /// Switches to post-copy: from here on pages are installed, and page faults are reported.
    fn register_missing(&self, pages: PageSet) {
        let destination = self.prepared.as_ref().map(|(_, to)| to.clone());
        let sender = self.sender.clone();
        self.with_guest(Step::RegisterMissing, move |prepared| {
            let (Some(following), Some(destination)) = (&prepared.following, destination) else {
                return Err(NO_POST_COPY.into());
            };
            let mut around = FaultAround::new(following.unit_pages());
            let tell = move |arrival| {
                let tell = |event| {
                    let _ = sender.send(Happening::Event(event));
                };
                match arrival {
                    Arrival::Fault(page) => {
                        let (one, more) = around.fault(page);
                        tell(Event::Fault(one));
                        more.into_iter().map(Event::Fault).for_each(tell);
                    }
                    Arrival::Failed(error) => tell(Event::Failed {
                        step: Step::InstallPages,
                        error: CodedError::from_error(ErrorCode::PagesLost, &*error),
                    }),
                }
            };
            let arriving = following.make_absent(&pages, Box::new(tell))?;
            if destination.arriving.set(arriving).is_err() {
                return Err("post-copy has already started".into());
            }
            Ok(Event::MissingRegistered)
        });
    }

    /// As [`Driver::with_guest`], but on this thread if that takes no long time: the guest stands still, and waking another
    /// thread would add to that. In post-copy `work` may wait for pages that this driver has to request.
    fn with_guest_at_once(
        &self,
        step: Step,
        work: impl FnOnce(&Prepared) -> Result<Event, PortError> + Send + 'static,
    ) {
        match &self.prepared {
            Some((prepared, destination)) if destination.arriving.get().is_none() => {
                self.tell(Happening::Event(done(step, work(prepared))));
            }
            _ => self.with_guest(step, work),
        }
    }

    /// Runs `work` with the guest on a thread of its own and reports its event.
    fn with_guest(
        &self,
        step: Step,
        work: impl FnOnce(&Prepared) -> Result<Event, PortError> + Send + 'static,
    ) {
        let Some((prepared, _)) = &self.prepared else {
            let error = CodedError::new(
                ErrorCode::WrongState,
                "the VM has not been created on the target",
            );
            return self.tell(Happening::Event(Event::Failed { step, error }));
        };
        let (prepared, sender) = (prepared.clone(), self.sender.clone());
        spawn_blocking(move || {
            let _ = sender.send(Happening::Event(done(step, work(&prepared))));
        });
    }

    /// Calls the host on a thread of its own and waits until it returns.
    async fn with_host(&self, tell: impl FnOnce(&dyn TargetHost) + Send + 'static) {
        let host = self.host.clone();
        if let Err(error) = spawn_blocking(move || tell(&*host)).await {
            tracing::error!(%error, "the task that notifies the host failed");
        }
    }

    fn tell(&self, happening: Happening) {
        // The receiver outlives the driver, so sending cannot fail.
        let _ = self.sender.send(happening);
    }

    /// How long to wait for the source: to close the link, or after a cut to connect again and ask
    /// for the outcome. `None` if a source that lost its link has no reason to connect again.
    fn awaits_source(&self, window: Duration) -> Option<Instant> {
        match self.lost {
            None => Some(self.said + GOODBYE),
            Some(lost) => self.ready.then(|| lost + window),
        }
    }
}

/// The event of a step that has this result.
fn done(step: Step, result: Result<Event, PortError>) -> Event {
    result.unwrap_or_else(|error| Event::Failed {
        step,
        error: CodedError::from_error(ErrorCode::Other, &*error),
    })
}

/// Sends a message; if that fails, the link counts as lost.
async fn send(stream: &mut FrameSender, events: &Events, message: &FromTarget) {
    let payload = message.to_payload(VERSIONS.newest());
    if let Err(error) = send_message(stream, FrameKind::FromTarget, payload).await {
        tracing::debug!(%error, "the source cannot be told");
        let failed = Event::LinkFailed(CodedError::new(ErrorCode::LinkLost, error.to_string()));
        events.tell(Happening::FromLink(events.number, failed));
    }
}
