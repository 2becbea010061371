use super::*;
use proptest::prelude::*;

const GIB_PAGES: u64 = 1 << 18;

/// Runs a guest that writes `dirty_rate` pages a second over a link of `link_rate` pages a second,
/// until the policy ends the rounds. Time is computed, not waited for.
fn run(options: &Options, link_rate: f64, dirty_rate: f64, working_set: u64) -> (Vec<Choice>, u64) {
    let mut policy = Policy::new(options);
    let (mut pages, mut elapsed) = (GIB_PAGES, Duration::ZERO);
    let mut choices: Vec<Choice> = Vec::new();
    for round in 1..=MAX_ROUNDS {
        let throttle = match choices.last().map(|c| c.decision) {
            Some(Decision::Continue(percent)) => percent,
            _ => 0,
        };
        let mut duration = seconds_bounded(pages as f64 / link_rate);
        let mut left = 0;
        if let Some(trial) = policy.trial().filter(|trial| *trial < duration) {
            left = pages - (trial.as_secs_f64() * link_rate) as u64;
            (pages, duration) = (pages - left, trial);
        }
        elapsed += duration;
        let speed = f64::from(100 - throttle) / 100.0;
        let dirty = (duration.as_secs_f64() * dirty_rate * speed) as u64;
        let written = dirty.min(working_set);
        let dirty = written.max(left);
        choices.push(policy.choose(&RoundFacts {
            round,
            pages,
            content_pages: pages,
            wire_bytes: pages * PAGE_BYTES as u64,
            duration,
            dirty_pages: dirty,
            written_pages: written,
            switch_cost: Duration::from_millis(4),
            elapsed,
        }));
        let last = choices[choices.len() - 1];
        if !matches!(last.decision, Decision::Continue(_)) {
            return (choices, dirty);
        }
        pages = dirty.max(1);
    }
    panic!("the policy never stops");
}

/// The throttle of each round that was chosen.
fn throttles(choices: &[Choice]) -> impl Iterator<Item = u8> {
    choices.iter().filter_map(|choice| match choice.decision {
        Decision::Continue(percent) => Some(percent),
        _ => None,
    })
}

fn has_reason(choices: &[Choice], reason: Reason) -> bool {
    choices.iter().any(|choice| choice.reason == reason)
}

fn pre_copy() -> Options {
    Options {
        mode: Mode::PreCopy,
        ..Options::default()
    }
}

#[test]
fn an_idle_guest_switches_after_the_first_round() {
    let (choices, _) = run(&Options::default(), 100_000.0, 10.0, GIB_PAGES);
    assert_eq!(choices.len(), 1);
    assert_eq!(choices[0].reason, Reason::AtMinimum);
}

#[test]
fn a_guest_that_writes_at_half_the_link_rate_switches_well_below_the_limit() {
    let (choices, dirty) = run(&Options::default(), 100_000.0, 45_000.0, GIB_PAGES);
    let last = choices[choices.len() - 1];
    assert_eq!(last.decision, Decision::Switch);
    assert!(has_reason(&choices, Reason::WorthAnotherRound));
    let limit = Options::default().downtime_limit;
    assert!(
        last.outlook.predicted_downtime < limit / 4,
        "{dirty} pages left: {last:?}"
    );
}

#[test]
fn a_shorter_blackout_costs_at_most_a_tenth_of_the_time() {
    const LINK: f64 = 100_000.0;
    let limit = Options::default().downtime_limit.as_secs_f64();
    for dirty_rate in [55_000.0, 65_000.0, 74_000.0, 80_000.0] {
        let (choices, dirty) = run(&pre_copy(), LINK, dirty_rate, GIB_PAGES);
        // When the rounds of this run ended, and how many pages were dirty then.
        let mut ends = vec![(
            GIB_PAGES as f64 / LINK,
            GIB_PAGES as f64 / LINK * dirty_rate,
        )];
        while ends.len() < choices.len() {
            let (at, dirty) = ends[ends.len() - 1];
            ends.push((at + dirty / LINK, dirty / LINK * dirty_rate));
        }
        let total = |&(at, dirty): &(f64, f64)| at + dirty / LINK;
        let first = ends.iter().find(|(_, dirty)| dirty / LINK + 0.004 <= limit);
        let (first, last) = (first.unwrap(), &ends[ends.len() - 1]);
        assert!(total(last) < 1.1 * total(first), "{dirty_rate}");
        let shortened = dirty as f64 / first.1;
        match dirty_rate < 75_000.0 {
            true => assert!(shortened < 0.6, "{dirty_rate}: {shortened}"),
            false => assert!((shortened - 1.0).abs() < 0.01, "{dirty_rate}: {shortened}"),
        }
    }
}

