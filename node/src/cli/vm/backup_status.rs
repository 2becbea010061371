//! Shows the backups of VMs, and what their guest agents report.

use godwit_proto::api::Guest;

use super::super::session::Session;
use super::super::table::Table;
use super::super::text::age;

pub(super) fn table(guests: &[Guest]) -> String {
    let mut guests = Vec::from_iter(guests);
    guests.sort_by_key(|guest| &guest.name);
    let mut table = Table::new(&["NAME", "STATE", "LAST BACKUP", "ERROR"]);
    for guest in guests {
        table.row(vec![
            guest.name.clone(),
            super::state(guest),
            last_success(guest),
            last_error(guest).unwrap_or_default().into(),
        ]);
    }
    table.to_string()
}

pub(super) fn describe(guest: &Guest) -> String {
    match (&guest.backup, last_error(guest)) {
        (None, _) => String::new(),
        (_, None) => last_success(guest),
        (_, Some(error)) => format!("{}\nlast attempt: {error}", last_success(guest)),
    }
}

fn last_success(guest: &Guest) -> String {
    let time = guest.backup.as_ref().and_then(|status| status.last_success);
    time.map_or_else(|| "never".into(), |time| format!("{} ago", age(time)))
}

fn last_error(guest: &Guest) -> Option<&str> {
    guest.backup.as_ref()?.last_error.as_deref()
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
