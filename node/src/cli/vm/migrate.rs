//! `godwit vm migrate`, `godwit vm forecast`.

use std::ops::ControlFlow;
use std::time::Duration;

use clap::Args;
use godwit_client::Subject;
use godwit_proto::api::{Guest, MigrateGuest, Migration, MigrationPhase, Node, Volume, Written};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::{Value, json};

use godwit_system::size::bytes;

use super::explain::explained as explain;
use super::receipt::{progress, receipt};
use super::selection::Selection;
use super::start::is_on;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::{Session, print};
use crate::cli::common::table::Facts;
use crate::cli::common::terms::{Terms, mode_between_hosts};
use crate::cli::common::waiting::Detach;
use crate::cli::standalone::migrate::{number, text};

/// Migrate VMs to another node and show the progress
///
/// Local disks are copied first, unless the target has in-sync replicas of them. --timeout includes that
/// copy, which otherwise may take a day. A running VM is then live-migrated. A stopped VM stays stopped.
///
/// Interrupting this command does not cancel the migration; use `godwit migration cancel` for that. Exit code 0 means
/// that the VM is on the target.
#[derive(Args, Debug)]
#[command(mut_arg("mode", mode_between_hosts))]
pub(super) struct Migrate {
    #[command(flatten)]
    guests: Selection,
    /// Target node (name or ID) [default: chosen by the scheduler]
    #[arg(long, visible_alias = "to", value_name = "NODE")]
    target: Option<String>,
    /// Show the target node, why it was chosen and a forecast, without migrating the VM
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    detach: Detach,
    #[command(flatten)]
    terms: Terms,
}

impl Migrate {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let target = session.find_given::<Node>(self.target.as_deref())?;
        let already = |session: &Session, guest: &Guest| {
            let node = target
                .as_deref()
                .filter(|node| has_arrived(session, guest, node))?;
            Some(format!("is already on node {node}"))
        };
        let selected = self.guests.select(session)?;
        selected.run_unless(session, Purpose::Use, already, |session, guest| {
            self.migrate(session, guest, target.clone())
        })
    }

    fn migrate(
        &self,
        session: &mut Session,
        guest: &str,
        target: Option<String>,
    ) -> Result<(), CodedError> {
        let mut terms = self.terms.told();
        terms.urgent = session.urgency(terms.urgent)?;
        terms.transport = session.transport(self.terms.transport.map(Into::into))?;
        let request = MigrateGuest { target, terms };
        if self.dry_run {
            session.rehearse(|session| {
                session
                    .change(session.client.migrate_guest(guest, &request))
                    .map(drop)
            })?;
            return show_plan(session, guest, request.target.as_deref());
        }
        let migrate = session.client.migrate_guest(guest, &request);
        let begun: Written<Value> = migrate.parse_as().wait()?;
        if self.detach.is_detached() {
            let migration = session.object::<Migration>(&begun)?;
            let line = format!(
                "migration {}: migrating VM {} from node {} to node {}",
                migration.name, migration.guest.name, migration.source.name, migration.target.name
            );
            return session.done(&migration, &line);
        }
        follow(session, &begun.id)
    }
}

/// Whether a VM stays on the node with this name or ID. A stopped VM is where its local disks are.
fn has_arrived(session: &Session, guest: &Guest, node: &str) -> bool {
    if guest.moving.is_some() || guest.node.is_some() {
        return guest.moving.is_none() && is_on(guest, node);
    }
    let volumes = guest
        .disks
        .iter()
        .map(|disk| session.get::<Volume>(&disk.volume.id));
    volumes.collect::<Result<Vec<_>, _>>().is_ok_and(|volumes| {
        let mut homes = volumes
            .into_iter()
            .filter_map(|volume| volume.node)
            .peekable();
        homes.peek().is_some() && homes.all(|home| home.name == node || home.id == node)
    })
}

/// Shows where a guest would go, and how.
fn show_plan(session: &mut Session, guest: &str, target: Option<&str>) -> Result<(), CodedError> {
    let explanation = session.fetch(session.client.explain_guest(guest).document())?;
    let chosen = explanation.chosen.as_ref().map(|node| node.name.clone());
    // Without a place, the daemon says why there is none.
    let to = target.or(chosen.as_deref());
    let forecasted = session.client.forecast_migration(guest, to).wait()?;
    match session.output.is_for_people() {
        true if target.is_none() => print(&format!(
            "{}\n{}",
            explain(&explanation),
            forecast(&forecasted)
        )),
        true => print(&forecast(&forecasted)),
        false => session.print(&json!({"explanation": explanation, "forecast": forecasted})),
    }
}

