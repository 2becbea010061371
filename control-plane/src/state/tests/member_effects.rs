//! What members can do to maintenance, and what the log accepts at each feature level.

use godwit_proto::cluster::AccessRole::Operator;
use godwit_proto::cluster::{
    BackupCommand, Command, FailoverPolicy, FeatureLevel, Grant, GuestCommand, GuestControl,
    RollChange, RollCommand, RollOptions,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{JobId, OperationId};

use super::replicated::{Cluster, node};
use super::teams::{Teams, grant};
use super::{commands, tasks};

#[test]
fn the_log_keeps_its_released_results_while_the_api_checks_effects() {
    for level in [FeatureLevel::COMMITTED, FeatureLevel::OPERATIONS] {
        let mut teams = Teams {
            cluster: Cluster::at_level(1, level),
            author: None,
            step_ms: 1,
        };
        let grants = [grant(Operator, "default")];
        teams.author = Some(teams.identity("ann", &grants).unwrap());
        let mut new = teams.new_vm("first", None);
        new.failover = FailoverPolicy::Restart { priority: 255 };
        let create = Command::Guest(GuestCommand::Create(new));
        assert!(teams.state().authorize(&grants, &create).is_err());
        assert_eq!(
            teams.apply(create).is_ok(),
            level == FeatureLevel::COMMITTED
        );
    }
}

#[test]
fn a_member_gets_the_cpu_of_a_host_only_if_another_has_the_same() {
    let mut teams = Teams::new();
    let create = Command::Guest(GuestCommand::Create(teams.new_vm("red/web", None)));
    for (number, is_newer, is_allowed) in [(2, false, true), (3, true, false), (4, true, true)] {
        teams.cluster.join(number, |report| {
            report.failure_domain.clear();
            report
                .cpu
                .features
                .features
                .extend(is_newer.then(|| "zzz".into()));
        });
        let checked = teams.state().authorize(&[grant(Operator, "red")], &create);
        assert_eq!(checked.is_ok(), is_allowed, "{number}");
    }
}

#[test]
fn a_member_begins_nothing_that_maintenance_would_wait_for() {
    let idle = Cluster::running(3);
    let (mut draining, mut upgrading) = (idle.clone(), idle.clone());
    draining.drain(1, false).unwrap();
    let options = RollOptions {
        is_upgrade: true,
        timeout_s: 30,
        ..RollOptions::default()
    };
    let change = RollChange::Start(options, vec![vec![node(1)]]);
    upgrading
        .apply(Command::Roll(RollCommand {
            roll: OperationId::from_bytes([9; 16]),
            change,
        }))
        .unwrap();

    let guest = idle.vm().id;
    let control = |control| commands::control(guest, control);
    let job = |task| {
        Command::Backup(BackupCommand::CreateJob(
            JobId::from_bytes([1; 16]),
            Box::new(task),
        ))
    };
    let change = GuestControl::Change {
        wanted: Box::new(idle.vm().template.clone()),
        use_reserve: false,
    };
    for (command, rejected) in [
        (control(GuestControl::Reboot), [false, true, false]),
        (control(change), [false, true, false]),
        (job(tasks::snapshot(guest, "s", false)), [false, true, true]),
        (control(GuestControl::Pause), [false; 3]),
        (commands::stop(guest), [false; 3]),
    ] {
        for (cluster, is_rejected) in [&idle, &draining, &upgrading].into_iter().zip(rejected) {
            let code = |grant| {
                cluster
                    .state()
                    .authorize(&[grant], &command)
                    .err()
                    .map(|refusal| refusal.code())
            };
            assert_eq!(
                code(grant(Operator, "default")),
                is_rejected.then_some(ErrorCode::WrongState),
                "{command:?}"
            );
            assert_eq!(code(Grant::CLUSTER_ADMIN), None);
        }
    }
}