#[test]
fn hybrid_falls_to_post_copy_within_a_few_rounds_and_never_throttles() {
    let (choices, _) = run(&Options::default(), 100_000.0, 400_000.0, GIB_PAGES);
    let last = choices[choices.len() - 1];
    assert_eq!(
        (last.decision, last.reason),
        (Decision::PostCopy, Reason::CannotConverge)
    );
    assert!(choices.len() <= 3);
    assert!(throttles(&choices).all(|percent| percent == 0));
}

#[test]
fn hybrid_does_not_repeat_a_round_of_which_all_was_written_again() {
    // The guest writes all its pages several times during a round. The second round measures what
    // it costs to send them again.
    let (choices, _) = run(&Options::default(), 100_000.0, 4e6, GIB_PAGES);
    assert_eq!(choices.len(), 2);
    // With a working set of a quarter of memory, this shows once the rest has been sent.
    let (choices, _) = run(&Options::default(), 100_000.0, 4e6, GIB_PAGES / 4);
    let reasons: Vec<_> = choices.iter().map(|c| c.reason).collect();
    assert_eq!(reasons, [Reason::Converging, Reason::CannotConverge]);
}

#[test]
fn hybrid_only_tries_to_send_again_what_is_written_too_fast() {
    let first = |bytes_again: u64| {
        let mut policy = Policy::new(&Options::default());
        let mut facts = RoundFacts {
            round: 1,
            pages: GIB_PAGES,
            content_pages: GIB_PAGES,
            wire_bytes: GIB_PAGES * PAGE_BYTES as u64,
            duration: Duration::from_secs(8),
            dirty_pages: GIB_PAGES,
            written_pages: GIB_PAGES,
            switch_cost: Duration::from_millis(4),
            elapsed: Duration::from_secs(8),
        };
        let choice = policy.choose(&facts);
        assert_eq!(choice.decision, Decision::Continue(0));
        assert_eq!(policy.trial(), Some(Duration::from_millis(500)));
        let sent = GIB_PAGES / 16;
        facts = RoundFacts {
            round: 2,
            pages: sent,
            content_pages: sent,
            wire_bytes: sent * bytes_again,
            duration: Duration::from_millis(500),
            written_pages: sent,
            elapsed: Duration::from_millis(8500),
            ..facts
        };
        let choice = policy.choose(&facts);
        assert_eq!(policy.trial(), None);
        choice.decision
    };
    assert_eq!(first(PAGE_BYTES as u64), Decision::PostCopy);
    assert_eq!(first(PAGE_BYTES as u64 / 50), Decision::Continue(0));
}

