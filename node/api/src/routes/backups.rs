//! Backups: make, list, restore, verify, boot, delete, prune; and the dump of the cluster's own state.

use std::collections::BTreeMap;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use data_encoding::BASE64;
use godwit_backup::Id;
use godwit_control_plane::scheduler::Purpose;
use godwit_control_plane::state::State;
use godwit_proto::api::{
    BackupFileQuery, BackupId, BackupList, BootBackup, CONSOLE_PROTOCOL, ClusterDump, CreateBackup,
    CreateBackupVolume, DiskDefinition, FileSearch, PoolRoom, RepairBackups, RestoreFromBackup,
    VerifyBackups, VmDefinition, Written,
};
use godwit_proto::cluster::{
    AccessRole, BackupCommand, BackupDisk, BackupTarget, BootTest, Command, Job, NewBackupVolume,
    NewGuest, Node, PlannedVolume, Pool, PoolKind, ResourceCommand, RunIntent, Scheduling, Task,
    Volume, project_name,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{
    self, Busy, Disk, InUse, NotFound, SnapshotInvalid, SnapshotNewer, TimedOut, Unschedulable,
};
use godwit_proto::id::{GuestId, JobId, NodeId, TargetId, VolumeId};
use godwit_system::random;
use schemars::JsonSchema;
use serde::Deserialize;

use super::super::error::ApiError;
use super::super::extract::{Json, Name, NoBody, NoQuery, Query};
use super::super::idempotency::Requester;
use super::super::object_request::Update;
use super::super::openapi::{About, Routes, answers, creates};
use super::super::response::json;
use super::super::service::{Api, Decision};
use super::super::time_limit::TimeLimit;
use super::super::{find, placing};
use super::backup_ownership::{identify_vms, retain_owned};
use super::console;
use super::jobs::{queue, queues};
use crate::access::Scoped;
use crate::collection::Collection;
use crate::connection::Connection;
use crate::restore::{Plan, in_place, plan, raise_memory_for_firmware, replace_forbidden_files};

const TARGET_ERRORS: &[ErrorCode] = &[Disk, Busy, InUse, TimedOut, SnapshotInvalid];

pub(super) fn routes(routes: Routes) -> Routes {
    let path = |action: &str| format!("/v1/backup-targets/{{backup-target}}/{action}");
    routes
        .post(
            "/v1/guests/{guest}/backups",
            create,
            queues("createBackup", "Backs up a VM."),
        )
        .get(
            &path("backups"),
            list,
            answers::<BackupList>(200, "listBackups", "Lists the backups in a target.").reads(),
        )
        .fails(TARGET_ERRORS)
        .get(
            &path("files"),
            files,
            About::new(
                "readBackupFiles",
                "Lists or reads files on the disks in a backup.",
            )
            .upgrades(CONSOLE_PROTOCOL)
            .reads(),
        )
        .note("The stream is framed like that of `exportVolume`. A part whose offset has all bits set is a JSON record: `source`, `warning` or `entry`. Other parts are data of the last entry. If the source is `unreplayed`, files may be outdated or wrong. Names and links come from the guest, and must be checked.")
        .fails(TARGET_ERRORS)
        .fails(&[SnapshotNewer])
        .post(
            &path("forget"),
            forget,
            answers::<BackupId>(
                200,
                "deleteBackup",
                "Deletes a backup. A prune frees its space.",
            )
            .reads(),
        )
        .fails(TARGET_ERRORS)
        .post(
            &path("restore"),
            restore,
            queues("restoreBackup", "Creates a VM from a backup, or restores one in place.").fails(TARGET_ERRORS),
        )
        .note("A new VM gets a new ID. It keeps its MAC addresses, its published ports and its UUID unless it gets another name or they are in use. With `replace`, the existing VM gets the backup's disks and hardware, and keeps its ID, NICs, policies and volume names. If it is running, it is forced off once the new disks are complete, and starts again. Its old files become retained copies. The notes of the job name everything that differs.")
        .fails(&[SnapshotNewer, Unschedulable, ErrorCode::FeatureLevel, ErrorCode::NoRoomForNodeLoss])
        .post(
            &path("volumes"),
            create_volume,
            creates::<godwit_proto::api::Volume>(
                "createBackupVolume",
                "Creates a read-only volume that shows a disk in a backup.",
            )
            .fails(TARGET_ERRORS),
        )
        .note("The volume takes no space. The node of the VM that it is attached to fetches blocks from the target when the guest reads them.")
        .fails(&[SnapshotNewer, ErrorCode::FeatureLevel])
        .post(
            &path("verify"),
            verify,
            queues("verifyBackups", "Reads the data of backups back."),
        )
        .note("The job fails if data is missing or damaged, and names the backups that need it.")
        .post(
            &path("boot-test"),
            boot_test,
            queues(
                "bootBackup",
                "Boots a backup as a temporary VM without a network.",
            )
            .fails(TARGET_ERRORS),
        )
        .note("The job succeeds when the guest agent responds or the serial console shows the expected text. The VM is deleted when the job has ended.")
        .fails(&[SnapshotNewer, Unschedulable])
        .post(
            &path("repair"),
            repair,
            queues(
                "repairBackups",
                "Verifies a target, and rebuilds its missing or damaged files.",
            )
            .fails(TARGET_ERRORS),
        )
        .note("Key files are repaired before the job is queued, and only with `password`. The job fails if damage remains.")
        .post(
            &path("prune"),
            prune,
            queues("pruneBackups", "Frees the space of deleted backups."),
        )
        .get(
            "/v1/cluster/state",
            dump,
            answers::<ClusterDump>(
                200,
                "dumpCluster",
                "Dumps the cluster state, for `godwit cluster backup`.",
            )
            .reads(),
        )
        .note("This is available only on the local socket.")
        .fails(&[ErrorCode::CertificateInvalid])
}

fn parse(backup: &str) -> Result<Id, ApiError> {
    backup
        .parse()
        .map_err(|why| ApiError::invalid(format!("invalid backup ID: {why}")))
}

/// Finds a target whose repository the request will use.
async fn open(api: &Api, time: &TimeLimit, name: &str) -> Result<TargetId, CodedError> {
    api.refresh(false).await?;
    time.lift();
    api.look(|state| state.resolve::<BackupTarget>(name).map(|target| target.id))
}

async fn create(
    api: Api,
    Update(name, asked, request): Update<CreateBackup>,
) -> Result<Response, ApiError> {
    queue(&api, &asked, |state| {
        Ok(Task::Backup {
            guest: find::guest(state, &name)?.id,
            target: state.resolve::<BackupTarget>(&request.target)?.id,
            schedule: None,
            full: request.full,
        })
    })
    .await
}

async fn list(
    api: Api,
    time: TimeLimit,
    Name(name): Name,
    _: NoQuery,
) -> Result<Response, ApiError> {
    let target = open(&api, &time, &name).await?;
    let mut list = api.cluster.list_backups(target).await?;
    list.items
        .retain(|backup| api.access.sees_project(project_name::project(&backup.vm)));
    if api.access.is_member() {
        api.look(|state| retain_owned(state, target, &mut list));
        list.damaged.clear();
    }
    api.look(|state| identify_vms(state, target, &mut list));
    Ok(json(StatusCode::OK, &list))
}

async fn forget(
    api: Api,
    time: TimeLimit,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<BackupId>,
) -> Result<Response, ApiError> {
    let backup = parse(&request.backup)?;
    api.access.concerns(None, &request.backup);
    let target = open(&api, &time, &name).await?;
    // The administrator of the cluster can also delete a backup that cannot be read.
    if api.access.project.is_some() || api.access.role_in(None) != Some(AccessRole::Admin) {
        own_backup(&api, target, backup).await?;
    }
    super::backup_deletion::delete(&api, &requester.without_key(), target, backup).await?;
    Ok(json(StatusCode::OK, &request))
}

async fn verify(
    api: Api,
    Update(name, asked, request): Update<VerifyBackups>,
) -> Result<Response, ApiError> {
    request.backup.as_deref().map(parse).transpose()?;
    // The VM need not exist any more.
    let vm = request.vm.as_deref().map(|vm| api.access.new_name(vm));
    let vm = vm.transpose()?;
    queue(&api, &asked, |state| {
        Ok(Task::Verify {
            target: state.resolve::<BackupTarget>(&name)?.id,
            vm: vm.clone(),
            backup: request.backup.clone(),
        })
    })
    .await
}

async fn repair(
    api: Api,
    time: TimeLimit,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<RepairBackups>,
) -> Result<Response, ApiError> {
    if request.password.as_deref() == Some("") {
        return Err(ApiError::invalid("the password must not be empty"));
    }
    let target = open(&api, &time, &name).await?;
    // Neither the password nor its digest may reach the log. Below level 4 the job is rejected, so nothing may change.
    if let Some(password) = request.password
        && api.look(|state| state.has_level_4())
    {
        api.cluster.repair_keys(target, password).await?;
    }
    let accepts_loss = request.accept_loss;
    queue(&api, &requester.request(&accepts_loss), |_| {
        Ok(Task::Repair {
            target,
            accepts_loss,
        })
    })
    .await
}

/// Query parameters for a prune.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PruneQuery {
    /// Free the space even if lost backups may need that data. Requires the cluster's `admin` role and feature level 4.
    #[serde(default)]
    force: bool,
}

