//! What counts against a quota, and that no command exceeds one.

use godwit_proto::cluster::{
    AccessRole, BackupCommand, Command, Guest, Image, ImageCommand, Job, JobPhase, Object,
    ObservedState, Quota, ResourceCommand, project_name,
};
use godwit_proto::codes::ErrorCode;

use super::tasks;
use super::teams::{GIB, Outcome, Teams, grant};
use crate::state::Refusal;
use crate::workload::Random;

const fn quota(vms: u64, vcpus: u64, memory_gib: u64, disk_gib: u64) -> Quota {
    Quota {
        vms: Some(vms),
        vcpus: Some(vcpus),
        memory_bytes: Some(memory_gib * GIB),
        disk_bytes: Some(disk_gib * GIB),
    }
}

#[track_caller]
fn exceeds<T>(result: Result<T, Refusal>, expected: &str) {
    let refusal = result.map(drop).unwrap_err();
    assert_eq!(refusal.code(), ErrorCode::QuotaExceeded, "{refusal}");
    assert!(refusal.to_string().contains(expected), "{refusal}");
}

/// `red` has the stopped VM `web` with a volume of 1 GiB.
fn with_vm(quota: Quota) -> Teams {
    let mut teams = Teams::new();
    teams.create_volume("red/root", GIB).unwrap();
    teams.create_vm("red/web", Some("red/root")).unwrap();
    teams.set_quota("red", quota).unwrap();
    teams
}

#[test]
fn a_new_or_larger_vm_must_fit_the_quota() {
    let mut teams = with_vm(quota(2, 4, 3, 1));
    teams.create_vm("red/db", None).unwrap();
    exceeds(
        teams.create_vm("red/third", None),
        "project red would exceed its quota: it uses 2 of 2 VMs, and this needs 1 more",
    );
    let resized = teams.edit("red/web", |vm| vm.vcpus = 4);
    exceeds(resized, "2 of 4 vCPUs, and this needs 3 more");
    let resized = teams.edit("red/web", |vm| vm.memory_bytes = 3 * GIB);
    exceeds(
        resized,
        "2048 of 3072 MiB of memory, and this needs 2048 more",
    );
    teams.edit("red/web", |vm| vm.vcpus = 3).unwrap();
    teams.create_vm("blue/third", None).unwrap();
}

#[test]
fn a_pending_change_counts_from_the_moment_it_is_accepted() {
    let mut teams = with_vm(quota(9, 4, 9, 1));
    teams.create_vm("red/db", None).unwrap();
    teams.start("red/db").unwrap();
    exceeds(teams.edit("red/db", |vm| vm.vcpus = 4), "2 of 4 vCPUs");
    teams.edit("red/db", |vm| vm.vcpus = 3).unwrap();
    assert!(teams.named::<Guest>("red/db").controls.change.is_some());
    exceeds(teams.create_vm("red/third", None), "4 of 4 vCPUs");
    teams.observe("red/db", ObservedState::Stopped).unwrap();
    assert_eq!(teams.state().used_by("red").vcpus, 4);
}

#[test]
fn volumes_their_growth_and_images_share_the_disk_quota() {
    let mut teams = with_vm(quota(1, 1, 1, 4));
    let used = "1024 of 4096 MiB of disk space";
    exceeds(teams.create_volume("red/data", 4 * GIB), used);
    exceeds(teams.create_volume("red/data", u64::MAX - 511), used);
    exceeds(teams.grow("red/root", 5 * GIB), used);
    exceeds(teams.create_image("red/base", 4 * GIB), used);
    teams.create_volume("red/data", GIB).unwrap();
    teams.grow("red/data", 2 * GIB).unwrap();
    teams.create_image("red/base", GIB).unwrap();
    exceeds(teams.create_volume("red/more", 512), "4096 of 4096 MiB");
}

