//! The order of the steps. It does not depend on the order of the objects in the files.

use std::cmp::Reverse;
use std::collections::HashSet;

use godwit_proto::codes::{CodedError, ErrorCode};

use crate::change::{Change, Step};
use crate::manifest::{Kind, Object, Spec};

/// A step of a change, both by index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Task {
    pub(crate) change: usize,
    pub(crate) step: usize,
    phase: Phase,
}

/// The order of the VMs within a phase.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// Those with the least choice first, then by name.
    Canonical,
    Written,
}

/// `relabel` explains the four phases from `CreateGroups` on. They follow the stops, so that they are brief.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Infrastructure,
    Stop,
    CreateGroups,
    ChangeGroups,
    Relabel,
    FinishGroups,
    Rest,
}

/// All steps, in the order in which to try them.
pub(crate) fn tasks(objects: &[Object], changes: &[Change<'_>], order: Order) -> Vec<Task> {
    let new_vms = changes
        .iter()
        .filter(|change| change.is_creation() && change.object.kind == Kind::Vm);
    let new_vms: HashSet<_> = new_vms.map(|change| change.position).collect();
    let rank = |position: usize| {
        let vm = objects.get(position.checked_sub(1)?)?;
        let Spec::Vm(spec) = &vm.spec else {
            return None;
        };
        let is_dynamic = spec
            .networks
            .iter()
            .all(|nic| nic.address.is_none() && nic.mac.is_none());
        let freedom = (
            new_vms.contains(&position),
            spec.node.is_none(),
            !spec.has_labels("node_selector"),
            is_dynamic,
        );
        Some((
            freedom,
            Reverse((spec.number("memory_bytes"), spec.number("vcpus"))),
            &vm.name,
        ))
    };
    let mut sorted: Vec<_> = changes.iter().enumerate().collect();
    if order == Order::Canonical {
        sorted.sort_by_cached_key(|&(_, change)| {
            (
                rank(change.position),
                change.object.kind,
                &change.object.name,
            )
        });
    }
    let mut tasks = Vec::new();
    for (index, change) in sorted {
        let phases = change
            .steps
            .iter()
            .map(|step| phase(change.object.kind, step));
        tasks.extend(phases.enumerate().map(|(step, phase)| Task {
            change: index,
            step,
            phase,
        }));
    }
    tasks.sort_by_key(|task| task.phase);
    tasks
}

/// Returns the tasks in an order in which `attempt` has succeeded. One that is rejected is tried again after the others, which
/// may free the capacity, the quota or the port that it needs.
pub(crate) fn search(
    mut left: Vec<Task>,
    mut attempt: impl FnMut(Task) -> Result<(), CodedError>,
) -> Result<Vec<Task>, CodedError> {
    let mut done = Vec::new();
    loop {
        let (before, mut first_error) = (done.len(), None);
        let (mut blocked, mut is_relabeled) = (HashSet::new(), true);
        for task in std::mem::take(&mut left) {
            if !blocked.contains(&task.change)
                && (is_relabeled || task.phase != Phase::FinishGroups)
            {
                match attempt(task) {
                    Ok(()) => {
                        done.push(task);
                        continue;
                    }
                    Err(error) if task.phase < Phase::Relabel || is_final(&error) => {
                        return Err(error);
                    }
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            is_relabeled &= task.phase != Phase::Relabel;
            blocked.insert(task.change);
            left.push(task);
        }
        match first_error {
            None => return Ok(done),
            Some(error) if done.len() == before => return Err(error),
            Some(_) => {}
        }
    }
}

/// Whether the error is about the dry run itself, and not about the step.
fn is_final(error: &CodedError) -> bool {
    godwit_client::is_transient(error)
        || matches!(
            error.code(),
            ErrorCode::TimedOut | ErrorCode::Unauthenticated
        )
}

const fn phase(kind: Kind, step: &Step) -> Phase {
    match (kind, step) {
        (_, Step::Stop) => Phase::Stop,
        (_, Step::CreateSecurityGroup(_)) => Phase::CreateGroups,
        (_, Step::SetSecurityGroup(_)) => Phase::ChangeGroups,
        (_, Step::SetPolicy(_)) => Phase::Relabel,
        (Kind::SecurityGroup, _) => Phase::FinishGroups,
        (Kind::Volume | Kind::Vm, _) => Phase::Rest,
        _ => Phase::Infrastructure,
    }
}
