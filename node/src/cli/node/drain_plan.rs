//! The text of `godwit node drain --plan`.

use godwit_proto::api::{DrainPlan, DrainStep};
use godwit_proto::codes::CodedError;
use godwit_system::size::bytes;

use super::drain::survival;
use super::drain_volumes;
use crate::cli::common::table::Table;

pub(super) fn plan_text(plan: &DrainPlan) -> String {
    let node = &plan.node.name;
    let mut text = match plan.steps.len() {
        0 if plan.blocked.is_empty() && plan.stopped_guests == 0 => {
            format!("node {node} has no VMs\n")
        }
        0 => String::new(),
        _ => {
            let mut table = Table::new(&[
                "VM", "MEMORY", "TARGET", "TIME", "DOWNTIME", "RISK", "REASON",
            ]);
            for step in &plan.steps {
                table.row(step_row(step));
            }
            format!("{table}\n")
        }
    };
    for blocked in &plan.blocked {
        let error = CodedError::from(blocked.failure.clone());
        text.push_str(&format!(
            "{} would not migrate: {error}\n",
            blocked.guest.name
        ));
    }
    text.push_str(&drain_volumes::plan_text(plan));
    match plan.total_ms {
        Some(total) if total > 0.0 => {
            text.push_str(&format!("estimated total time: {}\n", span(total)));
        }
        None if plan.steps.iter().any(|step| step.offline) => {
            text.push_str("no time estimate for copying the disks of stopped VMs\n");
        }
        None => text.push_str("no time estimates until a VM in this cluster has migrated\n"),
        Some(_) => {}
    }
    if plan.steps.len() + plan.blocked.len() > 0 {
        text.push_str(&format!(
            "failover after the drain: {}\n",
            survival(&plan.after)
        ));
    }
    if plan.moves_vote {
        text.push_str(&format!("the vote of node {node} moves to another node\n"));
    }
    for warning in &plan.warnings {
        text.push_str(&format!("warning: {warning}\n"));
    }
    if let Some(refused) = &plan.refused {
        let error = CodedError::from(refused.clone());
        text.push_str(&format!("rejected without --force: {error}\n"));
    }
    text
}

fn step_row(step: &DrainStep) -> Vec<String> {
    let forecast = step.forecast.as_ref();
    let about = |ms: Option<f64>| ms.map_or_else(|| "-".into(), |ms| format!("~{}", span(ms)));
    let risk = match forecast {
        None if step.offline => "none (stopped)".into(),
        None if step.switchover => "switchover: downtime may be longer".into(),
        None => "-".into(),
        Some(one) if one.ending == "post-copy" => "post-copy: temporarily needs both nodes".into(),
        Some(one) if one.ending == "time-up" => "dirty rate exceeds link bandwidth".into(),
        Some(one) if one.throttle_percent > 0 => format!("throttled by {} %", one.throttle_percent),
        Some(_) => "none".into(),
    };
    vec![
        step.guest.name.clone(),
        bytes(step.memory_bytes),
        step.target.name.clone(),
        about(forecast.map(|one| one.total_ms)),
        about(forecast.map(|one| one.blackout_ms)),
        risk,
        step.reasons.join(", "),
    ]
}

/// A time for people.
fn span(ms: f64) -> String {
    match ms {
        ms if ms < 1e3 => format!("{ms:.0} ms"),
        ms if ms < 6e4 => format!("{:.1} s", ms / 1e3),
        ms if ms < 36e5 => format!("{:.0} min {:.0} s", (ms / 6e4).floor(), (ms % 6e4) / 1e3),
        ms => format!("{:.0} h {:.0} min", (ms / 36e5).floor(), (ms % 36e5) / 6e4),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_told_in_units_that_fit() {
        let told = [850.0, 12_300.0, 76_000.0, 3_780_000.0].map(span);
        assert_eq!(told, ["850 ms", "12.3 s", "1 min 16 s", "1 h 3 min"]);
    }
}
