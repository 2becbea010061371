//! Forecasts: they leave no trace, and they are close to the migration that follows.

use std::collections::BTreeSet;
use std::time::Duration;

use godwit_proto::codes::ErrorCode;
use godwit_proto::migrate::Mode;

use super::guest::PAGES;
use super::world::World;
use super::{FaultKind, Setup};
use crate::forecast::{Ending, Forecast};
use crate::report::{Outcome, Phase};
use crate::source::Source;
use crate::target;

fn survey(setup: &Setup) -> World {
    let setup = Setup {
        survey: Some(Duration::from_secs(1)),
        ..setup.clone()
    };
    setup.run()
}

fn forecast_of(world: &World) -> &Forecast {
    let forecast = world.source.as_ref().and_then(Source::forecast);
    forecast.unwrap_or_else(|| panic!("no forecast: {:?}", world.outcome))
}

/// Checks that the guest is at the source, unchanged, and was never paused or throttled.
fn assert_undisturbed(world: &World) {
    assert!(world.source_runs && !world.target_runs && !world.relinquished);
    assert_eq!(world.throttle, 0);
    assert!(!world.source_memory.is_logging(), "the log is off");
    world.guest.check(&world.source_memory);
    for step in ["pause guest", "set throttle", "open window", "relinquish"] {
        assert!(!world.trace.contains(&step), "{step}: {:?}", world.setup);
    }
}

#[test]
fn a_forecast_leaves_the_guest_alone_and_tells_the_target_why() {
    for mode in [Mode::PreCopy, Mode::PostCopy, Mode::Hybrid] {
        for seed in 0..20 {
            let world = survey(&Setup::new(mode, seed));
            assert_undisturbed(&world);
            forecast_of(&world);
            assert_eq!(world.stayed_for(), ErrorCode::OnlyForecast);
            let Some(target::Outcome::NeverRan(error)) = &world.target_outcome else {
                panic!("{:?}", world.target_outcome);
            };
            assert_eq!(error.code(), ErrorCode::OnlyForecast);
            let took = world.finished_at.unwrap();
            assert!(took >= Duration::from_secs(1), "{took:?}");
            assert!(took < Duration::from_millis(1300), "{took:?}");
        }
    }
}

#[test]
fn a_forecast_is_near_the_move_that_follows() {
    for (mode, write_rate, bandwidth) in [
        (Mode::PreCopy, 0, 100 << 20),
        (Mode::PreCopy, 5_000, 100 << 20),
        (Mode::Hybrid, 2_000, 20 << 20),
        (Mode::Hybrid, 100_000, 100 << 20),
        (Mode::PostCopy, 20_000, 100 << 20),
    ] {
        for seed in 0..10 {
            let setup = Setup {
                write_rate,
                bandwidth,
                ..Setup::new(mode, seed)
            };
            let surveyed = survey(&setup);
            let forecast = forecast_of(&surveyed);
            let moved = setup.run();
            let receipt = moved.receipt();
            let mut phases = receipt.phases.iter();
            let ending = match phases.any(|time| time.phase == Phase::PostCopy) {
                true => Ending::PostCopy,
                false => Ending::Switch,
            };
            let context = format!("{setup:?}\n{forecast:?}\n{receipt}");
            assert_eq!(forecast.ending, ending, "{context}");
            let near = |said: Duration, was: Duration| {
                let (said, was) = (said.as_secs_f64(), was.as_secs_f64());
                said < was * 2.0 + 0.005 && was < said * 2.0 + 0.005
            };
            assert!(near(forecast.total, receipt.total), "{context}");
            let blackout = receipt.blackout.unwrap().total;
            assert!(near(forecast.blackout, blackout), "{context}");
        }
    }
}

#[test]
fn disk_writes_slow_the_disk_copy_but_add_no_rounds_and_no_downtime() {
    let mut setup = Setup::new(Mode::PreCopy, 1);
    (setup.disk_pages, setup.write_rate) = (PAGES - 64, 100_000);
    setup.bandwidth = 100 << 20;
    let idle = forecast_of(&survey(&setup)).clone();
    assert!(idle.converges && idle.rounds <= 3, "{idle:?}");
    assert!(idle.dirty_rate <= 64.0 && idle.disk_bytes > 0, "{idle:?}");
    let mut busy = idle.clone();
    busy.add_disk_writes(1e12);
    let slowdown = busy.disk_copy.div_duration_f64(idle.disk_copy);
    assert!((1.1..2.5).contains(&slowdown), "{busy:?}");
    assert_eq!(busy.total + idle.disk_copy, idle.total + busy.disk_copy);
    assert_eq!(busy.blackout, idle.blackout);
}

#[test]
fn a_target_without_post_copy_is_forecast_without_it() {
    let mut setup = Setup::busy(Mode::Hybrid, 1);
    setup.post_copy = false;
    let world = survey(&setup);
    let forecast = forecast_of(&world);
    assert_eq!(forecast.mode, "pre-copy");
    assert_ne!(forecast.ending, Ending::PostCopy);
    assert!(!forecast.converges);
}

#[test]
fn a_target_that_refuses_gives_its_reasons_to_who_asks_for_a_forecast() {
    let mut setup = Setup::new(Mode::Hybrid, 2);
    setup.reasons = 3;
    let world = survey(&setup);
    let Some(Outcome::Refused(reasons)) = &world.outcome else {
        panic!("{:?}", world.outcome);
    };
    assert_eq!(reasons.len(), 3);
    assert!(world.source.as_ref().unwrap().forecast().is_none());
    assert_undisturbed(&world);
}

#[test]
fn a_link_that_carries_next_to_nothing_ends_the_forecast_all_the_same() {
    let mut setup = Setup::new(Mode::Hybrid, 3);
    setup.bandwidth = 10_000;
    let world = survey(&setup);
    assert_eq!(world.stayed_for(), ErrorCode::TimedOut);
    assert!(world.finished_at.unwrap() < Duration::from_secs(15));
    assert_undisturbed(&world);
}

#[test]
fn a_forecast_survives_every_fault_before_every_step_and_the_guest_moves_afterwards() {
    let mut setup = Setup::new(Mode::Hybrid, 16);
    setup.survey = Some(Duration::from_millis(200));
    let steps = setup.run().trace.len();
    assert!(steps > 20);
    let mut retried = BTreeSet::new();
    for step in 0..steps {
        for kind in FaultKind::ALL {
            let world = setup.with_fault(step, kind).run();
            if world.target.is_some() {
                assert!(world.target_outcome.is_some(), "{:?}", world.setup);
            }
            if world.source.is_none() {
                continue;
            }
            assert!(world.outcome.is_some(), "{:?}", world.setup);
            assert_undisturbed(&world);
            // The retry depends only on the guest's memory, which follows from the number of writes.
            if !retried.insert(world.guest.writes) {
                continue;
            }
            let mut retry = setup.clone();
            retry.survey = None;
            let mut retry = World::new(retry, world.guest.clone());
            retry.run();
            assert_eq!(retry.outcome, Some(Outcome::Completed), "{:?}", world.setup);
        }
    }
}