#[test]
fn pre_copy_throttles_step_by_step_until_it_converges() {
    let (choices, _) = run(&pre_copy(), 100_000.0, 200_000.0, GIB_PAGES);
    let last = choices[choices.len() - 1];
    assert_eq!(last.decision, Decision::Switch);
    assert!(last.outlook.predicted_downtime <= pre_copy().downtime_limit);
    let steps: Vec<u8> = choices
        .iter()
        .filter(|c| c.reason == Reason::Throttled)
        .map(|c| match c.decision {
            Decision::Continue(percent) => percent,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(steps[..3], [20, 30, 40]);
    assert!(steps.windows(2).all(|w| w[1] - w[0] == 10), "{steps:?}");
}

#[test]
fn what_never_converges_ends_by_the_action_that_was_asked_for() {
    for (action, decision) in [
        (TimeoutAction::Cancel, Decision::GiveUp),
        (TimeoutAction::PostCopy, Decision::PostCopy),
        (TimeoutAction::Pause, Decision::Switch),
    ] {
        let options = Options {
            timeout: Duration::from_secs(600),
            timeout_action: action,
            ..pre_copy()
        };
        let (choices, _) = run(&options, 100_000.0, 100_000_000.0, GIB_PAGES);
        let last = choices[choices.len() - 1];
        assert_eq!((last.decision, last.reason), (decision, Reason::TimeUp));
        assert!(has_reason(&choices, Reason::ThrottledToTheLimit));
    }
}

#[test]
fn a_round_of_few_bytes_does_not_change_the_measured_link() {
    let mut policy = Policy::new(&Options::default());
    let mut facts = RoundFacts {
        round: 1,
        pages: 1000,
        content_pages: 1000,
        wire_bytes: 4 << 20,
        duration: Duration::from_millis(40),
        dirty_pages: 10,
        written_pages: 10,
        switch_cost: Duration::from_millis(4),
        elapsed: Duration::from_millis(40),
    };
    let before = policy.choose(&facts).outlook.link_rate;
    facts.pages = 1;
    facts.content_pages = 1;
    facts.wire_bytes = 100;
    assert_eq!(
        policy.choose(&facts).outlook.link_rate.to_bits(),
        before.to_bits()
    );
}

#[test]
fn the_time_left_stands_still_rather_than_grow_and_says_so() {
    let mut eta = Eta::default();
    let seconds = |s| Some(Duration::from_secs(s));
    assert_eq!(eta.update(None), None);
    assert_eq!(eta.update(seconds(10)), seconds(10));
    assert_eq!(eta.update(seconds(30)), seconds(10));
    assert!(eta.is_late());
    assert_eq!(eta.update(None), seconds(10));
    assert_eq!(eta.update(seconds(5)), seconds(5));
    assert!(!eta.is_late());
}

proptest! {
    #[test]
    fn any_guest_on_any_link_comes_to_an_end_and_no_chosen_switch_breaks_the_limit(
        link in 1.0f64..1e7,
        dirty in 0.0f64..1e8,
        working_set in 0..GIB_PAGES,
        hybrid in any::<bool>(),
    ) {
        let options = if hybrid { Options::default() } else { pre_copy() };
        let (choices, _) = run(&options, link, dirty, working_set);
        let last = choices[choices.len() - 1];
        if last.decision == Decision::Switch {
            prop_assert!(last.outlook.predicted_downtime <= options.downtime_limit);
        }
        prop_assert!(throttles(&choices).is_sorted());
    }
}

#[test]
fn a_round_under_way_tells_what_its_end_will() {
    const MEMORY: u64 = 100_000;
    // 10,000 pages a second are sent and 1,000 written, spread over memory.
    let after = |seconds: u64| {
        let (sent, written) = (seconds * 10_000, seconds * 1000);
        let left = MEMORY - sent;
        RoundFacts {
            round: 1,
            pages: sent,
            content_pages: sent,
            wire_bytes: sent * 4096,
            duration: Duration::from_secs(seconds),
            dirty_pages: left + written * sent / MEMORY,
            written_pages: written,
            switch_cost: Duration::from_millis(3),
            elapsed: Duration::from_secs(seconds),
        }
    };
    let mut policy = Policy::new(&pre_copy());
    let outlooks: Vec<_> = (1..10).map(|at| policy.outlook(&after(at))).collect();
    let last = policy.choose(&after(10)).outlook;
    for (outlook, at) in outlooks.iter().zip(1..) {
        assert!((outlook.link_rate - last.link_rate).abs() < 1.0);
        assert!((outlook.dirty_rate - last.dirty_rate).abs() < 1.0);
        // The rest of this round, then a second in which the guest writes a tenth of that.
        let left = outlook.estimate.unwrap().as_secs_f64();
        assert!((left - (11.0 - f64::from(at))).abs() < 0.7, "{at}: {left}");
    }
    let downtimes = outlooks.iter().map(|outlook| outlook.predicted_downtime);
    let downtimes: Vec<_> = downtimes.chain([last.predicted_downtime]).collect();
    assert!(downtimes.is_sorted_by(|before, after| before > after));
}
