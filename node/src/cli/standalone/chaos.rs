//! The options of `godwit migrate` and `godwit receive` for chaos testing.

use std::fmt::Write;

use godwit_migration::fault::{Fault, OnError, Side, Step};

/// The heading of these options in the help.
pub(crate) const HEADING: &str = "Chaos testing";

/// The help of `--inject` at `side`.
pub(crate) fn inject_help(side: Side) -> String {
    let mut help = format!(
        "Inject a fault at a migration step on the {side}; repeatable\n\n\
         STEP triggers the first time the migration reaches the step, STEP@N the Nth time. FAULT is one of\n  {}\n\
         where TIME is, for example, 500ms or 2s. `error`, `disk-full` and `out-of-memory` fail the step, `cancel` cancels the \
         migration, `delay` delays the step, `hold` stops the source before the step until the migration is canceled, \
         `cut` silently drops all traffic, like a network outage, and `kill` kills \
         the process with SIGKILL. Each fault is injected once. Steps:\n",
        Fault::FORMS.join("  ")
    );
    for step in Step::ALL.iter().filter(|step| step.side() == side) {
        let never = match step.on_error() {
            OnError::Never => "   (does not fail)",
            _ => "",
        };
        // Writing to a string does not fail.
        let _ = write!(help, "\n  {step}{never}");
    }
    help
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_names_every_step_of_its_side_and_none_of_the_other() {
        let [source, target] = [Side::Source, Side::Target].map(inject_help);
        for step in Step::ALL {
            let line = format!("\n  {step}");
            assert_eq!(
                source.contains(&line),
                step.side() == Side::Source,
                "{step}"
            );
            assert_eq!(
                target.contains(&line),
                step.side() == Side::Target,
                "{step}"
            );
        }
    }
}