#[test]
fn a_job_counts_once_from_the_moment_it_is_queued() {
    let mut teams = with_vm(quota(2, 9, 9, 3));
    let snapshot = teams.queue(teams.snapshot_task("red/web", "s")).unwrap();
    let task = teams.clone_task("red/web", "red/copy");
    let clone = teams.queue(task).unwrap();
    let reserved = teams.state().used_by("red");
    exceeds(teams.create_vm("red/db", None), "2 of 2 VMs");
    let task = teams.clone_task("red/web", "red/second");
    exceeds(teams.queue(task), "2 of 2 VMs");
    let template = tasks::template(teams.vm("red/web"), "disk0", "red/base");
    for task in [teams.snapshot_task("red/web", "t"), template] {
        exceeds(teams.queue(task), "3072 of 3072 MiB of disk space");
    }
    for step in [Teams::begin, Teams::finish] {
        for job in [snapshot, clone] {
            step(&mut teams, job).unwrap();
            assert_eq!(teams.state().used_by("red"), reserved);
        }
    }
    let guest = teams.vm("red/web");
    let snapshot = teams.state().snapshots_of(guest).next().unwrap().id;
    let rollback = tasks::rollback(guest, snapshot, false);
    exceeds(teams.queue(rollback), "3072 of 3072 MiB of disk space");
}

#[test]
fn a_disk_that_a_queued_job_would_copy_must_fit_the_quota_twice() {
    let mut teams = with_vm(quota(1, 1, 1, 4));
    teams.create_volume("red/data", 2 * GIB).unwrap();
    teams.queue(teams.snapshot_task("red/web", "s")).unwrap();
    let mut disk = teams.disk("red/data");
    disk.id = "disk1".into();
    let attached = teams.edit("red/web", |vm| vm.volumes.push(disk));
    exceeds(attached, "4096 of 4096 MiB of disk space");
}

#[test]
fn a_job_that_has_outgrown_the_quota_fails_before_it_takes_space() {
    let mut teams = with_vm(quota(1, 1, 9, 4));
    teams.start("red/web").unwrap();
    let snapshot = tasks::snapshot(teams.vm("red/web"), "s", true);
    let job = teams.queue(snapshot).unwrap();
    teams.observe("red/web", ObservedState::Stopped).unwrap();
    teams
        .edit("red/web", |vm| vm.memory_bytes = 4 * GIB)
        .unwrap();
    teams.begin(job).unwrap();
    let phase = &teams.state().object::<Job>(job).unwrap().phase;
    let JobPhase::Failed(error) = phase else {
        panic!("{phase:?}")
    };
    assert_eq!(error.code(), ErrorCode::QuotaExceeded);
    assert!(error.message.contains("1024 of 4096 MiB"), "{error}");
    assert_eq!(teams.state().used_by("red").disk_bytes, GIB);
}

#[test]
fn members_cannot_fill_the_tables_of_images_and_jobs() {
    let mut teams = with_vm(Quota::default());
    teams.create_volume("blue/root", GIB).unwrap();
    teams.create_vm("blue/web", Some("blue/root")).unwrap();
    let grants = ["red", "blue"].map(|project| grant(AccessRole::Operator, project));
    teams.author = Some(teams.identity("member", &grants).unwrap());
    let is_limited = |refusal: Refusal, what: &str| {
        refusal.code() == ErrorCode::LimitReached && refusal.to_string().contains(what)
    };

    for number in 0..256 {
        teams.create_image(&format!("red/i{number}"), GIB).unwrap();
    }
    let template = tasks::template(teams.vm("red/web"), "disk0", "red/more");
    for result in [
        teams.create_image("red/more", GIB),
        teams.queue(template).map(drop),
    ] {
        assert!(is_limited(result.unwrap_err(), "images in this project"));
    }
    teams.create_image("blue/more", GIB).unwrap();

    let copy = |teams: &mut Teams, project: &str, number: u32| {
        let task = teams.clone_task(&format!("{project}/web"), &format!("{project}/c{number}"));
        teams.queue(task)
    };
    let jobs = Vec::from_iter((0..256).map(|number| copy(&mut teams, "red", number).unwrap()));
    let refusal = copy(&mut teams, "red", 256).unwrap_err();
    assert!(is_limited(refusal, "unfinished jobs in this project"));
    copy(&mut teams, "blue", 256).unwrap();
    teams.backup(BackupCommand::CancelJob(jobs[0])).unwrap();
    copy(&mut teams, "red", 256).unwrap();

    // The cluster's operators have no share.
    teams.author = None;
    teams.create_image("red/more", GIB).unwrap();
    copy(&mut teams, "red", 257).unwrap();
}

#[test]
fn a_project_above_its_quota_keeps_running_and_can_shrink() {
    let mut teams = with_vm(Quota::default());
    teams.create_vm("red/db", None).unwrap();
    teams.edit("red/web", |vm| vm.vcpus = 4).unwrap();
    teams.set_quota("red", quota(1, 1, 1, 2)).unwrap();
    teams.start("red/db").unwrap();
    teams.edit("red/web", |vm| vm.vcpus = 2).unwrap();
    exceeds(teams.edit("red/web", |vm| vm.vcpus = 3), "3 of 1 vCPUs");
    // Only what grows is checked.
    teams.create_volume("red/data", GIB).unwrap();
    teams.delete_vm("red/web").unwrap();
}