async fn prune(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(query): Query<PruneQuery>,
    _: NoBody,
) -> Result<Response, ApiError> {
    queue(&api, &requester.request(&()), |state| {
        Ok(Task::Prune {
            target: state.resolve::<BackupTarget>(&name)?.id,
            is_forced: query.force,
        })
    })
    .await
}

/// The VM in a backup, if the request may act in the project that the VM was in.
async fn own_backup(api: &Api, target: TargetId, backup: Id) -> Result<VmDefinition, CodedError> {
    let definition = api.cluster.describe_backup(target, backup).await?;
    let project = project_name::project(&definition.guest.name);
    let not_found = || CodedError::new(NotFound, "backup not found");
    if !api.access.sees_project(project) {
        return Err(not_found());
    }
    if let Err(denied) = api
        .access
        .require_in_cluster("using a backup of another cluster or an earlier project")
    {
        // Only the list has the time and the source of a backup.
        let (mut list, id) = (api.cluster.list_backups(target).await?, backup.to_string());
        api.look(|state| retain_owned(state, target, &mut list));
        if !list.items.iter().any(|listed| listed.id == id) {
            return Err(if api.access.is_member() {
                not_found()
            } else {
                denied
            });
        }
    }
    api.access.enter(project)?;
    api.access.concerns(Some(project), &definition.guest.name);
    Ok(definition)
}

