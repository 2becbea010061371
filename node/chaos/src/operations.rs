//! Requests and cancels operations without waiting for them, checks that all of them end, and counts them by kind.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_client::Client;
use godwit_lab::SECOND_POOL;
use godwit_proto::api::{
    Guest, Node, OperationRecord, OperationStatus, PrepareDrain, RequestedMove, Scheduling,
    StartRebalance, Volume,
};
use godwit_proto::cluster::{MoveReason, OperationType};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::host;
use crate::journal::Check;
use crate::report::OperationCounts;
use crate::scenario::{Request, Step};
use crate::workload::{Failure, Target, Workload, retry};

/// The list has up to thousands of records.
const POLL: Duration = Duration::from_millis(250);

/// What the run knows about the cluster's operations.
#[derive(Default)]
pub(crate) struct Operations {
    /// By kind.
    pub(crate) counts: BTreeMap<String, OperationCounts>,
    /// The node of the latest drain that no step has waited for. It must end by itself, so it is not uncordoned before.
    pub(crate) draining: Option<String>,
    /// The IDs of the records that are counted.
    counted: BTreeSet<String>,
}

impl Operations {
    pub(crate) fn count_attempt(&mut self, step: &Step) {
        if let Some(kind) = step.operation_type() {
            self.counts.entry(kind.name().into()).or_default().attempted += 1;
        }
    }

    pub(crate) fn ended(&self) -> u64 {
        self.counted.len() as u64
    }
}

impl Workload {
    /// Waits until no operation is in progress.
    pub(crate) fn check_operations(
        &mut self,
        target: &mut impl Target,
        timeout: Duration,
    ) -> Result<(), CodedError> {
        let (start, before) = (self.journal.seconds(), self.operations.ended());
        let draining = self.operations.draining.take();
        let ended = retry(target, timeout, |target| {
            if self.journal.has_violations() {
                return Ok(());
            }
            let api = target.api();
            for node in api.list::<Node>().wait()?.items {
                let is_awaited = matches!(node.scheduling, Scheduling::Draining { .. })
                    && draining.as_ref() == Some(&node.name);
                if node.scheduling != Scheduling::Enabled && !is_awaited {
                    api.uncordon_node(&node.name).wait()?;
                }
            }
            let mut open = Vec::new();
            for record in api.list::<OperationRecord>().wait()?.items {
                match record.state {
                    OperationStatus::Running if may_outlast_check(&record) => {}
                    // It would last for a day, and its extra replicas would fail the other checks.
                    OperationStatus::Running
                        if record.kind == OperationType::DrainPreparation.name() =>
                    {
                        api.cancel_operation_record(&record.id).wait()?;
                        open.push(describe(&record));
                    }
                    OperationStatus::Running => open.push(describe(&record)),
                    _ => self.count(record),
                }
            }
            if open.is_empty() {
                return Ok(());
            }
            target.sleep(POLL)?;
            Err(Failure::Step(open.join("; ")))
        });
        let count = self.operations.ended() - before;
        if self.judge(ended, Check::Operations, timeout)?.is_some() && count > 0 {
            self.journal
                .checked(start, "wait for operations", &format!("{count} ended"));
        }
        Ok(())
    }

    fn count(&mut self, record: OperationRecord) {
        if !self.operations.counted.insert(record.id) {
            return;
        }
        let is_verify = record.kind == OperationType::Verify.name();
        let counts = self.operations.counts.entry(record.kind).or_default();
        counts.started += 1;
        counts.succeeded += u64::from(record.state == OperationStatus::Succeeded);
        if let Some(error) = record.failure.map(CodedError::from) {
            let mut text = format!("{} did not succeed: {}", record.name, error.message);
            for cause in &error.causes {
                text += &format!(": {cause}");
            }
            // Without a fault of the target, only an operation can have damaged it.
            match is_verify
                && !self.backups.has_faults()
                && error.code() == ErrorCode::SnapshotInvalid
            {
                true => self.journal.violation(Check::Copies, text),
                false => self.journal.note(&text),
            }
        }
    }
}

/// Replicas and standbys have their own checks, a CA replacement waits for `finish-ca`, and a node's restore for as
/// long as a VM cannot return.
fn may_outlast_check(record: &OperationRecord) -> bool {
    let mut kinds = OperationType::ALL
        .iter()
        .filter(|kind| kind.name() == record.kind);
    kinds.any(|kind| {
        kind.is_routine()
            || matches!(
                kind,
                OperationType::CaReplacement | OperationType::NodeRestore
            )
    })
}

fn describe(record: &OperationRecord) -> String {
    let phase = record.phase.as_deref().unwrap_or("running");
    let mut text = format!("{} is still in phase {phase}", record.name);
    if !record.waits_for.is_empty() {
        text += &format!(" ({})", record.waits_for.join(", "));
    }
    text
}

pub(crate) fn request(api: &Client, name: &str, request: Request) -> Result<String, Failure> {
    let vm: Guest = api.show(name).wait()?;
    let volume = |index: usize| match vm.disks.get(index) {
        Some(disk) => Ok(&disk.volume.id),
        None => Err(Failure::Step(format!("the VM has no disk {}", index + 1))),
    };
    match request {
        Request::Reboot => drop(api.reboot_guest(name).wait()?),
        Request::Scrub(disk) => drop(api.scrub_volume(volume(disk)?).wait()?),
        Request::MoveVolume(disk) => {
            let volume: Volume = api.show(volume(disk)?).wait()?;
            let pool = match volume.pool.name.as_str() {
                SECOND_POOL => "default",
                _ => SECOND_POOL,
            };
            api.move_volume(&volume.id, pool).wait()?;
            return Ok(format!("to {pool}"));
        }
        Request::Rebalance => {
            let chosen = api.explain_guest(name).wait()?.chosen;
            let chosen = chosen.ok_or(Failure::Step("no other node can run the VM".into()))?;
            let moves = vec![RequestedMove {
                guest: name.into(),
                source: host(&vm).into(),
                target: chosen.id,
                reason: MoveReason::Pack,
                detail: String::new(),
                expected_gain_permille: 0,
            }];
            api.create(&StartRebalance { moves }).wait()?;
            return Ok(format!("to {}", chosen.name));
        }
    }
    Ok(String::new())
}

/// With a `timeout`, waits until every VM on the node is prepared.
pub(crate) fn prepare_drain(
    target: &mut impl Target,
    node: &str,
    bandwidth_cap: Option<u64>,
    timeout: Option<Duration>,
) -> Result<String, Failure> {
    let request = PrepareDrain {
        bandwidth_cap,
        ..PrepareDrain::default()
    };
    target.api().prepare_drain(node, &request).wait()?;
    let Some(timeout) = timeout else {
        return Ok(String::new());
    };
    retry(target, timeout, |target| {
        let vms = target.api().drain_preparation(node).wait()?.guests;
        match vms.iter().find(|vm| !vm.state.is_ready()) {
            None => Ok(format!("{} VMs", vms.len())),
            Some(vm) => Err(Failure::Step(format!("{vm:?}"))),
        }
    })
}

pub(crate) fn cancel(api: &Client, index: usize) -> Result<String, Failure> {
    let mut records = api.list::<OperationRecord>().wait()?.items;
    records.retain(|record| record.cancelable);
    records.sort_by_key(|record| record.created);
    let record = records.iter().cycle().nth(index);
    let record = record.ok_or(Failure::Step("no operation can be canceled".into()))?;
    api.cancel_operation_record(&record.id).wait()?;
    Ok(record.name.clone())
}
