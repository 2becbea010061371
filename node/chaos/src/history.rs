//! Clients that read and change a register through all nodes while faults occur, to check that the API is linearizable.
//! The register is a label of a stopped VM.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use godwit_client::{Client, Error, Outcome};
use godwit_control_plane::history::{self, Answer, Call, Record, Refused, Slot, Violation};
use godwit_control_plane::workload::Random;
use godwit_proto::api::{CreateGuest, Guest, LabelMap, SetPolicy};
use godwit_proto::codes::ErrorCode;

use crate::journal::{Check, Journal};
use crate::workload::CANARY_MEMORY_BYTES;

const CLIENTS: usize = 3;
const MAX_PAUSE_MS: u64 = 600;
/// Each period has a new register, since calls without a response make a history expensive to check.
const PERIOD_SECONDS: u64 = 30;

/// A call, and the number of its register.
type Entry = (u64, Record<Call, Answer>);

/// The running clients. They stop when this is dropped.
pub(crate) struct Clients {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<Entry>>>,
}

impl Clients {
    /// They send nothing while `is_paused` is set.
    pub(crate) fn start(sockets: &[PathBuf], is_paused: &Arc<AtomicBool>) -> Self {
        let (stop, started) = (Arc::new(AtomicBool::new(false)), Instant::now());
        let threads = (0..CLIENTS).map(|client| {
            let apis: Vec<_> = sockets.iter().map(|path| godwit_lab::api(path)).collect();
            let (stop, is_paused) = (stop.clone(), is_paused.clone());
            thread::spawn(move || run(client, &apis, started, &stop, &is_paused))
        });
        let threads = threads.collect();
        Self { stop, threads }
    }

    /// Stops the clients and checks their histories. Returns the number of calls that were checked.
    pub(crate) fn check(mut self, journal: &Journal) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        let mut histories: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        for (register, record) in self.threads.drain(..).flat_map(JoinHandle::join).flatten() {
            histories.entry(register).or_default().push(record);
        }
        let mut calls = 0;
        for history in histories.values() {
            match history::check(&Slot::empty(), history) {
                Ok(checked) => calls += checked.calls as u64,
                Err(error @ Violation::Undecided { .. }) => {
                    journal.note(&format!("skipped checking an API history: {error}"));
                }
                Err(error) => journal.violation(Check::Linearizable, error.to_string()),
            }
        }
        calls
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn run(
    client: usize,
    apis: &[Client],
    started: Instant,
    stop: &AtomicBool,
    is_paused: &AtomicBool,
) -> Vec<Entry> {
    let mut random = Random::new(client as u64);
    let (mut entries, mut revision, mut current) = (Vec::new(), 0, 0);
    for count in 1.. {
        thread::sleep(Duration::from_millis(random.below(MAX_PAUSE_MS)));
        if stop.load(Ordering::Relaxed) {
            break;
        }
        if is_paused.load(Ordering::Relaxed) {
            continue;
        }
        let value = count * CLIENTS as u64 + client as u64;
        let began = started.elapsed();
        let register = std::mem::replace(&mut current, began.as_secs() / PERIOD_SECONDS);
        let call = match random.below(12) {
            _ if register != current => Call::Delete,
            0..5 => Call::Read,
            5..7 => Call::Create(value),
            7..9 => Call::Put(value),
            _ => Call::Swap {
                expected: revision,
                value,
            },
        };
        let api = &apis[random.below(apis.len() as u64) as usize];
        let answer = match send(api, &format!("register-{register}"), call) {
            Ok(answer) => Some(answer),
            Err(error) if error.outcome() == Outcome::NotSent => continue,
            Err(error) => rejection(call, &error),
        };
        if let Some(Answer::Found(_, Some(seen)) | Answer::Done(Some(seen))) = answer {
            revision = seen;
        }
        if answer.is_some() || call != Call::Read {
            let answer = answer.map(|answer| (started.elapsed(), answer));
            entries.push((
                register,
                Record {
                    client,
                    began,
                    call,
                    answer,
                },
            ));
        }
    }
    entries
}

fn send(api: &Client, name: &str, call: Call) -> Result<Answer, Error> {
    let labels = |value: u64| LabelMap::from([("value".into(), value.to_string())]);
    let put = |value, revision| {
        let policy = SetPolicy {
            labels: Some(labels(value)),
            revision,
            ..SetPolicy::default()
        };
        api.set_guest_policy(name, &policy)
    };
    let write = match call {
        Call::Read => {
            let found: Guest = api.show(name).wait()?;
            // No client writes 0, so a missing label fails the check.
            let value = found.labels.get("value").and_then(|text| text.parse().ok());
            return Ok(Answer::Found(value.unwrap_or(0), Some(found.revision)));
        }
        Call::Delete => api.delete(name),
        Call::Put(value) => put(value, None),
        Call::Swap { expected, value } => put(value, Some(expected)),
        Call::Create(value) => api.create(&CreateGuest {
            labels: labels(value),
            start: false,
            memory_bytes: CANARY_MEMORY_BYTES,
            ..CreateGuest::new(name)
        }),
    };
    Ok(Answer::Done(Some(write.wait()?.revision)))
}

/// `None` if the error does not show whether the call took effect.
fn rejection(call: Call, error: &Error) -> Option<Answer> {
    if error.outcome() != Outcome::Rejected {
        return None;
    }
    Some(match (call, error.code()) {
        (Call::Read, ErrorCode::NotFound) => Answer::Nothing,
        (_, ErrorCode::NotFound) => Answer::Refused(Refused::Absent),
        (_, ErrorCode::AlreadyExists) => Answer::Refused(Refused::Exists),
        (Call::Swap { .. }, ErrorCode::Conflict) => Answer::Refused(Refused::Changed),
        (_, ErrorCode::Conflict) => Answer::Refused(Refused::Overtaken),
        _ => return None,
    })
}