/// The target with this name, and the VM in one of its backups.
async fn describe(
    api: &Api,
    time: &TimeLimit,
    name: &str,
    backup: &str,
) -> Result<(TargetId, VmDefinition), ApiError> {
    api.access.concerns(None, backup);
    let backup = parse(backup)?;
    let target = open(api, time, name).await?;
    let definition = own_backup(api, target, backup).await?;
    Ok((target, definition))
}

async fn files(
    api: Api,
    time: TimeLimit,
    connection: Connection,
    Name(name): Name,
    Query(query): Query<BackupFileQuery>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let (target, definition) = describe(&api, &time, &name, &query.backup).await?;
    let upgrade = console::upgrade(&mut request)?;
    connection.stream()?;
    let backup = parse(&query.backup)?;
    let search = FileSearch {
        query,
        disks: definition.disks,
        lost: Vec::new(),
    };
    let stream = api
        .cluster
        .read_backup_files(target, backup, search, api.access.is_member())
        .await?;
    Ok(console::switch(upgrade, stream, connection))
}

async fn boot_test(
    api: Api,
    time: TimeLimit,
    Update(name, asked, request): Update<BootBackup>,
) -> Result<Response, ApiError> {
    let (target, mut definition) = describe(&api, &time, &name, &request.backup).await?;
    raise_memory_for_firmware(&mut definition.guest);
    // What a repository says is only a claim.
    placing::boot(&api, &definition.guest).await?;
    let id = GuestId::from_bytes(random::id()?);
    let restore = RestoreFromBackup {
        name: Some(format!(
            "verify-{:08x}",
            u32::from_le_bytes(random::bytes()?)
        )),
        pool: request.pool.clone(),
        isolated: true,
        ..RestoreFromBackup::default()
    };
    let rooms = measure_pools(&api).await;
    queue(&api, &asked, |state| {
        let Plan { new, disks, .. } = plan(state, &definition, &restore, id, Vec::new())?;
        Ok(Task::BootTest(Box::new(BootTest {
            target,
            backup: request.backup.clone(),
            vm: definition.guest.name.clone(),
            node: restoring_node(state, &new, &disks, &restore, &rooms)?,
            new,
            disks,
            expect: request.expect.clone().unwrap_or_else(|| "login:".into()),
            timeout_seconds: request.timeout_seconds.unwrap_or(300),
        })))
    })
    .await
}

