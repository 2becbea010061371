//! Has the other nodes clone their own replicas for a snapshot or a rollback, and serves their requests to do so (BAK-21).
//!
//! ```text
//! job's node   capture, flush --> clone --> list what the VM has overwritten --> restore it --> check the log
//! other node                  '-> Share -'                                       '-> Restore    '-> Finish
//! ```
//!
//! A clone that fails only costs time: its node gets an ordinary new replica instead.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::{ClonePlan, State};
use godwit_digests::{EMPTY, REGION_BYTES, Table};
use godwit_proto::api::JobProgress;
use godwit_proto::cluster::{Job, ObjectRef, Pool, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, VolumeId};
use godwit_proto::peer::{CloneRequest, CloneStep, DataRequest};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::timeout;

use super::protocol::{CopyPurpose, Order, Outcome, SLOW_COPY_BYTES};
use super::{Jobs, other_error, printable};
use crate::threads::run_blocking;

/// How long the snapshot of a VM that has just stopped waits for the new writer to compare the replicas.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may take to learn of a job.
const LEARN_TIMEOUT: Duration = Duration::from_secs(2);
/// Meanwhile the VM keeps the old content of all that it overwrites.
const SHARE_TIMEOUT: Duration = Duration::from_mins(10);
/// The size of a request with data. The log shares its connection.
const BATCH_BYTES: u64 = 256 << 10;

/// The most regions that a node checks for one request: with data, which a slow disk reads in a few seconds, and in all.
const VERIFIED_DATA_REGIONS: usize = 8;
const VERIFIED_REGIONS: usize = 4096;

/// The clones of one attempt.
#[derive(Default)]
pub(super) struct Clones {
    plans: Vec<ClonePlan>,
    /// Why a node has none.
    failures: BTreeMap<NodeId, String>,
}

impl Clones {
    /// The volume and the node of each clone that has not failed.
    pub(super) fn places(&self) -> Vec<(VolumeId, NodeId)> {
        self.plans.iter().map(|one| (one.copy, one.node)).collect()
    }

    fn record(&mut self, plan: ClonePlan, result: Result<(), CodedError>) {
        match result {
            Ok(()) => self.plans.push(plan),
            Err(error) => {
                tracing::info!(%error, node = %plan.node, volume = %plan.source, "a replica is copied instead of cloned");
                self.failures.insert(plan.node, error.message);
            }
        }
    }
}

fn doubt(reason: &str) -> CodedError {
    CodedError::new(ErrorCode::WrongState, reason)
}

impl Jobs {
    /// Must precede the capture, whose flush proves something only about the replicas that are in sync by then.
    pub(super) async fn plan_clones(&self, job: &Job) -> Clones {
        let plans = self.log.with_state(|state| state.clone_plans(job));
        let is_proven = |plan: &ClonePlan, equal: &BTreeMap<VolumeId, u64>| {
            !plan.needs_report || equal.get(&plan.source) == Some(&plan.version)
        };
        let mut reports = self.equal_replicas.subscribe();
        if job.source.as_ref().is_some_and(|source| !source.is_running) {
            let all = reports.wait_for(|equal| plans.iter().all(|plan| is_proven(plan, equal)));
            drop(timeout(REPORT_TIMEOUT, all).await);
        }
        let mut clones = Clones::default();
        for plan in plans {
            let result = match is_proven(&plan, &reports.borrow()) {
                true => Ok(()),
                false => Err(doubt("the VM's replicas have yet to be compared")),
            };
            clones.record(plan, result);
        }
        clones
    }

    /// Returns when the other nodes have shared their blocks, with the indexes of those disks.
    pub(super) async fn share_blocks(self: &Arc<Self>, clones: &mut Clones) -> Vec<usize> {
        let mut tasks = JoinSet::new();
        for plan in std::mem::take(&mut clones.plans) {
            let jobs = self.clone();
            tasks.spawn(async move {
                let share = async {
                    let mut next = Some(0);
                    while let Some(offset) = next {
                        next = jobs.send_step(&plan, CloneStep::Share(offset)).await?;
                    }
                    Ok(())
                };
                let result = timeout(SHARE_TIMEOUT, share).await;
                (
                    plan,
                    result.unwrap_or_else(|_| Err(doubt("it is too slow"))),
                )
            });
        }
        for (plan, result) in tasks.join_all().await {
            clones.record(plan, result);
        }
        clones.plans.iter().map(|plan| plan.disk).collect()
    }

