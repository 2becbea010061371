//! Identities, roles and projects, as the state checks them when it applies a command.

use godwit_proto::cluster::AccessRole::{Admin, Operator, Viewer};
use godwit_proto::cluster::{
    AccessCommand, BackupCommand, Command, Credential, Grant, GuestCommand, GuestControl, Identity,
    Image, ImageCommand, Job, Project, Quota, ResourceCommand, Resources, Task, VmSnapshot, Volume,
};
use godwit_proto::codes::ErrorCode::{
    self, AlreadyExists, Denied, InUse, NotFound, RequestInvalid, Unauthenticated, WrongState,
};
use godwit_proto::guest::Kernel;
use godwit_proto::id::IdentityId;

use super::changing::nic;
use super::replicated::node;
use super::teams::{GIB, Teams, VALID_S, grant};
use super::{assert_refused, commands, rejected, restored, tasks};
use crate::invariants;

#[test]
fn a_command_that_is_applied_after_a_revocation_an_expiry_or_a_change_of_roles_is_rejected() {
    for case in ["revoked", "deleted", "expired", "demoted"] {
        let mut teams = Teams::new();
        let ann = teams.identity("ann", &[grant(Operator, "red")]).unwrap();
        teams.author = Some(ann);
        teams.create_vm("red/before", None).unwrap();
        teams.author = None;
        match case {
            "expired" => teams.step_ms = u64::from(VALID_S) * 1000,
            "demoted" => {
                let demote = AccessCommand::SetGrants(ann, vec![grant(Viewer, "red")]);
                teams.access(demote).unwrap();
            }
            _ => teams.access(AccessCommand::Revoke(ann)).unwrap(),
        }
        if case == "deleted" {
            teams.access(AccessCommand::DeleteIdentity(ann)).unwrap();
        }
        teams.author = Some(ann);
        let code = if case == "demoted" {
            Denied
        } else {
            Unauthenticated
        };
        rejected(teams.create_vm("red/after", None), code);
    }
}

#[test]
fn the_state_denies_a_member_other_projects_the_host_and_the_commands_of_nodes() {
    let mut teams = Teams::new();
    for project in ["red/", "blue/", ""] {
        let root = format!("{project}root");
        teams.create_volume(&root, GIB).unwrap();
        let web = format!("{project}web");
        teams.create_vm(&web, Some(&root)).unwrap();
    }
    teams.author = Some(teams.identity("ann", &[grant(Admin, "red")]).unwrap());
    for project in ["blue/", ""] {
        let [web, root, new] = ["web", "root", "new"].map(|name| format!("{project}{name}"));
        rejected(teams.create_vm(&new, None), Denied);
        rejected(teams.create_volume(&new, GIB), Denied);
        rejected(teams.create_image(&new, GIB), Denied);
        rejected(teams.grow(&root, 2 * GIB), Denied);
        rejected(teams.start(&web), Denied);
        rejected(teams.edit(&web, |vm| vm.vcpus = 2), Denied);
        rejected(teams.delete_vm(&web), Denied);
        for task in [
            teams.snapshot_task(&web, "s"),
            teams.clone_task(&web, "red/copy"),
            teams.clone_task("red/web", &new),
        ] {
            rejected(teams.queue(task), Denied);
        }
    }
    let kernel = Kernel::File("/boot/vmlinuz".into());
    rejected(teams.edit("red/web", |vm| vm.boot.kernel = kernel), Denied);
    let bridged = teams.edit("red/web", |vm| vm.networks.push(nic(1)));
    assert_refused(bridged, "bridged network");
    rejected(teams.apply(commands::grant_lease(node(1))), Denied);
    let fail_over = GuestCommand::FailOver {
        guest: teams.vm("red/web"),
        node: node(1),
    };
    rejected(teams.apply(Command::Guest(fail_over)), Denied);
    let job = teams.queue(teams.snapshot_task("red/web", "s")).unwrap();
    rejected(teams.begin(job), Denied);
}

