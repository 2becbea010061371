//! A VM process or a replica's server: runs one writer after another, as `Mirror` does.

use std::cell::RefCell;
use std::collections::BTreeMap;

use godwit_proto::cluster::{
    CertificateDigest, ReplicaChange, ReplicaId, ReplicaProblem, Replication, VolumeWriter,
    WriterReport,
};
use godwit_proto::id::Epoch;

use super::World;
use super::disk::Open;
use super::guest::Guest;
use crate::rules::{Finished, Job, MarkBatch, Replica, Request, Route, UndoLog, Writer};

#[derive(Default)]
pub(super) struct Process {
    pub(super) certificate: CertificateDigest,
    pub(super) node: u8,
    /// A VM process has an epoch, and a server a replica.
    pub(super) epoch: Option<Epoch>,
    pub(super) serves: Option<ReplicaId>,
    pub(super) is_incoming: bool,
    pub(super) has_exited: bool,
    pub(super) guest: Option<Guest>,
    /// The last state that its daemon has passed on.
    pub(super) view: Option<Replication>,
    pub(super) size: u64,
    pub(super) files: BTreeMap<ReplicaId, Open>,
    pub(super) writer: Option<Writer<Open>>,
    pub(super) closed_term: u64,
    pub(super) tickets: u64,
    pub(super) undo: RefCell<UndoLog>,
    pub(super) unsealed: Option<Replica<Open>>,
    pub(super) job: Option<Job<Open>>,
    pub(super) finished: Option<Finished<Open>>,
    /// The batch of marks in progress, and its result once it has run.
    pub(super) marks: Option<(MarkBatch<Open>, Option<std::io::Result<()>>)>,
}

impl Process {
    /// Whether its guest reads its own file.
    pub(super) fn reads_primary(&self) -> bool {
        let route = self.writer.as_ref().map(Writer::route);
        route.is_none_or(|route| matches!(route, Route::Direct | Route::Watched))
    }

    fn own_terms(&self) -> impl Iterator<Item = VolumeWriter> {
        let current = self
            .writer
            .as_ref()
            .map_or(self.closed_term, |writer| writer.identity().term);
        self.view
            .iter()
            .flat_map(Replication::writers)
            .filter(move |writer| {
                writer.epoch == self.epoch
                    && self.serves.is_none_or(|id| id == writer.replica)
                    && writer.term > current
            })
    }

    pub(super) fn next_term(&self) -> Option<VolumeWriter> {
        let view = self.view.as_ref()?;
        self.own_terms()
            .next()
            .filter(|next| *next == view.writer || view.is_handover_open)
    }
}

impl World {
    /// Passes the node's state to a process, and proposes its reports.
    pub(super) fn poll(&mut self, process: &mut Process) {
        let view = self.nodes[usize::from(process.node)].view.clone();
        process.size = self.nodes[usize::from(process.node)].size;
        if let Some(writer) = &mut process.writer {
            let term = writer.identity().term;
            if writer.has_uncertain_digests() {
                self.may_be_set_aside
                    .extend(view.replicas.iter().map(|one| one.id));
            }
            if self.verifies {
                writer.allow_verification();
            }
            writer.set_recording(
                self.idle_time,
                !self.random_turns || !self.random.one_in(50),
            );
            writer.set_size(process.size);
            writer.set_view(&view, self.resync_rate, self.now);
            self.proposals.extend(
                writer
                    .reports(self.now)
                    .into_iter()
                    .map(|report| ReplicaChange::Report(term, report)),
            );
            if view.writers().all(|writer| writer.term != term) {
                self.close(process);
            }
        }
        process.has_exited |= match process.serves {
            Some(id) => view.replica(id).is_none(),
            None => {
                view.writers().all(|writer| writer.epoch != process.epoch) && self.random.one_in(2)
            }
        };
        process.view = Some(view);
        for next in process.own_terms().collect::<Vec<_>>() {
            process
                .files
                .entry(next.replica)
                .or_insert_with(|| Open::new(&self.disks[&next.replica].1));
            if next.certificate != Some(process.certificate) {
                self.proposals.push(ReplicaChange::Report(
                    next.term,
                    WriterReport::Announce(process.certificate),
                ));
            }
        }
    }

