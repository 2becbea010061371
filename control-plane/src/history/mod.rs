//! Checks whether histories of calls are linearizable: whether the object could have executed all
//! calls one at a time, each at some instant between its start and its answer.
//!
//! Clients that use a cluster while faults occur record each call, when it began, and when and how
//! it was answered. A call without an answer (a lost connection, a lost quorum) may have been
//! executed at any time after it began, even much later, or never. A history may contain any number
//! of these, within [`MAX_CONFIGURATIONS`].
//!
//! ```text
//!  client 0   |--- put 7 ---|                    done
//!  client 1          |--- put 8 -------------------------- ?    no answer
//!  client 2                        |-- read --|  7              so 8 came later, or never
//! ```
//!
//! The algorithm is that of Wing and Gong (1993) in the form of Lowe's just-in-time linearization
//! (2017). It reads the history once, in order of time, and maintains the set of all
//! *configurations* that the calls so far may have led to: the object's state, and which of the
//! calls in progress were executed already. It decides about a call only when an answer forces it
//! to. Three rules keep the set small without losing results:
//!
//! - A call in progress that fits, and could never change anything, is considered executed:
//!   whatever can follow when it was not executed can also follow when it was.
//! - If two configurations have the same state and differ only in calls without an answer, the one
//!   with more of them executed is dropped: the other can reach everything that it can.
//! - Equal calls without an answer are executed in the order in which they began: once both have
//!   begun, they are interchangeable.
//!
//! This module is pure. It knows nothing of clusters; [`Slot`] is the only object that is modelled.

mod slot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::{self, Debug};
use std::time::Duration;

pub use slot::{Answer, Call, Refused, Slot};

/// The maximum number of configurations. A history that needs more is reported as undecided.
pub const MAX_CONFIGURATIONS: usize = 20_000;
/// How many calls the report of a violation shows.
const SHOWN: usize = 24;

/// A model of the object that the calls are made to.
pub trait Object: Clone + Debug + Ord {
    /// A request to the object.
    type Call: Clone + Debug + PartialEq;
    /// The object's answer.
    type Answer: Clone + Debug;

    /// The object's state after a call with this answer, or `None` if the object could not have
    /// given this answer. Without an answer: the state if the call was executed, or `None` if that
    /// would have changed nothing.
    #[must_use]
    fn after(&self, call: &Self::Call, answer: Option<&Self::Answer>) -> Option<Self>;

    /// Whether a call with this answer can have changed the object at any time.
    #[must_use]
    fn changes(call: &Self::Call, answer: &Self::Answer) -> bool;
}

/// A call as its client saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record<C, A> {
    /// The client that made the call.
    pub client: usize,
    /// When the call began, by one clock for the whole history.
    pub began: Duration,
    /// The request.
    pub call: C,
    /// When the call was answered, and the answer. `None` if the outcome is unknown.
    pub answer: Option<(Duration, A)>,
}

/// Statistics of a linearizable history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// The number of calls.
    pub calls: usize,
    /// The number of calls without an answer.
    pub unanswered: usize,
    /// The largest number of configurations at any time.
    pub configurations: usize,
}

/// Why a history was not accepted as linearizable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// The history is not linearizable.
    #[error("not linearizable:\n{0}")]
    NotLinearizable(Piece),
    /// The history needs too many configurations to be decided.
    #[error("inconclusive after {calls} calls: more than {MAX_CONFIGURATIONS} configurations")]
    Undecided {
        /// The number of calls that were answered until then.
        calls: usize,
    },
    /// A call was answered before it began.
    #[error("call {0} returned before it started")]
    Backwards(usize),
}

/// The part of a history that shows why it is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The last state before these calls that is certain.
    pub certain: String,
    /// The calls since then, one per line. The answer to the last one is impossible.
    pub calls: Vec<String>,
    /// The states that the object may have had when the last call was answered. Only calls that are
    /// needed to reach a state are considered.
    pub possible: Vec<String>,
}

impl fmt::Display for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "  known state    {}", self.certain)?;
        for call in &self.calls {
            writeln!(f, "  {call}")?;
        }
        writeln!(f, "  the last call matches none of the possible states:")?;
        for state in &self.possible {
            writeln!(f, "    {state}")?;
        }
        Ok(())
    }
}

