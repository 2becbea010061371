//! Clients that read and write some objects of a cluster, each call at a node of its choice, and write down
//! what they saw.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use godwit_client::{Client, Endpoint, Error};
use godwit_control_plane::history::{Answer, Call, Record, Refused, Slot};
use godwit_control_plane::workload::Random;
use godwit_proto::api::{
    Cordon, CreateGuest, CreateRule, Guest, LabelMap, Node, Rule, RuleKind, Scope, SetPolicy,
    Strength,
};
use serde_json::Value;

use crate::cluster::NAMES;

pub(super) type Line = Record<Call, Answer>;

/// How often a request with a key is sent before the client gives it up.
const TRIES: usize = 8;
/// Between two times.
const AGAIN: Duration = Duration::from_millis(200);
/// The longest between two calls of a client, in microseconds.
const PAUSE_MICROS: u64 = 60_000;

/// How long a client waits for a daemon that does not respond.
const TIMEOUT: Duration = Duration::from_secs(4);

type Request = godwit_client::Call<Value>;

/// A client that sends each request once, so that the history has every attempt.
pub(super) fn api(socket: &Path) -> Client {
    let client = Client::new(Endpoint::socket(socket));
    client.without_retries().with_timeout(TIMEOUT)
}

/// What clients look at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// A stopped guest of this number: is there or not, has a label, is changed with or without the
    /// revision that was read.
    Guest(u8),
    /// Whether a node is cordoned, and the reason.
    Node(u8),
    /// A placement rule: is there or not.
    Rule,
}

pub(super) const PLACES: [Place; 5] = [
    Place::Guest(0),
    Place::Guest(1),
    Place::Node(1),
    Place::Node(2),
    Place::Rule,
];

/// What was seen of a place.
#[derive(Default)]
pub(super) struct Seen {
    pub(super) calls: Vec<Line>,
    /// Reads that were asked to be of whatever a node has.
    pub(super) stale: Vec<Line>,
}

/// What all clients share.
pub(super) struct Clients {
    pub(super) sockets: Vec<PathBuf>,
    pub(super) seed: u64,
    pub(super) began: Instant,
    numbers: AtomicU64,
    has_ended: AtomicBool,
    seen: Mutex<[Seen; PLACES.len()]>,
}

/// What became of a request.
enum Outcome {
    Answered(Answer),
    /// Nobody took it.
    NotTaken,
    /// Nobody knows.
    Lost,
}

impl Place {
    pub(super) const fn initial(self) -> Slot {
        match self {
            Self::Node(_) => Slot::with(0),
            Self::Guest(_) | Self::Rule => Slot::empty(),
        }
    }

    fn name(self) -> String {
        match self {
            Self::Guest(number) => format!("place-{number}"),
            Self::Node(number) => NAMES[usize::from(number)].into(),
            Self::Rule => "place".into(),
        }
    }

    fn show(self, api: &Client) -> Request {
        match self {
            Self::Guest(_) => api.show::<Guest>(&self.name()).raw(),
            Self::Node(_) => api.show::<Node>(&self.name()).raw(),
            Self::Rule => api.show::<Rule>(&self.name()).raw(),
        }
    }

    fn change(self, api: &Client, call: Call) -> Request {
        let name = &self.name();
        let labels = |value: u64| LabelMap::from([("value".into(), value.to_string())]);
        let put = |value, revision| {
            let policy = SetPolicy {
                labels: Some(labels(value)),
                revision,
                ..SetPolicy::default()
            };
            api.set_guest_policy(name, &policy).raw()
        };
        match (self, call) {
            (Self::Guest(_), Call::Create(value)) => {
                let guest = CreateGuest {
                    labels: labels(value),
                    start: false,
                    memory_bytes: 64 << 20,
                    ..CreateGuest::new(name)
                };
                api.create(&guest).raw()
            }
            (Self::Guest(_), Call::Put(value)) => put(value, None),
            (Self::Guest(_), Call::Swap { expected, value }) => put(value, Some(expected)),
            (Self::Guest(_), Call::Delete) => api.delete::<Guest>(name).raw(),
            (Self::Rule, Call::Create(value)) => {
                let rule = CreateRule {
                    name: name.clone(),
                    guests: labels(value),
                    rule: RuleKind::AntiAffinity { scope: Scope::Node },
                    strength: Strength::Required,
                };
                api.create(&rule).raw()
            }
            (Self::Rule, Call::Delete) => api.delete::<Rule>(name).raw(),
            (Self::Node(_), Call::Put(0)) => api.uncordon_node(name).raw(),
            (Self::Node(_), Call::Put(value)) => {
                let reason = value.to_string();
                api.cordon_node(name, &Cordon { reason }).raw()
            }
            (place, call) => panic!("{place:?} cannot {call:?}"),
        }
    }