    /// Makes the clones equal to the volumes that the worker has written.
    pub(super) async fn finish_clones(
        &self,
        job: &Job,
        order: &Order,
        outcome: &mut Outcome,
        clones: &mut Clones,
    ) {
        let Order::Copy {
            outputs, purpose, ..
        } = order
        else {
            return;
        };
        for plan in std::mem::take(&mut clones.plans) {
            let finish = async {
                let ranges = outcome.overwritten.get(&plan.disk);
                let ranges = ranges.ok_or_else(|| doubt("the VM's process is too old"))?;
                self.log.linearize().await?;
                if !self
                    .log
                    .with_state(|state| state.clone_plans(job).contains(&plan))
                {
                    return Err(doubt("the VM's replicas have changed meanwhile"));
                }
                let output = &outputs[plan.disk].file;
                let file = block_in_place(|| output.open(false)).map_err(other_error)?;
                self.send_ranges(&plan, &file, ranges).await?;
                // Only a clone that a VM will read is verified, so that a snapshot takes no longer for a larger disk.
                if *purpose != CopyPurpose::Snapshot {
                    let table = block_in_place(|| output.read_digests(&file));
                    self.verify_clone(job, &plan, &table).await?;
                }
                self.send_step(&plan, CloneStep::Finish).await.map(drop)
            };
            let result = finish.await;
            clones.record(plan, result);
        }
        // The worker explains a copy on this node.
        if outcome.shared_bytes >= SLOW_COPY_BYTES
            && let Some((node, reason)) = clones.failures.pop_first()
            && let Some(name) = self
                .log
                .with_state(|state| Some(state.node(node)?.meta.name.clone()))
        {
            let reason = printable(&reason, 200);
            let note = format!("node {name} could not clone its replica: {reason}");
            outcome.result.notes.push(note);
        }
    }

    async fn verify_clone(
        &self,
        job: &Job,
        plan: &ClonePlan,
        table: &Table,
    ) -> Result<(), CodedError> {
        let mut left =
            &Vec::from_iter(table.regions().map(|region| (region, table.of(region))))[..];
        while let Some((first, _)) = left.first() {
            let progress = JobProgress {
                step: "verifying the other replicas".into(),
                done_bytes: first * REGION_BYTES,
                total_bytes: table.0.len() as u64 * REGION_BYTES,
            };
            self.active().insert(job.id, progress);
            let mut with_data =
                (0..left.len().min(VERIFIED_REGIONS)).filter(|index| left[*index].1 != EMPTY);
            let count = with_data
                .nth(VERIFIED_DATA_REGIONS)
                .unwrap_or(left.len().min(VERIFIED_REGIONS));
            if let Some(offset) = self
                .send_step(plan, CloneStep::Verify(left[..count].to_vec()))
                .await?
            {
                return Err(doubt(&format!("it is damaged near offset {offset}")));
            }
            left = &left[count..];
        }
        Ok(())
    }

    async fn send_ranges(
        &self,
        plan: &ClonePlan,
        file: &File,
        ranges: &[Range<u64>],
    ) -> Result<(), CodedError> {
        for batch in batches(ranges) {
            let read = |range: Range<u64>| {
                let mut data = vec![0; (range.end - range.start) as usize];
                file.read_exact_at(&mut data, range.start)
                    .map_err(other_error)?;
                Ok((range.start, data))
            };
            let parts: Result<_, CodedError> =
                block_in_place(|| batch.into_iter().map(read).collect());
            self.send_step(plan, CloneStep::Restore(parts?)).await?;
        }
        Ok(())
    }