/// Checks whether the object could have executed all of `history` one at a time, starting from
/// `initial`.
///
/// Calls at the very same instant count as concurrent.
///
/// # Errors
/// The history is not linearizable, is invalid, or could not be decided.
pub fn check<O: Object>(
    initial: &O,
    history: &[Record<O::Call, O::Answer>],
) -> Result<Checked, Violation> {
    let mut events = Vec::with_capacity(2 * history.len());
    for (number, record) in history.iter().enumerate() {
        events.push((record.began, Event::Begins, number));
        if let Some((ended, _)) = &record.answer {
            if *ended < record.began {
                return Err(Violation::Backwards(number));
            }
            events.push((*ended, Event::Ends, number));
        }
    }
    events.sort_unstable();
    let mut search = Search::new(initial, history);
    for (at, event, number) in events {
        match event {
            Event::Begins => {
                search.under_way.insert(number);
            }
            Event::Ends => search.end(at, number)?,
        }
    }
    Ok(search.checked)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Begins,
    Ends,
}

/// A possible state of the object, and the calls in progress that were executed to reach it: calls
/// that are answered later, and calls that never are. Both lists are sorted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Configuration<O> {
    state: O,
    answered: Vec<usize>,
    lost: Vec<usize>,
}

/// A set of configurations without redundant ones: for the same state, none has a superset of
/// another one's lost calls.
struct Configurations<O> {
    by_state: BTreeMap<(O, Vec<usize>), Vec<Vec<usize>>>,
    count: usize,
}

impl<O: Object> Configurations<O> {
    const fn new() -> Self {
        Self {
            by_state: BTreeMap::new(),
            count: 0,
        }
    }

    /// Adds a configuration. Returns false if it was redundant.
    fn add(&mut self, one: &Configuration<O>) -> bool {
        let key = (one.state.clone(), one.answered.clone());
        let known = self.by_state.entry(key).or_default();
        if known.iter().any(|lost| is_subset(lost, &one.lost)) {
            return false;
        }
        let before = known.len();
        known.retain(|lost| !is_subset(&one.lost, lost));
        self.count -= before - known.len();
        known.push(one.lost.clone());
        self.count += 1;
        true
    }

    fn iter(&self) -> impl Iterator<Item = Configuration<O>> + '_ {
        self.by_state.iter().flat_map(|((state, answered), all)| {
            all.iter().map(|lost| Configuration {
                state: state.clone(),
                answered: answered.clone(),
                lost: lost.clone(),
            })
        })
    }

    fn states(&self) -> BTreeSet<&O> {
        self.by_state.keys().map(|(state, _)| state).collect()
    }
}

/// Whether all elements of `few` are in `many`. Both must be sorted.
fn is_subset(few: &[usize], many: &[usize]) -> bool {
    let mut many = many.iter();
    few.iter().all(|one| many.any(|other| other == one))
}

fn insert(sorted: &mut Vec<usize>, number: usize) {
    if let Err(at) = sorted.binary_search(&number) {
        sorted.insert(at, number);
    }
}

struct Search<'a, O: Object> {
    history: &'a [Record<O::Call, O::Answer>],
    under_way: BTreeSet<usize>,
    /// For each call without an answer: the previous equal one, if there is one.
    twins: Vec<Option<usize>>,
    now: Configurations<O>,
    /// The times at which only one state was possible, from the start on, with that state.
    certain: Vec<(Duration, O)>,
    checked: Checked,
    ended: usize,
}

impl<'a, O: Object> Search<'a, O> {
    fn new(initial: &O, history: &'a [Record<O::Call, O::Answer>]) -> Self {
        let mut now = Configurations::new();
        now.add(&Configuration {
            state: initial.clone(),
            answered: Vec::new(),
            lost: Vec::new(),
        });
        let unanswered = history.iter().filter(|record| record.answer.is_none());
        Self {
            history,
            under_way: BTreeSet::new(),
            twins: twins(history),
            now,
            certain: vec![(Duration::ZERO, initial.clone())],
            checked: Checked {
                calls: history.len(),
                unanswered: unanswered.count(),
                configurations: 1,
            },
            ended: 0,
        }
    }

    /// Handles the answer to a call, which must have been executed by now.
    fn end(&mut self, at: Duration, number: usize) -> Result<(), Violation> {
        let mut next = Configurations::new();
        let mut seen = Configurations::new();
        let mut queue = VecDeque::new();
        for one in self.now.iter() {
            self.reach(one, number, &mut seen, &mut queue, &mut next);
        }
        while let Some(one) = queue.pop_front() {
            if seen.count + next.count > MAX_CONFIGURATIONS {
                return Err(Violation::Undecided { calls: self.ended });
            }
            for other in self.under_way.iter().copied() {
                if let Some(other) = self.done(&one, other) {
                    self.reach(other, number, &mut seen, &mut queue, &mut next);
                }
            }
        }
        if next.count == 0 {
            return Err(Violation::NotLinearizable(self.piece(number)));
        }
        self.checked.configurations = self.checked.configurations.max(seen.count + next.count);
        self.under_way.remove(&number);
        self.ended += 1;
        self.now = next;
        let states = self.now.states();
        if let (Some(state), 1) = (states.first(), states.len()) {
            self.certain.push((at, (*state).clone()));
        }
        Ok(())
    }

