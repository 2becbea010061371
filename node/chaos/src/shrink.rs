//! Shortens a failing scenario by dropping steps for as long as it still fails (delta debugging).

use crate::scenario::{Scenario, Step};

/// Returns the shortest failing scenario that was found. `fails` runs a candidate, or returns `None` to stop.
pub fn shrink(mut best: Scenario, mut fails: impl FnMut(&Scenario) -> Option<bool>) -> Scenario {
    let mut chunk = best.steps.len().div_ceil(2);
    while chunk > 0 {
        // From the start, since the cause of a violation is usually near the end.
        let (mut at, before) = (0, best.steps.len());
        while at < best.steps.len() {
            match without(&best, at, chunk).map(|shorter| (fails(&shorter), shorter)) {
                Some((None, _)) => return best,
                Some((Some(true), shorter)) => best = shorter,
                Some((Some(false), _)) | None => at += chunk,
            }
        }
        // Dropping a step can make an earlier one unnecessary.
        if chunk > 1 || best.steps.len() == before {
            chunk /= 2;
        }
    }
    best
}

/// The scenario without `count` steps from `at` on, if that is shorter and valid. The first `create` of a VM stays for
/// as long as another step names the VM.
fn without(scenario: &Scenario, at: usize, count: usize) -> Option<Scenario> {
    let range = at..at + count;
    let build = |keep: &dyn Fn(usize, &Step) -> bool| {
        let kept = scenario.steps.iter().enumerate();
        let kept = kept.filter(|(index, step)| keep(*index, step));
        // Without the dropped steps, any of the others may be impossible.
        let steps = kept.map(|(_, step)| Step {
            optional: true,
            ..step.clone()
        });
        let shorter = Scenario {
            steps: steps.collect(),
            ..*scenario
        };
        let parsed = shorter.to_string().parse::<Scenario>();
        parsed
            .ok()
            .filter(|new| new.steps.len() < scenario.steps.len())
    };
    let outside = |index, _: &Step| !range.contains(&index);
    build(&outside)
        .or_else(|| build(&|index, step| outside(index, step) || step.text.starts_with("create ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: &str =
        "create web\ncreate db\nmigrate db\nkill-node a\nwait 1s\nmigrate web\ncheck\nstop db";

    #[test]
    fn only_the_steps_that_cause_the_failure_remain() {
        let shrunk = shrink(LONG.parse().unwrap(), |candidate| {
            let text = candidate.to_string();
            Some(text.contains("kill-node a") && text.contains("migrate web"))
        });
        let steps: Vec<_> = shrunk.steps.iter().map(|step| &step.text).collect();
        assert_eq!(steps, ["create web", "kill-node a", "migrate web"]);
    }

    #[test]
    fn a_scenario_stays_whole_when_the_time_is_up() {
        let long: Scenario = LONG.parse().unwrap();
        assert_eq!(shrink(long.clone(), |_| None), long);
    }
}