    async fn send_step(
        &self,
        plan: &ClonePlan,
        step: CloneStep,
    ) -> Result<Option<u64>, CodedError> {
        let volume = plan.copy;
        let request = DataRequest::Clone(Box::new(CloneRequest { volume, step }));
        self.ask(plan.node, request).await
    }

    /// Takes a step for the job of node `from`.
    pub(super) async fn serve_clone(
        self: &Arc<Self>,
        from: NodeId,
        CloneRequest { volume, step }: CloneRequest,
    ) -> Result<Option<u64>, CodedError> {
        let is_first = step == CloneStep::Share(0);
        if is_first {
            self.log
                .learn(LEARN_TIMEOUT, |state| state.volume(volume).is_some())
                .await;
        }
        let (pool, source) = self
            .log
            .with_state(|state| source_of_clone(state, volume, from, self.me))
            .ok_or_else(|| doubt("it has no current replica for this job"))?;
        let (jobs, source_id, is_check) = (
            self.clone(),
            source.id,
            matches!(step, CloneStep::Verify(_)),
        );
        let take_step = move || match step {
            CloneStep::Share(offset) => {
                if is_first {
                    jobs.storage.begin_clone(&pool, &source, volume)?;
                    tokio::spawn(jobs.clone().drop_clone_after_job(volume));
                }
                jobs.storage
                    .share_into_clone(&pool, &source, volume, offset)
            }
            CloneStep::Restore(parts) => {
                jobs.storage.restore_in_clone(volume, &parts).map(|()| None)
            }
            CloneStep::Finish => jobs.storage.finish_clone(volume).map(|()| None),
            CloneStep::Verify(digests) => jobs.storage.verify_clone(volume, &digests),
        };
        let result = run_blocking(take_step).await?.map_err(other_error)?;
        if let Some(offset) = result.filter(|_| is_check) {
            self.report_mismatch(source_id, offset, 0).await;
        }
        Ok(result)
    }

    async fn drop_clone_after_job(self: Arc<Self>, volume: VolumeId) {
        let mut changes = self.replica.changes();
        while self.log.with_state(|state| job_of(state, volume).is_some())
            && changes.changed().await.is_ok()
        {}
        block_in_place(|| self.storage.drop_clone(volume));
    }
}

fn job_of(state: &State, volume: VolumeId) -> Option<&Job> {
    match state.volume(volume)?.holder? {
        ObjectRef::Job(job) => state.object(job),
        _ => None,
    }
}

/// The log decides what is cloned, and for whom.
fn source_of_clone(
    state: &State,
    copy: VolumeId,
    from: NodeId,
    me: NodeId,
) -> Option<(Pool, Volume)> {
    let job = job_of(state, copy).filter(|job| job.node == Some(from))?;
    let mut plans = state.clone_plans(job).into_iter();
    let plan = plans.find(|plan| (plan.copy, plan.node) == (copy, me))?;
    let pool = state.pool(state.volume(copy)?.pool)?;
    Some((pool.clone(), state.volume(plan.source)?.clone()))
}

/// Splits and groups ranges into requests.
fn batches(ranges: &[Range<u64>]) -> Vec<Vec<Range<u64>>> {
    let (mut full, mut batch, mut free) = (Vec::new(), Vec::new(), BATCH_BYTES);
    for mut range in ranges.iter().cloned() {
        while !range.is_empty() {
            let length = free.min(range.end - range.start);
            batch.push(range.start..range.start + length);
            (range.start, free) = (range.start + length, free - length);
            if free == 0 {
                full.push(std::mem::take(&mut batch));
                free = BATCH_BYTES;
            }
        }
    }
    full.extend(Some(batch).filter(|last| !last.is_empty()));
    full
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_have_every_byte_and_a_bounded_size() {
        const B: u64 = BATCH_BYTES;
        assert!(batches(&[]).is_empty());
        assert_eq!(
            batches(&[0..512, B..2 * B, 3 * B..3 * B + 512]),
            [
                [0..512, B..2 * B - 512],
                [2 * B - 512..2 * B, 3 * B..3 * B + 512]
            ]
        );
    }
}