async fn create_volume(
    api: Api,
    time: TimeLimit,
    Update(name, asked, request): Update<CreateBackupVolume>,
) -> Result<Response, ApiError> {
    let (target, definition) = describe(&api, &time, &name, &request.backup).await?;
    let id_of = |disk: &DiskDefinition| disk.file.trim_end_matches(".raw").to_owned();
    let mut disks = definition.disks.iter();
    let disk = disks.find(|disk| request.disk.as_ref().is_none_or(|id| *id == id_of(disk)));
    let disk = disk.ok_or_else(|| {
        let ids = Vec::from_iter(definition.disks.iter().map(id_of)).join(", ");
        CodedError::new(NotFound, "the backup has no such disk")
            .with_fix(format!("choose one of: {ids}"))
    })?;
    let (id, name) = (
        VolumeId::from_bytes(random::id()?),
        api.access.new_name(&request.name)?,
    );
    let create = |state: &Scoped<'_>| {
        let new = NewBackupVolume {
            id,
            name: name.clone(),
            pool: state.resolve::<Pool>(&request.pool)?.id,
            size_bytes: disk.size_bytes,
            disk: BackupDisk {
                target,
                backup: request.backup.clone(),
                file: disk.file.clone(),
            },
        };
        Ok(Decision::again(Command::Resource(
            ResourceCommand::CreateBackupVolume(Box::new(new)),
        )))
    };
    let applied = api.commit(&asked, 0, create).await?;
    Ok(api
        .written_object::<Volume>(StatusCode::CREATED, applied)
        .await)
}