#[test]
fn an_identity_cannot_remove_the_last_administrator_but_a_node_can() {
    let mut teams = Teams::new();
    let first = teams.identity("first", &[Grant::CLUSTER_ADMIN]).unwrap();
    teams.author = Some(first);
    rejected(teams.access(AccessCommand::Revoke(first)), WrongState);
    let demote = AccessCommand::SetGrants(first, vec![grant(Admin, "red")]);
    rejected(teams.access(demote.clone()), WrongState);
    rejected(
        teams.access(AccessCommand::DeleteIdentity(first)),
        WrongState,
    );
    let second = teams.identity("second", &[Grant::CLUSTER_ADMIN]).unwrap();
    teams.access(demote).unwrap();
    teams.author = Some(second);
    rejected(teams.access(AccessCommand::Revoke(second)), WrongState);
    teams.author = None;
    teams.access(AccessCommand::Revoke(second)).unwrap();
    let again = AccessCommand::SetGrants(second, vec![Grant::CLUSTER_ADMIN]);
    rejected(teams.access(again), WrongState);
}

#[test]
fn the_administrator_of_a_project_cannot_give_or_take_rights_outside_it() {
    let mut teams = Teams::new();
    let own = [grant(Admin, "red")];
    // The cluster's own identities are not a project's, whatever their roles.
    let others = [
        teams.identity("ann", &own).unwrap(),
        teams.identity("blue/bob", &[]).unwrap(),
    ];
    let admin = teams.identity("red/admin", &own).unwrap();
    teams.author = Some(admin);
    let ci = teams.identity("red/ci", &[grant(Operator, "red")]).unwrap();
    let expiry = |name: &str| teams.named::<Identity>(name).expires;
    assert_eq!(expiry("red/ci"), expiry("red/admin"));
    for wider in [
        Grant::CLUSTER_ADMIN,
        grant(Viewer, "blue"),
        grant(Viewer, "default"),
    ] {
        let grants = vec![grant(Admin, "red"), wider];
        rejected(teams.identity("red/new", &grants), RequestInvalid);
        let widen = AccessCommand::SetGrants(admin, grants);
        rejected(teams.access(widen), RequestInvalid);
    }
    for name in ["new", "blue/new", "default/new"] {
        rejected(teams.identity(name, &[]), Denied);
    }
    for id in others {
        rejected(teams.access(AccessCommand::Revoke(id)), Denied);
        rejected(
            teams.access(AccessCommand::SetGrants(id, Vec::new())),
            Denied,
        );
    }
    let known = teams.named::<Identity>("ann").credential.clone();
    let user = godwit_proto::cluster::OidcUser {
        issuer: "https://login.example.org".into(),
        subject: Some("eve".into()),
        email: None,
        group: None,
    };
    for (credential, code) in [
        (Credential::ClientName("eve".into()), Denied),
        (Credential::Oidc(Box::new(user)), Denied),
        (known, RequestInvalid),
    ] {
        let create = AccessCommand::CreateIdentity {
            id: IdentityId::from_bytes([9; 16]),
            name: "red/eve".into(),
            credential,
            grants: Vec::new(),
            valid_s: 1,
        };
        rejected(teams.access(create), code);
    }
    rejected(teams.set_quota("red", Quota::default()), Denied);
    rejected(teams.create_project("green"), Denied);
    teams.author = Some(ci);
    rejected(
        teams.access(AccessCommand::SetGrants(ci, own.to_vec())),
        Denied,
    );
}

#[test]
fn a_project_is_deleted_only_when_it_has_no_objects_and_no_members() {
    let mut teams = Teams::new();
    let delete = AccessCommand::DeleteProject(teams.named::<Project>("red").id);
    teams.create_vm("red/web", None).unwrap();
    rejected(teams.access(delete.clone()), InUse);
    teams.delete_vm("red/web").unwrap();
    teams.create_volume("red/data", GIB).unwrap();
    rejected(teams.access(delete.clone()), InUse);
    let id = teams.named::<Volume>("red/data").id;
    let forget = ResourceCommand::DeleteVolume { id };
    teams.apply(Command::Resource(forget)).unwrap();
    teams.create_image("red/base", GIB).unwrap();
    rejected(teams.access(delete.clone()), InUse);
    let id = teams.named::<Image>("red/base").id;
    teams
        .apply(Command::Image(ImageCommand::Delete { id }))
        .unwrap();
    let ann = teams.identity("ann", &[grant(Viewer, "red")]).unwrap();
    rejected(teams.access(delete.clone()), InUse);
    teams.access(AccessCommand::Revoke(ann)).unwrap();
    // A project whose name begins alike is another one.
    teams.create_project("red-2").unwrap();
    teams.create_vm("red-2/web", None).unwrap();
    teams.access(delete).unwrap();
    rejected(teams.create_vm("red/web", None), NotFound);
    rejected(teams.create_volume("red/data", GIB), NotFound);
    rejected(teams.identity("bob", &[grant(Viewer, "red")]), NotFound);
    let default = AccessCommand::DeleteProject(Project::implicit().id);
    rejected(teams.access(default), WrongState);
    rejected(teams.create_project("default"), AlreadyExists);
}

