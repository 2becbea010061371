//! Shows the backups of VMs, and what their guest agents report.

use godwit_proto::api::{Guest, Time};

use super::status::state;
use crate::cli::common::by_name;
use crate::cli::common::session::Session;
use crate::cli::common::table::Table;
use crate::cli::common::text::age;

pub(super) fn table(guests: &[Guest]) -> String {
    let mut guests = Vec::from_iter(guests);
    guests.sort_by(|one, other| by_name::compare(&one.name, &other.name));
    let mut table = Table::new(&["NAME", "STATE", "LAST BACKUP", "ERROR"]);
    for guest in guests {
        table.row(vec![
            guest.name.clone(),
            state(guest),
            last_success(guest),
            problems(guest).join("; "),
        ]);
    }
    table.to_string()
}

pub(super) fn describe(guest: &Guest) -> String {
    let last = guest.backup.iter().map(|_| last_success(guest));
    Vec::from_iter(last.chain(problems(guest))).join("\n")
}

fn ago(time: Option<Time>) -> String {
    time.map_or_else(|| "never".into(), |time| format!("{} ago", age(time)))
}

fn last_success(guest: &Guest) -> String {
    ago(guest.backup.as_ref().and_then(|status| status.last_success))
}

/// One text for each target that is failing or overdue.
fn problems(guest: &Guest) -> Vec<String> {
    let Some(status) = &guest.backup else {
        return Vec::new();
    };
    let each = status.targets.iter().filter_map(|one| {
        let problem = one
            .last_error
            .as_deref()
            .or(one.overdue.then_some("overdue"))?;
        Some(format!(
            "target {} (last success: {}): {problem}",
            one.target,
            ago(one.last_success)
        ))
    });
    let is_unattributed = status.targets.iter().all(|one| one.last_error.is_none());
    each.chain(status.last_error.clone().filter(|_| is_unattributed))
        .collect()
}

/// Empty if the VM has no channel for an agent.
pub(super) fn agent(session: &Session, guest: &Guest) -> String {
    if !guest.guest_agent {
        return String::new();
    }
    let agent = (!session.stale && guest.node.is_some())
        .then(|| session.client.guest_agent(&guest.id).wait());
    match agent {
        None => "enabled".into(),
        Some(Ok(agent)) if agent.responding => agent
            .interfaces
            .iter()
            .fold("responding".into(), |text, nic| {
                format!("{text}\n{}: {}", nic.name, nic.addresses.join(", "))
            }),
        Some(_) => "not responding; install and start qemu-guest-agent in the VM".into(),
    }
}
