//! Tests with histories that are known to be right or wrong, and with random ones that are also
//! checked by definition.

use std::time::Duration;

use super::{Answer, Call, Checked, Object, Record, Refused, Slot, Violation, check};
use crate::workload::Random;

type Line = Record<Call, Answer>;

fn call(client: usize, began: u64, ended: u64, call: Call, answer: Answer) -> Line {
    Record {
        client,
        began: Duration::from_millis(began),
        call,
        answer: Some((Duration::from_millis(ended), answer)),
    }
}

fn lost(client: usize, began: u64, call: Call) -> Line {
    Record {
        client,
        began: Duration::from_millis(began),
        call,
        answer: None,
    }
}

const fn found(value: u64) -> Answer {
    Answer::Found(value, None)
}

const DONE: Answer = Answer::Done(None);

fn decide(history: &[Line]) -> Result<Checked, Violation> {
    check(&Slot::with(0), history)
}

fn piece(history: &[Line]) -> String {
    match decide(history) {
        Err(error @ Violation::NotLinearizable(_)) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_read_of_what_was_there_before_an_acknowledged_write_is_refused_with_what_shows_it() {
    let history = [
        call(0, 0, 1, Call::Put(1), DONE),
        call(1, 2, 3, Call::Read, found(1)),
        call(0, 4, 5, Call::Put(2), DONE),
        call(2, 6, 7, Call::Read, found(1)),
    ];
    let said = piece(&history);
    assert!(said.contains("known state    Slot"), "{said}");
    assert!(said.contains("value: 2"), "{said}");
    assert!(said.contains("client 2: Read -> Found(1, None)"), "{said}");
    assert!(!said.contains("client 1"), "that has nothing to do with it");
    // If the calls had been concurrent, the history would be right.
    let mut overlapping = history;
    overlapping[3].began = Duration::from_millis(5);
    decide(&overlapping).unwrap();
}

#[test]
fn two_reads_that_see_two_writes_in_opposite_orders_are_refused() {
    let mut history = vec![
        call(0, 0, 100, Call::Put(1), DONE),
        call(1, 0, 100, Call::Put(2), DONE),
        call(2, 10, 20, Call::Read, found(1)),
        call(2, 30, 40, Call::Read, found(2)),
    ];
    decide(&history).unwrap();
    history.push(call(3, 50, 60, Call::Read, found(1)));
    piece(&history);
}

#[test]
fn a_write_that_is_lost_to_another_one_of_the_same_revision_is_refused() {
    let read = |client, began| {
        let answer = Answer::Found(0, Some(5));
        call(client, began, began + 1, Call::Read, answer)
    };
    let swap = |client, began, value, revision| {
        let swap = Call::Swap { expected: 5, value };
        call(client, began, began + 9, swap, Answer::Done(Some(revision)))
    };
    let mut history = vec![read(0, 0), read(1, 0), swap(0, 10, 1, 6)];
    decide(&history).unwrap();
    // Also when the calls overlap.
    history.push(swap(1, 11, 2, 7));
    piece(&history);
    history[3] = call(
        1,
        11,
        20,
        Call::Swap {
            expected: 5,
            value: 2,
        },
        Answer::Refused(Refused::Changed),
    );
    decide(&history).unwrap();
    // The change was refused, although the object had not changed.
    history.remove(2);
    piece(&history);
}

#[test]
fn a_write_may_name_a_later_revision_than_the_objects() {
    let swap = Call::Swap {
        expected: 6,
        value: 1,
    };
    let mut history = vec![
        call(0, 0, 1, Call::Read, Answer::Found(0, Some(5))),
        call(0, 2, 3, swap, Answer::Done(Some(7))),
    ];
    decide(&history).unwrap();
    history[1] = call(0, 2, 3, swap, Answer::Refused(Refused::Changed));
    piece(&history);
}

#[test]
fn a_write_that_was_refused_and_is_read_is_refused() {
    let refused = Answer::Refused(Refused::Overtaken);
    let mut history = vec![
        call(0, 0, 1, Call::Put(1), refused),
        call(1, 2, 3, Call::Read, found(0)),
    ];
    decide(&history).unwrap();
    history.push(call(1, 4, 5, Call::Read, found(1)));
    piece(&history);
}

#[test]
fn a_write_without_an_answer_may_come_at_once_or_late_or_never_and_only_once() {
    let write = lost(0, 0, Call::Put(1));
    let read = |at, value| call(1, at, at + 1, Call::Read, found(value));
    for seen in [[0, 0, 0], [1, 1, 1], [0, 1, 1], [0, 0, 1]] {
        let reads = [10, 20, 30].into_iter().zip(seen);
        let mut history = vec![write.clone()];
        history.extend(reads.map(|(at, value)| read(at, value)));
        let checked = decide(&history).unwrap();
        assert_eq!((checked.calls, checked.unanswered), (4, 1));
    }
    piece(&[write.clone(), read(10, 1), read(20, 0)]);
    let over = call(2, 12, 13, Call::Put(2), DONE);
    piece(&[
        write.clone(),
        read(10, 1),
        over.clone(),
        read(20, 2),
        read(30, 1),
    ]);
    // The lost write may take effect after a write that began later and was answered long ago.
    decide(&[write, over, read(20, 2), read(30, 1)]).unwrap();
}

#[test]
fn a_write_of_what_is_there_already_may_still_undo_the_one_that_overlaps_it() {
    let history = [
        call(0, 0, 1, Call::Put(0), DONE),
        call(1, 2, 5, Call::Put(1), DONE),
        call(2, 3, 6, Call::Put(0), DONE),
    ];
    for value in [0, 1] {
        let read = call(3, 7, 8, Call::Read, found(value));
        decide(&[&history[..], &[read]].concat()).unwrap();
    }
}

#[test]
fn a_write_that_is_read_before_it_began_is_refused() {
    piece(&[
        call(0, 0, 1, Call::Read, found(1)),
        call(1, 2, 3, Call::Put(1), DONE),
    ]);
    piece(&[
        call(0, 0, 1, Call::Read, found(1)),
        lost(1, 2, Call::Put(1)),
    ]);
}

#[test]
fn an_object_is_made_once_and_gone_once_it_is_deleted() {
    let create = |at, value, answer| call(0, at, at + 1, Call::Create(value), answer);
    let exists = Answer::Refused(Refused::Exists);
    let absent = Answer::Refused(Refused::Absent);
    let mut history = vec![
        create(0, 1, Answer::Done(Some(1))),
        create(2, 2, exists),
        call(0, 4, 5, Call::Delete, Answer::Done(Some(2))),
        call(0, 6, 7, Call::Read, Answer::Nothing),
        call(0, 8, 9, Call::Put(3), absent),
        create(10, 4, Answer::Done(Some(3))),
    ];
    check(&Slot::empty(), &history).unwrap();
    history.push(create(12, 5, Answer::Done(Some(4))));
    check(&Slot::empty(), &history).unwrap_err();
}

#[test]
fn revisions_that_fall_are_refused() {
    let put = |at, value, revision| call(0, at, at + 1, Call::Put(value), revision);
    let done = |revision| Answer::Done(Some(revision));
    decide(&[put(0, 1, done(7)), put(2, 2, done(8))]).unwrap();
    piece(&[put(0, 1, done(7)), put(2, 2, done(7))]);
    piece(&[
        put(0, 1, done(7)),
        call(0, 2, 3, Call::Read, Answer::Found(1, Some(8))),
    ]);
}

#[test]
fn many_writes_without_an_answer_cost_little() {
    let mut history = Vec::new();
    for number in 0..80 {
        let at = 10 * number;
        history.push(lost(0, at, Call::Put(number + 1)));
        // Reads see every third of the writes.
        if number % 3 == 0 {
            history.push(call(1, at + 1, at + 2, Call::Read, found(number + 1)));
        } else if number % 3 == 1 {
            history.push(call(1, at + 1, at + 2, Call::Read, found(number)));
        }
    }
    let checked = decide(&history).unwrap();
    assert!(checked.configurations < 1000, "{checked:?}");
    history.push(call(1, 5000, 5001, Call::Read, found(1)));
    piece(&history);
}

#[test]
fn many_equal_calls_without_an_answer_cost_little() {
    let mut history = Vec::new();
    for number in 0..60 {
        let at = 10 * number;
        history.push(lost(0, at, Call::Delete));
        history.push(lost(0, at, Call::Create(number + 1)));
        let seen = match number % 3 {
            0 => Answer::Nothing,
            1 => found(number + 1),
            _ => found(number),
        };
        history.push(call(1, at + 1, at + 2, Call::Read, seen));
    }
    decide(&history).unwrap();
    // `Create(2)` was executed long ago and its object deleted, so this read is impossible.
    history.push(call(1, 5000, 5001, Call::Read, found(2)));
    piece(&history);
}

#[test]
fn what_cannot_be_decided_in_bounded_memory_is_said_to_be_undecided() {
    // These writes can have any order, and no read narrows it down.
    let mut history: Vec<Line> = (0..40)
        .map(|number| {
            call(
                number as usize,
                0,
                100 + number,
                Call::Put(number + 1),
                DONE,
            )
        })
        .collect();
    history.push(call(50, 90, 91, Call::Read, found(3)));
    let decided = decide(&history);
    assert!(
        matches!(decided, Err(Violation::Undecided { .. })),
        "{decided:?}"
    );
}

/// Tries every order of the calls: the literal definition of linearizability.
fn by_definition(state: Slot, history: &[Line], done: &mut Vec<bool>) -> bool {
    let is_left = |number: usize, done: &[bool]| !done[number] && history[number].answer.is_some();
    if !(0..history.len()).any(|number| is_left(number, done)) {
        return true;
    }
    for next in 0..history.len() {
        if done[next] {
            continue;
        }
        // A call can only come next if no remaining call was answered before it began.
        let ended = |number: usize| history[number].answer.as_ref().map(|(at, _)| *at);
        let comes_late = (0..history.len())
            .filter(|number| is_left(*number, done))
            .any(|number| ended(number).is_some_and(|at| at < history[next].began));
        let answer = history[next].answer.as_ref().map(|(_, answer)| answer);
        if comes_late {
            continue;
        }
        let Some(after) = state.after(&history[next].call, answer) else {
            continue;
        };
        done[next] = true;
        let fits = by_definition(after, history, done);
        done[next] = false;
        if fits {
            return true;
        }
    }
    false
}

/// A few random calls of a few clients to an object that executes them one at a time. Some answers
/// are lost, and some are wrong if `lies` is set.
fn made_up(random: &mut Random, lies: bool) -> Vec<Line> {
    let count = 4 + random.below(5);
    let mut calls: Vec<(u64, u64, u64)> = (0..count)
        .map(|_| {
            let began = random.below(60);
            let done = began + random.below(20);
            (done, began, done + random.below(20))
        })
        .collect();
    calls.sort_unstable();
    let (mut value, mut revision) = (Some(0), 1);
    let mut history = Vec::new();
    let come_again = random.one_in(2);
    for (number, (_, began, ended)) in (1..).zip(calls) {
        let value_of = if come_again { number % 2 } else { number };
        let asked = match random.below(7) {
            0 => Call::Create(value_of),
            1 | 2 => Call::Put(value_of),
            3 => Call::Swap {
                expected: revision - random.below(2),
                value: value_of,
            },
            4 if random.one_in(2) => Call::Delete,
            _ => Call::Read,
        };
        let (now, there) = (revision, value);
        let mut change = |to: Option<u64>| {
            value = to;
            revision = now + 1 + number % 2;
            Answer::Done(Some(revision))
        };
        let answer = match (asked, there) {
            (Call::Read, Some(value)) => Answer::Found(value, Some(now)),
            (Call::Read, None) => Answer::Nothing,
            (Call::Create(_), Some(_)) => Answer::Refused(Refused::Exists),
            (Call::Create(to), None) | (Call::Put(to), Some(_)) => change(Some(to)),
            (Call::Swap { expected, .. }, Some(_)) if expected < now => {
                Answer::Refused(Refused::Changed)
            }
            (Call::Swap { value: to, .. }, Some(_)) => change(Some(to)),
            (Call::Delete, Some(_)) => change(None),
            (_, None) => Answer::Refused(Refused::Absent),
        };
        let answer = match answer {
            Answer::Found(..) if lies && random.one_in(3) => {
                Answer::Found(random.below(number), None)
            }
            Answer::Done(_) if lies && random.one_in(4) => DONE,
            answer => answer,
        };
        let client = number as usize;
        history.push(match random.one_in(5) {
            true => lost(client, began, asked),
            false => call(client, began, ended, asked, answer),
        });
    }
    history
}

#[test]
fn what_was_done_one_at_a_time_is_always_accepted() {
    let mut random = Random::new(1);
    for _ in 0..2000 {
        let history = made_up(&mut random, false);
        // The first revision is 1, which the checker does not know.
        if let Err(error) = decide(&history) {
            panic!("{error}\n{history:#?}");
        }
    }
}

#[test]
fn every_random_history_is_decided_as_by_definition() {
    let mut random = Random::new(2);
    let mut refused = 0;
    for number in 0..4000 {
        let history = made_up(&mut random, true);
        let expected = by_definition(Slot::with(0), &history, &mut vec![false; history.len()]);
        let decided = decide(&history);
        assert_eq!(
            decided.is_ok(),
            expected,
            "{number}: {decided:?}\n{history:#?}"
        );
        refused += u32::from(!expected);
    }
    assert!((500..3500).contains(&refused), "{refused} were refused");
}