    /// One step of the thread that syncs marks.
    fn sync_marks(&mut self, process: &mut Process) {
        process.marks = match (process.marks.take(), &mut process.writer) {
            (Some((batch, None)), _) => {
                let result = batch.run();
                Some((batch, Some(result)))
            }
            (Some((batch, Some(result))), Some(writer)) => {
                self.note("batch of marks");
                writer.finish_marks(&batch, result, self.now);
                None
            }
            (None, Some(writer)) => writer.next_marks(self.now).map(|batch| (batch, None)),
            (_, None) => None,
        };
    }

    /// One step of the background thread. The guest may write between the steps of a job.
    pub(super) fn work(&mut self, process: &mut Process) {
        if self.random.one_in(2) {
            self.sync_marks(process);
        }
        if self.now < self.jobs_resume_at
            && let (Some(_), Some(writer)) = (&process.job, &mut process.writer)
        {
            writer.tick(self.now);
        } else if let Some(job) = process.job.take() {
            process.finished = Some(job.run());
        } else if let Some(finished) = process.finished.take() {
            if let Some(writer) = &mut process.writer {
                writer.finish_job(finished, self.now);
            }
        } else if let Some(mut primary) = process.unsealed.take() {
            drop(primary.handle(&Request::Seal));
        } else if let Some(writer) = &mut process.writer {
            writer.tick(self.now);
            process.job = writer.next_job(self.now);
            if writer.failure().is_some() {
                let primary = writer.identity().replica;
                self.fail(process, primary);
            } else if let (Some(epoch), None) = (process.epoch, &process.guest)
                && writer.is_caught_up()
            {
                writer.begin_use(self.now);
                process.guest = Some(self.boot(epoch, &process.files[&writer.identity().replica]));
            }
        } else if !process.is_incoming {
            self.open(process);
        }
    }

    fn open(&mut self, process: &mut Process) -> Option<()> {
        let next = process.next_term()?;
        let files = process.files[&next.replica].try_lock()?;
        if files.disk.borrow().is_hung {
            return None;
        }
        let opened = Replica::open(files.clone(), next.term)
            .ok()
            .filter(|_| !files.has_lost_writes());
        let Some(primary) = opened else {
            self.fail(process, next.replica);
            return None;
        };
        process.writer = Writer::new(
            primary,
            process.view.as_ref()?,
            process.certificate,
            self.random.number(),
            process.tickets,
            self.now,
        );
        if let Some(writer) = &mut process.writer {
            writer.set_size(process.size);
            if self.may_detach {
                writer.allow_detach();
            }
            if self.verifies {
                writer.allow_verification();
            }
            if process.guest.is_none() {
                writer.allow_catch_up();
            }
        }
        Some(())
    }

    pub(super) fn close(&mut self, process: &mut Process) {
        let Some(writer) = process.writer.take() else {
            return;
        };
        (process.closed_term, process.tickets) = (writer.identity().term, writer.last_ticket());
        let (mut requests, primary) = writer.close();
        process.unsealed = primary;
        for connection in self
            .connections
            .iter_mut()
            .filter(|one| one.writer == process.certificate)
        {
            connection
                .requests
                .extend(requests.remove(&connection.link).unwrap_or_default());
        }
    }

    fn fail(&mut self, process: &mut Process, replica: ReplicaId) {
        self.note("primary failure");
        process.has_exited = true;
        self.proposals.push(ReplicaChange::Unavailable(
            replica,
            ReplicaProblem {
                reason: "failed".into(),
                is_lost: false,
            },
        ));
    }
}
