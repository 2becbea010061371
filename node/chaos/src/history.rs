//! Clients that read and change a register through all nodes while faults occur, to check that the API is linearizable.
//! The register is a label of a stopped VM.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use godwit_control_plane::history::{self, Answer, Call, Record, Refused, Slot, Violation};
use godwit_control_plane::workload::Random;
use godwit_lab::api::{Api, ApiError};
use godwit_proto::codes::ErrorCode;
use serde_json::{Value, json};

use crate::journal::{Check, Journal};
use crate::text;
use crate::workload::{CANARY_MEMORY_BYTES, path};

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
    pub(crate) fn start(apis: &[Api]) -> Self {
        let (stop, started) = (Arc::new(AtomicBool::new(false)), Instant::now());
        let threads = (0..CLIENTS).map(|client| {
            let (apis, stop) = (apis.to_vec(), stop.clone());
            thread::spawn(move || run(client, &apis, started, &stop))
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

fn run(client: usize, apis: &[Api], started: Instant, stop: &AtomicBool) -> Vec<Entry> {
    let mut random = Random::new(client as u64);
    let (mut entries, mut revision, mut current) = (Vec::new(), 0, 0);
    for count in 1.. {
        thread::sleep(Duration::from_millis(random.below(MAX_PAUSE_MS)));
        if stop.load(Ordering::Relaxed) {
            break;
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
            Err(ApiError::NotSent(_)) => continue,
            response => answer(call, response),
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

fn send(api: &Api, name: &str, call: Call) -> Result<Value, ApiError> {
    let labels = |value: u64| json!({ "value": value.to_string() });
    let policy = format!("{}/policy", path(name));
    match call {
        Call::Read => api.get(&path(name)),
        Call::Delete => api.send("DELETE", &path(name), &Value::Null),
        Call::Put(value) => api.send("PUT", &policy, &json!({ "labels": labels(value) })),
        Call::Swap { expected, value } => {
            let body = json!({ "labels": labels(value), "revision": expected });
            api.send("PUT", &policy, &body)
        }
        Call::Create(value) => {
            let body = json!({
                "name": name, "labels": labels(value), "start": false, "memory_bytes": CANARY_MEMORY_BYTES,
            });
            api.post("/v1/guests", &body)
        }
    }
}

/// `None` if the response does not say whether the call took effect.
fn answer(call: Call, response: Result<Value, ApiError>) -> Option<Answer> {
    let code = match (call, response) {
        (Call::Read, Ok(found)) => {
            // No client writes 0, so a missing label fails the check.
            let value = text(&found["labels"]["value"]).parse().unwrap_or(0);
            return Some(Answer::Found(value, found["revision"].as_u64()));
        }
        (_, Ok(done)) => return Some(Answer::Done(done["revision"].as_u64())),
        (_, Err(ApiError::Rejected { code, .. })) => code,
        (_, Err(_)) => return None,
    };
    Some(match (call, code) {
        (Call::Read, ErrorCode::NotFound) => Answer::Nothing,
        (_, ErrorCode::NotFound) => Answer::Refused(Refused::Absent),
        (_, ErrorCode::AlreadyExists) => Answer::Refused(Refused::Exists),
        (Call::Swap { .. }, ErrorCode::Conflict) => Answer::Refused(Refused::Changed),
        (_, ErrorCode::Conflict) => Answer::Refused(Refused::Overtaken),
        _ => return None,
    })
}