fn pick<T>(random: &mut Random, all: impl Iterator<Item = T>) -> Option<T> {
    let all: Vec<T> = all.collect();
    let index = random.below(all.len() as u64) as usize;
    all.into_iter().nth(index)
}

/// Applies a random command about `project`; `None` if it has no object for that command.
fn random_step(teams: &mut Teams, random: &mut Random, project: &str) -> Option<Outcome> {
    let state = teams.state().clone();
    let new = format!("{project}/n{}", state.revision().get());
    let size = 1 + random.below(3);
    let guests = state.guests().filter(|it| it.project() == Some(project));
    let vm = pick(random, guests);
    let volumes = state.volumes().filter(|it| it.project() == Some(project));
    let volume = pick(random, volumes);
    let job = pick(random, state.unfinished_jobs());
    // A job reserves the present size of its VM's disks, which a second job of that VM could change.
    let has_job = |guest| {
        let mut jobs = state.unfinished_jobs();
        jobs.any(|job| job.task.guest() == Some(guest))
    };
    let name = vm.map(|vm| vm.meta.name.as_str());
    let idle = vm.filter(|vm| !has_job(vm.id));
    Some(match random.below(20) {
        0 | 1 => teams.create_volume(&new, size * GIB),
        2..=4 => teams.create_vm(&new, volume.map(|volume| volume.meta.name.as_str())),
        5 => teams.edit(name?, |vm| vm.vcpus = size as u32),
        6 => teams.edit(name?, |vm| vm.memory_bytes = size * GIB),
        7 => teams.start(name?),
        8 => teams.observe(name?, ObservedState::Stopped),
        9 => teams.delete_vm(name?),
        10 => teams.grow(&volume?.meta.name, volume?.size_bytes + GIB),
        11 => teams.apply(Command::Resource(ResourceCommand::DeleteVolume {
            id: volume?.id,
        })),
        12 => match pick(random, state.objects::<Image>()) {
            Some(image) => teams.apply(Command::Image(ImageCommand::Delete { id: image.id })),
            None => teams.create_image(&new, size * GIB),
        },
        13 => {
            let task = teams.snapshot_task(&idle?.meta.name, project_name::local(&new));
            teams.queue(task).map(drop)
        }
        14 => {
            let task = teams.clone_task(&idle?.meta.name, &new);
            teams.queue(task).map(drop)
        }
        15 => {
            let guest = idle?.id;
            let snapshot = pick(random, state.snapshots_of(guest))?.id;
            let rollback = tasks::rollback(guest, snapshot, false);
            match random.one_in(2) {
                true => teams.queue(rollback).map(drop),
                false => teams.backup(BackupCommand::DeleteSnapshot(snapshot)),
            }
        }
        16 => teams.backup(BackupCommand::CancelJob(job?.id)),
        _ => {
            let job = job?.id;
            teams.begin(job).or_else(|_| teams.finish(job))
        }
    })
}

#[test]
fn random_commands_never_take_a_project_above_its_quota() {
    let quotas = [("red", quota(3, 5, 5, 10)), ("blue", quota(4, 6, 7, 14))];
    let (mut applied, mut exceeded) = (0, 0);
    for seed in 0..6 {
        let (mut teams, mut random) = (Teams::new(), Random::new(seed));
        for (project, quota) in quotas {
            teams.set_quota(project, quota).unwrap();
        }
        for step in 0..300 {
            let (project, _) = random.one_of(&quotas);
            match random_step(&mut teams, &mut random, project) {
                Some(Ok(())) => applied += 1,
                Some(Err(Refusal::Quota { .. })) => exceeded += 1,
                _ => {}
            }
            for (project, quota) in quotas {
                let used = teams.state().used_by(project);
                let fits = Some(used.vms) <= quota.vms
                    && Some(used.vcpus) <= quota.vcpus
                    && Some(used.memory_bytes) <= quota.memory_bytes
                    && Some(used.disk_bytes) <= quota.disk_bytes;
                assert!(fits, "seed {seed}, step {step}: {project} uses {used:?}");
            }
        }
    }
    assert!(applied > 200 && exceeded > 20, "{applied}, {exceeded}");
}