    /// Handles a configuration that can be reached. If the answered call was executed in it, it is
    /// a result; otherwise it is explored further.
    fn reach(
        &self,
        mut one: Configuration<O>,
        number: usize,
        seen: &mut Configurations<O>,
        queue: &mut VecDeque<Configuration<O>>,
        next: &mut Configurations<O>,
    ) {
        self.settle(&mut one);
        if let Ok(at) = one.answered.binary_search(&number) {
            one.answered.remove(at);
            next.add(&one);
        } else if seen.add(&one) {
            queue.push_back(one);
        }
    }

    /// Marks all calls in progress as executed that fit and could never change anything.
    fn settle(&self, one: &mut Configuration<O>) {
        for number in self.under_way.iter().copied() {
            let Some((_, answer)) = &self.history[number].answer else {
                continue;
            };
            let call = &self.history[number].call;
            if !O::changes(call, answer)
                && one.answered.binary_search(&number).is_err()
                && one.state.after(call, Some(answer)).as_ref() == Some(&one.state)
            {
                insert(&mut one.answered, number);
            }
        }
    }

    /// The configuration after executing a call next, if that is possible.
    fn done(&self, one: &Configuration<O>, number: usize) -> Option<Configuration<O>> {
        let record = &self.history[number];
        let answer = record.answer.as_ref().map(|(_, answer)| answer);
        let is_done = match answer {
            Some(_) => &one.answered,
            None => &one.lost,
        };
        let is_done = |number: &usize| is_done.binary_search(number).is_ok();
        if is_done(&number) || !self.twins[number].iter().all(is_done) {
            return None;
        }
        let mut next = Configuration {
            state: one.state.after(&record.call, answer)?,
            ..one.clone()
        };
        match answer {
            Some(_) => insert(&mut next.answered, number),
            None => insert(&mut next.lost, number),
        }
        Some(next)
    }

    /// The shortest end of the history that starts from a certain state and shows that the answer
    /// to call `number` is impossible.
    fn piece(&self, number: usize) -> Piece {
        let last = &self.history[number];
        let until = last.answer.as_ref().map_or(last.began, |(at, _)| *at);
        let certain = self.certain.iter().rev();
        let (from, state) = certain
            .clone()
            .find(|(at, _)| *at <= last.began)
            .unwrap_or(&self.certain[0]);
        let concerns = |record: &&Record<O::Call, O::Answer>| {
            let ended = record.answer.as_ref().map(|(at, _)| *at);
            record.began <= until && ended.is_none_or(|at| at > *from)
        };
        let (answered, lost): (Vec<_>, Vec<_>) = self
            .history
            .iter()
            .enumerate()
            .filter(|(other, record)| *other != number && concerns(record))
            .map(|(_, record)| record)
            .partition(|record| record.answer.is_some());
        let mut calls: Vec<_> = [lost, answered]
            .into_iter()
            .flat_map(|some| some.into_iter().rev().take(SHOWN / 2))
            .collect();
        calls.sort_by_key(|record| record.began);
        calls.push(last);
        let possible = self.now.states();
        Piece {
            certain: format!("{state:?} at {:.6}", from.as_secs_f64()),
            calls: calls.into_iter().map(line).collect(),
            possible: possible
                .into_iter()
                .take(SHOWN)
                .map(|state| format!("{state:?}"))
                .collect(),
        }
    }
}

/// For each call without an answer, the last equal one that began before it.
fn twins<C: PartialEq, A>(history: &[Record<C, A>]) -> Vec<Option<usize>> {
    let mut lost: Vec<usize> = (0..history.len())
        .filter(|number| history[*number].answer.is_none())
        .collect();
    lost.sort_by_key(|number| history[*number].began);
    let mut twins = vec![None; history.len()];
    for (at, number) in lost.iter().enumerate() {
        let call = &history[*number].call;
        let before = lost[..at].iter().rev();
        twins[*number] = before.copied().find(|other| history[*other].call == *call);
    }
    twins
}

fn line<C: Debug, A: Debug>(record: &Record<C, A>) -> String {
    let Record {
        client,
        began,
        call,
        answer,
    } = record;
    let began = began.as_secs_f64();
    match answer {
        Some((ended, answer)) => {
            let ended = ended.as_secs_f64();
            format!("{began:.6}..{ended:.6} client {client}: {call:?} -> {answer:?}")
        }
        None => format!("{began:.6}..?        client {client}: {call:?} -> unknown"),
    }
}