async fn restore(
    api: Api,
    time: TimeLimit,
    Update(name, asked, request): Update<RestoreFromBackup>,
) -> Result<Response, ApiError> {
    let (target, mut definition) = describe(&api, &time, &name, &request.backup).await?;
    let memory = raise_memory_for_firmware(&mut definition.guest);
    if request.replace {
        let id =
            api.look(|state| in_place::find_vm(state, &definition, &request).map(|vm| vm.id))?;
        // An operator may have given the VM host files that the caller could not.
        let files = match api.look(|state| in_place::boots_alike(state, id, &definition.guest)) {
            true => None,
            false => replace_forbidden_files(&api, &mut definition.guest).await?,
        };
        return queue(&api, &asked, |state| {
            let vm = find::guest(state, &id.to_string())?;
            let warnings = Vec::from_iter(memory.iter().chain(&files).cloned());
            let restore = in_place::plan(state, (target, &definition), &request, vm, warnings)?;
            let wanted = restore.template.clone();
            let task = Task::RestoreInPlace {
                guest: id,
                restore: Box::new(restore),
            };
            if vm.intent == RunIntent::Running {
                super::snapshots::check_reserve(state, &wanted, &task)?;
            }
            Ok(task)
        })
        .await;
    }
    let files = replace_forbidden_files(&api, &mut definition.guest).await?;
    let job = JobId::from_bytes(random::id()?);
    let id = GuestId::from_bytes(random::id()?);
    let rooms = measure_pools(&api).await;
    let decide = |state: &Scoped<'_>| {
        let warnings = Vec::from_iter(memory.iter().chain(&files).cloned());
        plan(state, &definition, &request, id, warnings)
    };
    // Below feature level 4 the job cannot carry the warnings, so the response does.
    let early = api.look(|state| (!state.has_level_4()).then(|| decide(state).ok()).flatten());
    let create = |state: &Scoped<'_>| {
        let Plan {
            new,
            disks,
            details,
        } = decide(state)?;
        let task = Task::Restore {
            target,
            backup: request.backup.clone(),
            node: restoring_node(state, &new, &disks, &request, &rooms)?,
            new: Box::new(new),
            disks,
            details: state.has_level_4().then(|| Box::new(details)),
        };
        let create = BackupCommand::CreateJob(job, Box::new(task));
        Ok(Decision::again(Command::Backup(create)))
    };
    let applied = api.commit(&asked, 0, create).await?;
    let response = api
        .written_object::<Job>(StatusCode::ACCEPTED, applied)
        .await;
    let (Some(early), Some(job)) = (early, applied.object.id_of::<Job>()) else {
        return Ok(response);
    };
    // Unlike other warnings, these are for members too.
    let written = Written {
        revision: applied.revision.get(),
        id: job.to_string(),
        object: api.look(|state| Some(state.object::<Job>(job)?.view(state))),
        warnings: early.details.warnings,
    };
    Ok(response.map(|_| json(StatusCode::ACCEPTED, &written).into_body()))
}

/// The space in the pools of each node that responds, less what is reserved for running VMs.
type Rooms = BTreeMap<NodeId, Vec<PoolRoom>>;

async fn measure_pools(api: &Api) -> Rooms {
    let mut rooms = Rooms::new();
    for (node, usage) in crate::usage::ask_nodes(&api.cluster).await {
        let mut pools = usage.node.pools;
        for room in &mut pools {
            if let Some(space) = usage
                .space
                .as_ref()
                .and_then(|all| all.pools.get(&room.pool))
            {
                room.free_bytes = space.free_bytes.saturating_sub(space.reserve_bytes);
            }
        }
        rooms.insert(node, pools);
    }
    rooms
}

/// The most bytes that one of a node's pools may lack for `disks`; `None` if it has not reported one of them.
fn shortage(disks: &[&PlannedVolume], rooms: &[PoolRoom]) -> Option<u64> {
    disks.iter().try_fold(0_u64, |most, disk| {
        let pool = disk.pool.to_string();
        let room = rooms
            .iter()
            .find(|room| room.pool == pool && room.total_bytes > 0)?;
        let together = disks.iter().filter(|other| other.pool == disk.pool);
        let needed = together
            .map(|other| other.data_bytes)
            .fold(0, u64::saturating_add);
        Some(most.max(needed.saturating_sub(room.free_bytes)))
    })
}