#[test]
fn a_vm_stays_in_its_project_and_has_only_volumes_of_that_project() {
    let mut teams = Teams::new();
    teams.create_vm("red/web", None).unwrap();
    for is_running in [false, true] {
        if is_running {
            teams.start("red/web").unwrap();
        }
        for project in ["blue/", ""] {
            let name = format!("{project}data-{is_running}");
            teams.create_volume(&name, GIB).unwrap();
            rejected(teams.create_vm("red/db", Some(&name)), RequestInvalid);
            let disk = teams.disk(&name);
            let attached = teams.edit("red/web", |vm| vm.volumes.push(disk));
            assert_refused(attached, "in the VM's project");
            let rename = GuestControl::Rename(format!("{project}web"));
            rejected(teams.control("red/web", rename), RequestInvalid);
        }
    }
    let rename = GuestControl::Rename("red/www".into());
    teams.control("red/web", rename).unwrap();
}

#[test]
fn what_jobs_create_stays_in_the_project_even_with_the_longest_names() {
    fn run(teams: &mut Teams, task: Task) {
        let job = teams.queue(task).unwrap();
        for step in [Teams::begin, Teams::finish] {
            step(teams, job).unwrap();
            let state = teams.state();
            let names = (state.volumes().map(|one| &one.meta.name))
                .chain(state.objects::<Job>().map(|one| &one.meta.name))
                .chain(state.objects::<VmSnapshot>().map(|one| &one.meta.name));
            let project = state.guests().next().unwrap().meta.name.split_once('/');
            for name in names {
                let found = name.split_once('/').map(|(project, _)| project);
                assert_eq!(found, project.map(|(project, _)| project), "{name}");
            }
            assert_eq!(state.used_by("default"), Resources::default());
        }
    }
    for length in [1, 63] {
        let mut teams = Teams::new();
        let project = "p".repeat(length);
        teams.create_project(&project).unwrap();
        let [vm, root, copy] =
            ["v", "r", "c"].map(|letter| format!("{project}/{}", letter.repeat(length)));
        teams.create_volume(&root, GIB).unwrap();
        teams.create_vm(&vm, Some(&root)).unwrap();
        let task = teams.snapshot_task(&vm, &"s".repeat(length));
        run(&mut teams, task);
        let guest = teams.vm(&vm);
        let snapshot = teams.state().snapshots_of(guest).next().unwrap().id;
        let task = tasks::rollback(guest, snapshot, false);
        run(&mut teams, task);
        let task = teams.clone_task(&vm, &copy);
        run(&mut teams, task);
        teams
            .backup(BackupCommand::DeleteSnapshot(snapshot))
            .unwrap();
        let used = teams.state().used_by(&project);
        assert_eq!((used.vms, used.disk_bytes), (2, 3 * GIB));
    }
}

#[test]
fn a_snapshot_of_the_state_keeps_identities_their_credentials_and_quotas() {
    let mut teams = Teams::new();
    teams.identity("red/ci", &[grant(Operator, "red")]).unwrap();
    let gone = teams.identity("gone", &[Grant::CLUSTER_ADMIN]).unwrap();
    teams.access(AccessCommand::Revoke(gone)).unwrap();
    let none = Quota {
        vms: Some(0),
        ..Quota::default()
    };
    let limit = AccessCommand::SetQuota(Project::implicit().id, none);
    teams.access(limit).unwrap();
    let state = restored(teams.state());
    assert_eq!(invariants::check(&state), []);
    for identity in teams.state().objects::<Identity>() {
        assert_eq!(state.identity_with(&identity.credential), Some(identity));
    }
    teams.cluster.workload.state = state;
    rejected(teams.create_vm("web", None), ErrorCode::QuotaExceeded);
    teams.author = Some(gone);
    rejected(teams.create_vm("red/web", None), Unauthenticated);
    teams.author = Some(teams.named::<Identity>("red/ci").id);
    teams.create_vm("red/web", None).unwrap();
}