    /// What a node shows of it.
    fn found(self, body: &Value) -> Answer {
        let value = match self {
            Self::Guest(_) => &body["labels"]["value"],
            Self::Rule => &body["guests"]["value"],
            Self::Node(_) => match &body["scheduling"]["cordoned"]["reason"] {
                Value::Null => {
                    assert_eq!(body["scheduling"], "enabled", "{body:#}");
                    return Answer::Found(0, None);
                }
                reason => reason,
            },
        };
        let value = value.as_str().and_then(|text| text.parse().ok());
        let value = value.unwrap_or_else(|| panic!("nobody wrote this: {body:#}"));
        // A node's revision changes by itself, with its lease.
        let revision = match self {
            Self::Node(_) => None,
            _ => body["revision"].as_u64(),
        };
        Answer::Found(value, revision)
    }
}

impl Clients {
    pub(super) fn new(sockets: Vec<PathBuf>, seed: u64) -> Self {
        Self {
            sockets,
            seed,
            began: Instant::now(),
            numbers: AtomicU64::new(1),
            has_ended: AtomicBool::new(false),
            seen: Mutex::default(),
        }
    }

    pub(super) fn seen(self) -> [Seen; PLACES.len()] {
        self.seen.into_inner().unwrap()
    }

    fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// How many calls were written down.
    pub(super) fn calls(&self) -> usize {
        let seen = self.seen.lock().unwrap();
        seen.iter().map(|seen| seen.calls.len()).sum()
    }

    /// Has all clients end after what they do now.
    pub(super) fn end(&self) {
        self.has_ended.store(true, Ordering::Release);
    }

    /// Asks one thing after the other until the end.
    pub(super) fn run(&self, client: usize) {
        let mut random = Random::new(self.seed ^ ((client as u64 + 1) << 32));
        let mut revisions = [0; PLACES.len()];
        while !self.has_ended.load(Ordering::Acquire) {
            thread::sleep(Duration::from_micros(random.below(PAUSE_MICROS)));
            let at = random.below(PLACES.len() as u64) as usize;
            let place = PLACES[at];
            let call = self.choose(place, revisions[at], &mut random);
            let answer = match call {
                Call::Read if random.one_in(3) => {
                    self.read(client, at, true, &mut random);
                    None
                }
                Call::Read => self.read(client, at, false, &mut random),
                call => self.change(client, at, call, &mut random),
            };
            if let Some(Answer::Found(_, Some(revision)) | Answer::Done(Some(revision))) = answer {
                revisions[at] = revision;
            }
        }
    }

    /// Reads every place at every node.
    pub(super) fn read_all(&self, client: usize) {
        for at in 0..PLACES.len() {
            for socket in 0..self.sockets.len() {
                let read = || self.read_at(client, at, socket, false);
                let patience = Instant::now() + crate::support::PATIENCE;
                while read().is_none() {
                    assert!(Instant::now() < patience, "node {socket} is not read");
                    thread::sleep(AGAIN);
                }
            }
        }
    }

    fn choose(&self, place: Place, revision: u64, random: &mut Random) -> Call {
        match (place, random.below(10)) {
            (_, 0..5) => Call::Read,
            (Place::Node(_), 5..8) => Call::Put(self.number()),
            (Place::Node(_), _) => Call::Put(0),
            (Place::Rule, 5..8) => Call::Create(self.number()),
            (Place::Rule, _) => Call::Delete,
            (Place::Guest(_), 5) => Call::Put(self.number()),
            (Place::Guest(_), 6) => Call::Create(self.number()),
            (Place::Guest(_), 7) if random.one_in(3) => Call::Delete,
            (Place::Guest(_), _) => Call::Swap {
                expected: revision,
                value: self.number(),
            },
        }
    }