/// Shows a migration until the handover or its failure, and then its receipt.
pub(super) fn follow(session: &mut Session, id: &str) -> Result<(), CodedError> {
    let details = session.client.migration_progress(id).document();
    let hint = format!(
        "`godwit migration watch {id}` follows it, and `godwit migration cancel {id}` cancels it"
    );
    session.follow_with(Subject::Migration(id), Duration::MAX, &hint, |record| {
        if matches!(record.phase.as_deref(), Some("post-copy" | "resizing")) {
            return Ok(ControlFlow::Break(()));
        }
        // Only the source has the rates and the remaining time, and the migration does not depend on its answer.
        if session.output.shows_progress()
            && let Ok(now) = session.fetch(details.clone())
        {
            let line = now
                .progress
                .as_ref()
                .map_or_else(|| record.stage(), progress);
            let vm = &now.migration.guest.name;
            session.output.progress(&format!("{vm}: {line}"));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let ended = session.poll(&details)?;
    tell_ended(session, &ended.migration, &ended.raw()["migration"])
}

/// How long to wait for a receipt. The source writes it when it knows the guest's first frame.
const RECEIPT_TIME: Duration = Duration::from_secs(3);

/// The receipt of a migration that has ended. There is none if the source was lost, or never began.
fn receipt_of(session: &mut Session, id: &str) -> Result<Option<Value>, CodedError> {
    let show = session.client.show::<Migration>(id);
    let has_receipt = session.follower().until(|elapsed| {
        let now = session.poll(&show)?;
        let is_due = now.phase == MigrationPhase::Completed && !now.offline;
        let is_known = now.has_receipt || !is_due || elapsed >= RECEIPT_TIME;
        Ok::<_, CodedError>(is_known.then_some(now.has_receipt))
    })?;
    let report = || session.fetch(session.client.migration_report(id));
    has_receipt.then(report).transpose()
}

fn tell_ended(session: &mut Session, migration: &Migration, raw: &Value) -> Result<(), CodedError> {
    let left = receipt_of(session, &migration.id)?;
    let follows = session
        .get(&migration.id)
        .is_ok_and(|now: Migration| now.memory_follows);
    if !session.output.is_for_people() {
        session.print(&json!({"migration": raw, "receipt": left}))?;
    } else {
        if migration.phase == MigrationPhase::Completed {
            let state = if migration.offline {
                "is stopped, with its disks"
            } else {
                "is running"
            };
            print(&format!(
                "VM {} {state} on node {}",
                migration.guest.name, migration.target.name
            ))?;
            if follows {
                session.say(&format!(
                    "its memory is still arriving from node {}; until then the VM needs both nodes (see `godwit vm show`)",
                    migration.source.name
                ));
            }
        }
        // There is nothing to report of a guest whose memory was never sent.
        let moved = migration.phase == MigrationPhase::Completed;
        let begun = |left: &&Value| moved || left["rounds_total"] != 0;
        if let Some(left) = left.as_ref().filter(begun) {
            print(&receipt(left))?;
        }
    }
    match (migration.phase, &migration.failure) {
        (MigrationPhase::Completed, _) => Ok(()),
        (_, Some(failure)) => {
            let mut error = CodedError::from(failure.clone());
            let outcome = match error.code() {
                ErrorCode::Unconfirmed => "may not have been migrated",
                _ => "was not migrated",
            };
            error.message = format!("VM {} {outcome}: {}", migration.guest.name, error.message);
            Err(error)
        }
        (_, None) => {
            let message = format!("VM {} was not migrated", migration.guest.name);
            Err(CodedError::new(ErrorCode::Other, message))
        }
    }
}

/// Forecast a VM's migration without running it
///
/// Measures the VM's dirty rate and the link speed for a few seconds.
#[derive(Args, Debug)]
pub(super) struct Forecast {
    #[command(flatten)]
    guests: Selection,
    /// Target node (name or ID) [default: chosen by the scheduler]
    #[arg(long, visible_alias = "to", value_name = "NODE")]
    target: Option<String>,
}

impl Forecast {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let target = session.find_given::<Node>(self.target.as_deref())?;
        self.guests.show_each(session, |session, guest| {
            let call = session.client.forecast_migration(guest, target.as_deref());
            session.write(call.wait()?, forecast)
        })
    }
}

fn forecast(forecast: &Value) -> String {
    let answer = |key: &str| match forecast.get(key).and_then(Value::as_bool) {
        Some(true) => "yes",
        Some(false) => "no",
        None => "",
    };
    let figure = |key: &str| number(forecast, key);
    let rate = |key: &str, unit: f64| match figure(key) {
        0.0 => String::new(),
        rate => format!("{}/s", bytes((rate * unit) as u64)),
    };
    let total = match figure("total_ms") {
        ms if ms < 1e3 => format!("{ms:.0} ms"),
        ms => format!("{:.1} s", ms / 1e3),
    };
    let disk_copy = match figure("disk_bytes") as u64 {
        0 => String::new(),
        size => format!("{} in {:.1} s", bytes(size), figure("disk_copy_ms") / 1e3),
    };
    let from_disk = match figure("from_disk_bytes") as u64 {
        0 => String::new(),
        size => format!(
            "{} of memory, if the target's disks are as fast as the source's",
            bytes(size)
        ),
    };
    let from_image = match figure("from_image_bytes") as u64 {
        0 => String::new(),
        size => format!("about {} of the disks", bytes(size)),
    };
    let changed = figure("dirty_rate") * figure("again_wire_bytes");
    let standby = super::standby::forecast(changed, figure("link_rate"));
    let facts = Facts::default()
        .add("mode", text(forecast, "mode"))
        .add("completion", text(forecast, "ending"))
        .add("converges", answer("converges"))
        .add("total", total)
        .add("downtime", format!("{:.1} ms", figure("blackout_ms")))
        .add("disk copy", disk_copy)
        .add("rounds", figure("rounds").to_string())
        .add("transfer size", bytes(figure("wire_bytes") as u64))
        .add("from disk", from_disk)
        .add("from image", from_image)
        .add("link rate", rate("link_rate", 1.0))
        .add("dirty rate", rate("dirty_rate", 4096.0))
        .add("standby", standby);
    facts.to_string()
}
