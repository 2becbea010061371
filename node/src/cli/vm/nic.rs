//! `godwit vm nic`.

use clap::Subcommand;
use godwit_proto::api::Guest;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;

use super::create::NetArg;
use super::hardware;
use super::name::Name;
use super::outcome::Outcome;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::table::Table;
use crate::cli::common::waiting::Wait;

#[derive(Debug, Subcommand)]
pub(super) enum NicCommand {
    /// Add a NIC to a VM
    Add {
        #[command(flatten)]
        guest: Name,
        /// Network (name or ID). Options: mac=MAC, id=ID, anti-spoofing=off, for a stopped VM slot=N, and on NAT networks
        /// ip=ADDRESS and host-isolation=off
        #[arg(value_name = "NETWORK[,OPTION...]", default_value = "default")]
        network: NetArg,
        /// Add the NIC even if this uses capacity reserved for failover (N+1)
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Remove a NIC from a VM
    #[command(visible_alias = "rm")]
    Remove {
        #[command(flatten)]
        guest: Name,
        /// ID of the NIC, as `godwit vm nic list` shows it
        id: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// List a VM's NICs
    #[command(visible_alias = "ls")]
    List(Name),
}

impl NicCommand {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        match self {
            Self::Add {
                guest,
                network,
                force,
                wait,
            } => {
                let guest = guest.find(session, Purpose::Use)?;
                let add = session.client.add_guest_nic(&guest, &network.0);
                let outcome = Outcome::of(session, session.change(add.force(*force))?, *wait)?;
                let id = outcome.guest.networks.last().map(|nic| nic.id.as_str());
                outcome.report_addition(session, "NIC", id)
            }
            Self::Remove { guest, id, wait } => {
                let guest = guest.lookup(session, Purpose::End)?;
                // The API would remove a disk with this ID too.
                if guest.networks.iter().all(|nic| nic.id != *id) {
                    let name = &guest.name;
                    let text = format!("VM {name} has no NIC {id:?}");
                    return Err(CodedError::new(ErrorCode::NotFound, text)
                        .with_fix(format!("use an ID from `godwit vm nic list {name}`")));
                }
                let removed = session.change(session.client.remove_guest_device(&guest.id, id))?;
                let outcome = Outcome::of(session, removed, *wait)?;
                outcome.report(session, &outcome.removal("NIC", id))
            }
            Self::List(guest) => {
                let guest = guest.lookup(session, Purpose::Use)?;
                session.done(&json!({"items": guest.networks}), &table(&guest))
            }
        }
    }
}

fn table(guest: &Guest) -> String {
    let mut table = Table::new(&["ID", "NETWORK", "ADDRESS", "MAC", "SLOT", "STATUS"]);
    for nic in &guest.networks {
        table.row(vec![
            nic.id.clone(),
            nic.network.name.clone(),
            nic.address.clone().unwrap_or_default(),
            nic.mac.clone(),
            nic.slot.map_or_else(String::new, |slot| slot.to_string()),
            hardware::device_status(guest, &nic.id),
        ]);
    }
    table.to_string()
}
