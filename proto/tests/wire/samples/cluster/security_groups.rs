//! Samples of the records about security groups.

use godwit_proto::cluster::{InboundRule, Labels, SecurityGroup, SecurityGroupCommand};
use godwit_proto::id::SecurityGroupId;

use super::*;

const GROUP: SecurityGroupId = SecurityGroupId::from_bytes([0xa3; 16]);

pub(super) fn records() -> Vec<Sample> {
    let guests: Labels = [("role", "db")].into_iter().collect();
    let rules = [
        "icmp",
        "tcp:22,from=nodes",
        "tcp:8000-8080,from=10.0.0.0/8",
        "udp:53,from=2001:db8::/32",
        "any,from=role=web",
    ];
    let rules: Vec<InboundRule> = rules.iter().map(|rule| rule.parse().unwrap()).collect();
    let group = SecurityGroup {
        id: GROUP,
        meta: meta("red/db"),
        guests: guests.clone(),
        rules: rules.clone(),
    };
    let change = change_of(ObjectRef::SecurityGroup(GROUP));
    let create = SecurityGroupCommand::Create {
        id: GROUP,
        name: "red/db".into(),
        guests: guests.clone(),
        rules: rules.clone(),
    };
    let update = SecurityGroupCommand::Update {
        id: GROUP,
        guests: Some(guests),
        rules: Some(rules),
        expected: Some(REVISION),
    };
    let delete = SecurityGroupCommand::Delete(GROUP);
    vec![
        record("security-group", group),
        record("change-of-security-group", change),
        record("security-group-command-create", create),
        record("security-group-command-update", update),
        record("security-group-command-delete", delete),
    ]
}
