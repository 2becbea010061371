//! The steps and checks for file-backed pools.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use godwit_lab::file_pool;
use godwit_proto::api::{ConfigurePool, Pool};
use godwit_proto::cluster;

use crate::faults::FaultyLab;
use crate::scenario::{Action, FaultKind, PoolStep, Step};
use crate::workload::{Failure, Target, require};

/// The pool that steps create and delete. It never has volumes.
const SPARE_POOL: &str = "spare-pool";
const SPARE_BYTES: u64 = 512 << 20;
const GROWTH_BYTES: u64 = 32 << 20;
/// Both pools must fit on a node's disk.
const MAX_BYTES: u64 = 6 << 30;
/// The part of a pool of up to that size that XFS does not report as capacity.
const JOURNAL_BYTES: u64 = 64 << 20;
/// A daemon looks at its pools every 2 s.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes every other crash in generated `steps` interrupt a pool step. It draws nothing, so a seed keeps its other steps.
pub(crate) fn interleave(steps: impl Iterator<Item = Step>) -> impl Iterator<Item = Step> {
    let mut verbs = ["create", "grow", "delete"]
        .into_iter()
        .flat_map(|verb| [Some(verb), None])
        .cycle();
    steps.flat_map(move |step| {
        let crashes = [
            FaultKind::PowerCut,
            FaultKind::KillNode,
            FaultKind::KillDaemon,
        ];
        let verb = match &step.action {
            Action::Fault(fault) if crashes.contains(&fault.kind) => verbs.next().flatten(),
            _ => None,
        };
        let added = verb.zip(step.text.split(' ').nth(1));
        let added = added.map(|(verb, node)| Step::generated(&format!("try {verb}-pool {node}")));
        added.into_iter().chain([step])
    })
}

/// Returns as soon as `node` changes a file, so that a fault in the next step hits the work in progress.
pub(crate) fn perform(
    target: &mut FaultyLab,
    step: PoolStep,
    node: &str,
) -> Result<String, Failure> {
    let dir = target.lab.dir().join(node);
    let (before, api) = (lengths(&dir), target.api());
    let pools = api.list::<Pool>().wait()?.items;
    match (step, pools.iter().any(|pool| pool.name == SPARE_POOL)) {
        (PoolStep::Create, false) => drop(api.create(&file_pool(SPARE_POOL, SPARE_BYTES)).wait()?),
        (PoolStep::Delete, true) => drop(api.delete::<Pool>(SPARE_POOL).wait()?),
        (PoolStep::Grow, _) => {
            for pool in pools.iter().filter(|pool| pool.size_bytes.is_some()) {
                let size_bytes = pool
                    .size_bytes
                    .map(|size| MAX_BYTES.min(size + GROWTH_BYTES));
                api.configure_pool(
                    &pool.id,
                    &ConfigurePool {
                        size_bytes,
                        direct_io: None,
                        verify_reads: None,
                    },
                )
                .wait()?;
            }
        }
        _ => return Ok("nothing to do".into()),
    }
    let deadline = Instant::now() + BEGIN_TIMEOUT;
    while lengths(&dir) == before {
        if Instant::now() > deadline {
            return Ok(format!("node {node} has not begun"));
        }
        target.sleep(Duration::from_millis(2))?;
    }
    Ok(format!("node {node} has begun"))
}

/// Fails unless every node has each pool mounted and allocated at its size, and no other pool file.
pub(crate) fn check(target: &FaultyLab) -> Result<(), Failure> {
    let pools = target.api().list::<Pool>().wait()?.items;
    for (node, dir) in target.lab.names().iter().zip(target.lab.data_dirs()) {
        let mut files = lengths(&dir);
        for pool in &pools {
            let Some(size) = pool.size_bytes else {
                continue;
            };
            let status = pool.status.iter().find(|status| status.node.name == *node);
            let is_ready = status.is_some_and(|status| {
                status.failure.is_none()
                    && status.size_bytes == Some(size)
                    && pool.nodes.contains(&status.node)
            });
            require(is_ready, || {
                let failure = status.and_then(|status| status.failure.as_ref());
                let cause = failure.map_or("its setup is incomplete", |failure| &failure.message);
                format!("pool {} on node {node}: {cause}", pool.name)
            })?;
            let name = format!("{}.xfs", pool.id);
            files.remove(&pool.id);
            let length = files.remove(&name).unwrap_or(0);
            let file = fs::metadata(dir.join(cluster::Pool::FILES_DIR).join(name));
            let allocated = file.map_or(0, |file| file.blocks() * 512);
            let capacity = rustix::fs::statvfs(dir.join(&pool.path))
                .map_or(0, |found| found.f_blocks * found.f_frsize);
            require(
                length == size && allocated >= size && capacity + JOURNAL_BYTES >= size,
                || {
                    format!(
                        "pool {} on node {node} should have {size} bytes, but its length is {length}, its allocation {allocated} \
                     and its capacity {capacity}",
                        pool.name
                    )
                },
            )?;
        }
        require(files.is_empty(), || {
            format!("node {node} has the stray pool files {:?}", files.keys())
        })?;
    }
    Ok(())
}

/// The lengths of a node's pool files and mount points, by name.
fn lengths(data_dir: &Path) -> BTreeMap<String, u64> {
    let entries = fs::read_dir(data_dir.join(cluster::Pool::FILES_DIR))
        .into_iter()
        .flatten()
        .flatten();
    entries
        .map(|entry| {
            (
                entry.file_name().to_string_lossy().into(),
                entry.metadata().map_or(0, |found| found.len()),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Scenario;

    #[test]
    fn pool_steps_precede_crashes_and_require_pool_files() {
        let mut scenario: Scenario =
            "file-system pool-file\npower-cut a\npartition a\nkill-node b\ntry kill-daemon leader"
                .parse()
                .unwrap();
        scenario.steps = interleave(scenario.steps.into_iter()).collect();
        let steps = "try create-pool a\npower-cut a\npartition a\nkill-node b\ntry grow-pool leader\ntry kill-daemon leader\n";
        assert!(scenario.to_string().ends_with(steps));
        scenario.to_string().parse::<Scenario>().unwrap();
        steps.parse::<Scenario>().unwrap_err();
    }
}