    fn socket(&self, random: &mut Random) -> usize {
        random.below(self.sockets.len() as u64) as usize
    }

    fn read(&self, client: usize, at: usize, stale: bool, random: &mut Random) -> Option<Answer> {
        let socket = self.socket(random);
        self.read_at(client, at, socket, stale)
    }

    /// Reads, and writes it down if there is an answer: none says nothing.
    fn read_at(&self, client: usize, at: usize, socket: usize, stale: bool) -> Option<Answer> {
        let place = PLACES[at];
        let request = place.show(&api(&self.sockets[socket])).stale(stale);
        let began = self.now();
        let answer = match request.wait() {
            Ok(body) => {
                let is_marked = body["stale"].as_bool().unwrap_or(false);
                assert_eq!(is_marked, stale, "only stale reads are marked: {body}");
                place.found(&body)
            }
            Err(error) => match error.status()?.as_u16() {
                404 => Answer::Nothing,
                502 | 503 => return None,
                _ => panic!("a read of {place:?}: {error:?}"),
            },
        };
        let line = Record {
            client,
            began,
            call: Call::Read,
            answer: Some((self.now(), answer)),
        };
        let mut seen = self.seen.lock().unwrap();
        match stale {
            true => seen[at].stale.push(line),
            false => seen[at].calls.push(line),
        }
        Some(answer)
    }

    /// Has something changed, and writes it down unless nobody took it.
    fn change(&self, client: usize, at: usize, call: Call, random: &mut Random) -> Option<Answer> {
        // With a key a request may be sent until it is answered: it is done once.
        let key = match random.one_in(2) {
            true => Some(format!("history-{}-{}", self.seed, self.number())),
            false => None,
        };
        let began = self.now();
        let (mut in_doubt, mut answer) = (false, None);
        for _ in 0..TRIES {
            let socket = &self.sockets[self.socket(random)];
            let request = PLACES[at].change(&api(socket), call);
            let response = request.idempotency_key(key.as_deref()).wait();
            match outcome(PLACES[at], call, response) {
                Outcome::Answered(found) => {
                    // What is refused now may be done by what was sent before, and is on its way.
                    let is_sure = !in_doubt || matches!(found, Answer::Done(_));
                    answer = is_sure.then_some(found);
                    in_doubt = true;
                    break;
                }
                Outcome::NotTaken => {}
                Outcome::Lost => in_doubt = true,
            }
            if key.is_none() && in_doubt {
                break;
            }
            thread::sleep(AGAIN);
        }
        if in_doubt {
            let answer = answer.map(|answer| (self.now(), answer));
            self.seen.lock().unwrap()[at].calls.push(Record {
                client,
                began,
                call,
                answer,
            });
        }
        answer
    }
}

fn outcome(place: Place, call: Call, response: Result<Value, Error>) -> Outcome {
    let error = match response {
        Ok(body) => {
            return Outcome::Answered(Answer::Done(match place {
                Place::Node(_) => None,
                _ => Some(body["revision"].as_u64().expect("a change has one")),
            }));
        }
        Err(error) if error.outcome() == godwit_client::Outcome::NotSent => {
            return Outcome::NotTaken;
        }
        Err(error) => error,
    };
    let refused = |why| Outcome::Answered(Answer::Refused(why));
    match (error.status().map(u16::from), error.exit_code()) {
        (Some(404), 60) => refused(Refused::Absent),
        (Some(409), 61) => refused(Refused::Exists),
        (Some(409), 62) if matches!(call, Call::Swap { .. }) => refused(Refused::Changed),
        (Some(409), 62) => refused(Refused::Overtaken),
        // No response, or no quorum: nothing was changed, or it is not known.
        (None | Some(502 | 503), _) => Outcome::Lost,
        _ => panic!("{call:?} of {place:?}: {error:?}"),
    }
}
