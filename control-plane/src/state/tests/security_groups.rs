//! Security groups: whom they select, who changes them, and their limits.

use std::net::Ipv4Addr;

use godwit_proto::cluster::AccessRole::{Operator, Viewer};
use godwit_proto::cluster::{
    AccessCommand, Command, FeatureLevel, Guest, GuestCommand, InboundRule, Labels, Project,
    SecurityGroup, SecurityGroupCommand, Traffic, TrafficSource, limits,
};
use godwit_proto::codes::ErrorCode::{
    AlreadyExists, Conflict, Denied, InUse, LimitReached, NotFound, RequestInvalid,
};
use godwit_proto::id::SecurityGroupId;

use super::teams::{Outcome, Teams, grant};
use super::{rejected, restored};
use crate::feature_level::requirement;
use crate::state::State;

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().copied().collect()
}

fn ssh() -> InboundRule {
    "tcp:22".parse().unwrap()
}

fn create(teams: &mut Teams, name: &str, guests: Labels, rules: Vec<InboundRule>) -> Outcome {
    let id = SecurityGroupId::from_bytes(teams.cluster.new_id());
    teams.apply(Command::SecurityGroup(SecurityGroupCommand::Create {
        id,
        name: name.into(),
        guests,
        rules,
    }))
}

fn create_empty(teams: &mut Teams, name: &str) -> Outcome {
    create(teams, name, Labels::none(), Vec::new())
}

/// Replaces the rules of a group as it was read.
fn set_rules(group: &SecurityGroup, rules: Vec<InboundRule>) -> Command {
    Command::SecurityGroup(SecurityGroupCommand::Update {
        id: group.id,
        guests: None,
        rules: Some(rules),
        expected: Some(group.meta.revision),
    })
}

fn delete(teams: &mut Teams, name: &str) -> Outcome {
    let id = teams.named::<SecurityGroup>(name).id;
    teams.apply(Command::SecurityGroup(SecurityGroupCommand::Delete(id)))
}

#[test]
fn a_security_group_selects_only_vms_of_its_project_also_after_a_snapshot() {
    let mut teams = Teams::new();
    teams.create_project("red-2").unwrap();
    let web = labels(&[("role", "web")]);
    for name in ["red/web", "red-2/web", "blue/web", "web"] {
        let mut new = teams.new_vm(name, None);
        new.labels = labels(&[("role", "web"), ("env", "test")]);
        let vm = Command::Guest(GuestCommand::Create(new));
        teams.apply(vm).unwrap();
    }
    teams.create_vm("red/plain", None).unwrap();
    create_empty(&mut teams, "red/all").unwrap();
    for name in ["red/web", "red-2/web", "web"] {
        create(&mut teams, name, web.clone(), vec![ssh()]).unwrap();
    }
    let prod = labels(&[("role", "web"), ("env", "prod")]);
    create(&mut teams, "red/prod", prod, Vec::new()).unwrap();
    let state = restored(teams.state());
    assert!(state.security_groups().eq(teams.state().security_groups()));
    for (vm, expected) in [
        ("red/web", "red/all red/web"),
        ("red/plain", "red/all"),
        ("red-2/web", "red-2/web"),
        ("blue/web", ""),
        ("web", "web"),
    ] {
        let groups = state.security_groups_of(teams.named::<Guest>(vm));
        let names: Vec<&str> = groups.map(|group| group.meta.name.as_str()).collect();
        assert_eq!(names.join(" "), expected);
    }
}

#[test]
fn a_change_of_a_security_group_keeps_what_it_omits_and_loses_no_other_change() {
    let mut teams = Teams::new();
    let guests = labels(&[("role", "web")]);
    create(&mut teams, "red/web", guests.clone(), Vec::new()).unwrap();
    let read = teams.named::<SecurityGroup>("red/web").clone();
    teams.apply(set_rules(&read, vec![ssh()])).unwrap();
    rejected(teams.apply(set_rules(&read, Vec::new())), Conflict);
    let group = teams.named::<SecurityGroup>("red/web");
    assert_eq!((&group.guests, &group.rules), (&guests, &vec![ssh()]));
    let needed = requirement(&State::new("old"), &set_rules(&read, Vec::new()));
    assert_eq!(needed.unwrap().level, FeatureLevel::COMMITTED);
}

#[test]
fn only_operators_of_its_project_change_a_security_group() {
    let mut teams = Teams::new();
    create_empty(&mut teams, "red/web").unwrap();
    let group = teams.named::<SecurityGroup>("red/web").clone();
    let viewer = teams.identity("ann", &[grant(Viewer, "red")]).unwrap();
    let other = teams.identity("bob", &[grant(Operator, "blue")]).unwrap();
    let operator = teams.identity("cy", &[grant(Operator, "red")]).unwrap();
    for author in [viewer, other] {
        teams.author = Some(author);
        rejected(create_empty(&mut teams, "red/new"), Denied);
        rejected(teams.apply(set_rules(&group, vec![ssh()])), Denied);
        rejected(delete(&mut teams, "red/web"), Denied);
    }
    teams.author = Some(operator);
    rejected(create_empty(&mut teams, "new"), Denied);
    create_empty(&mut teams, "red/new").unwrap();
    teams.apply(set_rules(&group, vec![ssh()])).unwrap();
    delete(&mut teams, "red/web").unwrap();
}

#[test]
fn invalid_security_groups_and_those_beyond_the_limits_are_rejected() {
    let mut teams = Teams::new();
    let most = vec![ssh(); limits::MAX_INBOUND_RULES];
    create(&mut teams, "red/web", Labels::none(), most).unwrap();
    let group = teams.named::<SecurityGroup>("red/web").clone();
    let one = |traffic, source| {
        vec![InboundRule {
            traffic,
            source,
            is_outbound: false,
        }]
    };
    let block = |length| TrafficSource::Block(Ipv4Addr::new(10, 0, 0, 1).into(), length);
    let spaced = labels(&[("a b", "c")]);
    for rules in [
        vec![ssh(); limits::MAX_INBOUND_RULES + 1],
        one(Traffic::Tcp(2, 1), TrafficSource::Any),
        one(Traffic::Udp(0, 1), TrafficSource::Any),
        one(Traffic::Any, block(33)),
        one(Traffic::Any, block(8)),
        one(Traffic::Any, TrafficSource::Guests(spaced.clone())),
    ] {
        let created = create(&mut teams, "red/new", Labels::none(), rules.clone());
        rejected(created, RequestInvalid);
        rejected(teams.apply(set_rules(&group, rules)), RequestInvalid);
    }
    let created = create(&mut teams, "red/new", spaced, Vec::new());
    rejected(created, RequestInvalid);
    rejected(create_empty(&mut teams, "red/Web"), RequestInvalid);
    rejected(create_empty(&mut teams, "red/web"), AlreadyExists);
    for number in 1..limits::MAX_PROJECT_SECURITY_GROUPS {
        create_empty(&mut teams, &format!("red/g{number}")).unwrap();
    }
    rejected(create_empty(&mut teams, "red/new"), LimitReached);
    create_empty(&mut teams, "blue/new").unwrap();
}

#[test]
fn a_project_with_a_security_group_cannot_be_deleted() {
    let mut teams = Teams::new();
    create_empty(&mut teams, "red/web").unwrap();
    let remove = AccessCommand::DeleteProject(teams.named::<Project>("red").id);
    rejected(teams.access(remove.clone()), InUse);
    delete(&mut teams, "red/web").unwrap();
    teams.access(remove).unwrap();
    rejected(create_empty(&mut teams, "red/web"), NotFound);
}
