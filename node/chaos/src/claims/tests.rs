//! Tests of the rules by which claims are judged.

use super::alerts::Watch;
use super::*;

struct Clock(Instant);

impl Clock {
    fn at(&self, seconds: u64) -> Instant {
        self.0 + Duration::from_secs(seconds)
    }

    fn state(&self, kind: FaultKind, failed: &[&str], began: u64, ended: Option<u64>) -> State {
        let failed: Vec<_> = failed.iter().map(|&node| node.into()).collect();
        let record = Record {
            episode: Episode {
                kind,
                ..Episode::reboot(&failed)
            },
            began: self.at(began),
            ended: ended.map(|ended| self.at(ended)),
        };
        State {
            records: vec![record],
            ..State::default()
        }
    }
}

#[test]
fn only_a_recent_failure_of_its_own_host_explains_a_boot() {
    let clock = Clock(Instant::now());
    let boot = Boot {
        at: clock.at(60),
        node: "b".into(),
        since: clock.at(30),
        hosts: ["a".into()].into(),
    };
    let kill = |node, began, ended| clock.state(FaultKind::KillNode, &[node], began, ended);
    assert_eq!(kill("a", 0, None).cause("vm", &boot), Cause::HostFailed);
    assert_eq!(kill("a", 0, Some(30)).cause("vm", &boot), Cause::HostFailed);
    let mut of_another_vm = kill("a", 0, None);
    of_another_vm.records[0].episode.vm = Some("other".into());
    for state in [
        kill("a", 0, Some(29)),
        kill("a", 61, None),
        kill("b", 0, None),
        of_another_vm,
    ] {
        assert_eq!(state.cause("vm", &boot), Cause::Unknown, "{state:?}");
    }
    let switch = clock.state(FaultKind::RebootSwitch, &[], 40, Some(55));
    assert_eq!(
        switch.cause("vm", &boot),
        Cause::PartialFault(FaultKind::RebootSwitch)
    );
}

#[test]
fn protection_is_judged_only_when_the_cluster_could_know_every_fault() {
    let clock = Clock(Instant::now());
    let mut state = clock.state(FaultKind::PullCable, &[], 0, None);
    assert!(!state.is_settled(clock.at(14)) && state.is_settled(clock.at(15)));
    state.records[0].episode.is_flapping = true;
    assert!(!state.is_settled(clock.at(15)));
    state.records[0].ended = Some(clock.at(20));
    assert!(!state.is_settled(clock.at(22)));
    state.recovered = Some(clock.at(21));
    assert!(state.is_settled(clock.at(22)));
}

#[test]
fn an_outage_of_45_seconds_must_be_listed_and_received() {
    let clock = Clock(Instant::now());
    for (is_listed, is_received) in [(true, true), (true, false), (false, true)] {
        let mut watch = Watch::new(clock.at(0));
        watch.advance(Some(clock.at(10)));
        assert_eq!(watch.judge(clock.at(54), is_listed, false), None);
        let verdict = watch.judge(clock.at(55), false, is_received).unwrap();
        assert_eq!(verdict.is_ok(), is_listed && is_received);
        assert_eq!(watch.judge(clock.at(56), false, false), None);
    }
}

#[test]
fn the_outcome_of_a_fault_follows_from_boots_moves_and_pauses() {
    const BOOT: &str = "godwit-payload version=1";
    const WRITE: &str = "blk durable=9";
    let clock = Clock(Instant::now());
    let outcomes = |lines: &[(u64, &str, &str)], is_paused, has_migration| {
        let mut seen = Activity::default();
        seen.read(clock.at(0), (1, None), "a", BOOT);
        seen.begin_fault(clock.at(1));
        seen.saw_process(clock.at(2), 1, "a", is_paused);
        for (second, (epoch, node, line)) in (10..).zip(lines) {
            seen.read(clock.at(second), (*epoch, None), node, line);
        }
        let found = seen.outcomes((clock.at(3), clock.at(13)), false, has_migration);
        Vec::from_iter(found.iter().map(|outcome| outcome.name())).join(" ")
    };
    assert_eq!(outcomes(&[], false, false), "stalls");
    assert_eq!(outcomes(&[], true, false), "stalls pauses");
    let stays = [(1, "a", WRITE)];
    assert_eq!(outcomes(&stays, false, false), "keeps-running continues");
    assert_eq!(outcomes(&stays, true, false), "continues");
    let moves = [(2, "b", "blk durable=8"), (2, "b", WRITE)];
    assert_eq!(outcomes(&moves, false, true), "migrates");
    assert_eq!(outcomes(&moves, false, false), "switches-over");
    let boots = |node| outcomes(&[(2, node, BOOT), (2, node, WRITE)], false, false);
    assert_eq!(
        [boots("a"), boots("b")],
        ["boots-in-place", "boots-elsewhere"]
    );
    let returns = [(2, "b", WRITE), (3, "a", "blk durable=8"), (3, "a", WRITE)];
    assert_eq!(outcomes(&returns, false, true), "");
}