/// A node that has the pools and the space, and preferably the one where the VM would start.
fn restoring_node(
    state: &Scoped<'_>,
    new: &NewGuest,
    disks: &[PlannedVolume],
    request: &RestoreFromBackup,
    rooms: &Rooms,
) -> Result<NodeId, CodedError> {
    if let Some(name) = &request.node {
        return Ok(find::node(state, name)?.id);
    }
    let mut preview = state.preview(new);
    preview.template.volumes.clear();
    let best = placing::node(state, &preview, Purpose::Start, None).ok();
    able_node(state, disks, best, rooms).ok_or_else(|| {
        CodedError::new(
            Unschedulable,
            "no node that is up has the pools of all disks",
        )
        .with_fix("choose another pool with --pool")
    })
}

/// The node that is best able to restore `disks`. The VM would start on `best`.
fn able_node(
    state: &State,
    disks: &[PlannedVolume],
    best: Option<NodeId>,
    rooms: &Rooms,
) -> Option<NodeId> {
    let local = Vec::from_iter(disks.iter().filter(|disk| {
        state
            .object::<Pool>(disk.pool)
            .is_some_and(|pool| pool.kind == PoolKind::Local)
    }));
    let is_able = |node: &&Node| {
        state.holds_lease(node.id) && disks.iter().all(|disk| node.pools.contains(&disk.pool))
    };
    let found = state.hosts().filter(is_able).min_by_key(|node| {
        (
            // An honest worker would fail, and another could report a success without having read the backup.
            !node.may_have_backup_keys(),
            // Only a measurement moves a restore away from the best node.
            shortage(&local, rooms.get(&node.id).map_or(&[][..], Vec::as_slice))
                .unwrap_or(if Some(node.id) == best { 0 } else { u64::MAX }),
            Some(node.id) != best,
            node.scheduling != Scheduling::Enabled,
        )
    });
    found.map(|node| node.id)
}

async fn dump(api: Api, _: NoQuery) -> Result<Response, ApiError> {
    if !api.access.is_local() {
        return Err(CodedError::new(
            ErrorCode::CertificateInvalid,
            "the cluster state is available only on a node's local socket",
        )
        .into());
    }
    api.refresh(false).await?;
    let frozen = api.look(|state| state.freeze());
    let chunks = tokio::task::spawn_blocking(move || frozen.snapshot()).await;
    let failed = |error: &dyn std::error::Error| CodedError::from_error(ErrorCode::Other, error);
    let chunks = chunks
        .map_err(|error| failed(&error))?
        .map_err(|error| failed(&error))?;
    let chunks = chunks.iter().map(|chunk| BASE64.encode(chunk)).collect();
    Ok(json(StatusCode::OK, &ClusterDump { chunks }))
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::NodeCommand;

    use super::*;

    #[test]
    fn the_disks_of_a_restore_share_the_space_of_their_pool() {
        let disk = PlannedVolume {
            pool: godwit_proto::id::PoolId::from_bytes([1; 16]),
            size_bytes: 99,
            data_bytes: 6,
            replicas: 1,
        };
        let rooms = [PoolRoom {
            pool: disk.pool.to_string(),
            total_bytes: 99,
            free_bytes: 10,
            largest_file_bytes: None,
        }];
        assert_eq!(shortage(&[&disk], &rooms), Some(0));
        assert_eq!(shortage(&[&disk, &disk], &rooms), Some(2));
        assert_eq!(shortage(&[&disk], &[]), None);
    }

    #[test]
    fn a_restore_avoids_a_worker_without_backup_keys() {
        let (mut workload, host, node, pool) = crate::tests::with_worker();
        let disks = [PlannedVolume {
            pool,
            size_bytes: 1 << 30,
            data_bytes: 0,
            replicas: 1,
        }];
        for best in [None, Some(node)] {
            assert_eq!(
                able_node(&workload.state, &disks, best, &Rooms::new()),
                Some(host)
            );
        }

        let allow = NodeCommand::SetLabels {
            node,
            labels: [("backup-keys", "allow")].into_iter().collect(),
            expected: None,
        };
        workload.apply(Command::Node(allow)).unwrap();
        assert_eq!(
            able_node(&workload.state, &disks, Some(node), &Rooms::new()),
            Some(node)
        );
    }
}
