//! Clients that read and write some objects, each time at a random machine, and record what they
//! saw.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use godwit_control_plane::history::{Answer, Call, Record, Refused, Slot};
use godwit_control_plane::state::State;
use godwit_control_plane::workload::{Random, Workload};
use godwit_proto::cluster::{
    Command, Entry, EntryHeader, Labels, NodeCommand, ResourceCommand, Response,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{NetworkId, NodeId, RequestId, Revision, Timestamp};
use tokio::time::{sleep, timeout};

use super::super::hub::{EMPTY, node};
use super::{Machines, Running};
use crate::{Committed, ProposeError};

/// The objects that clients use: the labels of two nodes, and a network that exists or not.
pub(super) const PLACES: usize = 3;
const NETWORK: usize = 2;
const KEY: &str = "value";
/// How often a client sends a request before it gives up.
const TRIES: u64 = 6;
/// How long to wait until a machine has caught up with its leader.
const CATCH_UP: Duration = Duration::from_secs(2);

pub(super) type History = Vec<Record<Call, Answer>>;

/// State shared by all clients.
#[derive(Clone)]
pub(super) struct Clients {
    machines: Machines,
    /// Whether reads ask the leader first, as they must.
    reads_ask: bool,
    numbers: Arc<AtomicU64>,
    seen: Arc<Mutex<[History; PLACES]>>,
}

/// The outcome of sending a request once.
enum Sent {
    Answered(Committed),
    /// The request was not accepted, and never will be.
    NotTaken,
    /// The outcome is unknown.
    Lost,
}

fn place_node(place: usize) -> NodeId {
    let number = u8::try_from(place).expect("places are few");
    NodeId::from_bytes([0xe0 + number; 16])
}

const fn network() -> NetworkId {
    NetworkId::from_bytes([0xf0; 16])
}

fn labels(value: u64) -> Labels {
    [(KEY, value.to_string())].into_iter().collect()
}

fn look(state: &State, place: usize) -> Answer {
    let (text, revision) = if place == NETWORK {
        let Some(found) = state.network(network()) else {
            return Answer::Nothing;
        };
        (found.bridge.trim_start_matches("br"), found.meta.revision)
    } else {
        let found = state.node(place_node(place)).expect("it is never removed");
        let value = found.meta.labels.value(KEY);
        (value.expect("it is always there"), found.meta.revision)
    };
    let value = text.parse().expect("a number was written");
    Answer::Found(value, Some(revision.get()))
}

fn command(place: usize, call: Call) -> Command {
    let set = |value, expected: Option<u64>| {
        Command::Node(NodeCommand::SetLabels {
            node: place_node(place),
            labels: labels(value),
            expected: expected.map(Revision::new),
        })
    };
    match call {
        Call::Create(value) => Command::Resource(ResourceCommand::CreateNetwork {
            id: network(),
            name: "place".into(),
            bridge: format!("br{value}"),
            subnet: None,
            vlan: None,
            nat: godwit_proto::cluster::NatOptions::default(),
        }),
        Call::Delete => Command::Resource(ResourceCommand::DeleteNetwork { id: network() }),
        Call::Put(value) => set(value, None),
        Call::Swap { expected, value } => set(value, Some(expected)),
        Call::Read => unreachable!("reads are no commands"),
    }
}

fn answer(call: Call, committed: &Committed) -> Answer {
    match &committed.response {
        Response::Applied(applied) => Answer::Done(Some(applied.revision.get())),
        Response::Refused(error) => Answer::Refused(match error.code() {
            ErrorCode::NotFound => Refused::Absent,
            ErrorCode::AlreadyExists => Refused::Exists,
            ErrorCode::Conflict => Refused::Changed,
            code => panic!("{call:?} is refused with {code:?}: {error}"),
        }),
    }
}

impl Clients {
    /// Creates the objects, and the clients of these machines.
    pub(super) async fn of(machines: &Machines, reads_ask: bool) -> Self {
        let clients = Self {
            machines: machines.clone(),
            reads_ask,
            numbers: Arc::new(AtomicU64::new(1)),
            seen: Arc::default(),
        };
        let mut workload = Workload::new(EMPTY, 1);
        for place in 0..NETWORK {
            let mut report = workload.node(0);
            report.id = place_node(place);
            report.name = format!("place-{place}");
            report.labels = labels(0);
            report.pools.clear();
            report.networks.clear();
            let join = Command::Node(NodeCommand::Join {
                report: Box::new(report),
                lower_baseline: true,
            });
            let entry = clients.entry(join);
            let made = machines.leader().await.propose(entry).await.unwrap();
            assert!(matches!(made.response, Response::Applied(_)), "{made:?}");
        }
        clients
    }

    /// The initial value of an object.
    pub(super) const fn initial(place: usize) -> Slot {
        match place {
            NETWORK => Slot::empty(),
            _ => Slot::with(0),
        }
    }

    /// The recorded history of each object.
    pub(super) fn seen(&self) -> [History; PLACES] {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *seen)
    }

    fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    fn entry(&self, command: Command) -> Entry {
        let mut request = [0xaa; 16];
        request[..8].copy_from_slice(&self.number().to_le_bytes());
        Entry {
            header: EntryHeader {
                now: Timestamp::from_millis(1),
                actor: "client".into(),
                request: Some(RequestId::from_bytes(request)),
                identity: None,
            },
            command,
        }
    }

    /// Sends one request after another until `until`.
    pub(super) async fn run(self, client: usize, mut random: Random, until: Duration) {
        let mut revisions = [0; PLACES];
        while self.machines.now() < until {
            sleep(Duration::from_micros(random.below(120_000))).await;
            let place = random.below(PLACES as u64) as usize;
            let call = self.choose(place, revisions[place], &mut random);
            let answer = self.ask(client, place, call, &mut random).await;
            if let Some(Answer::Found(_, Some(revision)) | Answer::Done(Some(revision))) = answer {
                revisions[place] = revision;
            }
        }
    }

    fn choose(&self, place: usize, revision: u64, random: &mut Random) -> Call {
        let number = random.below(8);
        match (place, number) {
            (_, 0..4) => Call::Read,
            (NETWORK, 4..6) => Call::Create(self.number()),
            (NETWORK, _) => Call::Delete,
            (_, 4) => Call::Put(self.number()),
            _ => Call::Swap {
                expected: revision,
                value: self.number(),
            },
        }
    }

    /// Sends a request and records it.
    async fn ask(
        &self,
        client: usize,
        place: usize,
        call: Call,
        random: &mut Random,
    ) -> Option<Answer> {
        let began = self.machines.now();
        let answer = match call {
            // A read without an answer proves nothing.
            Call::Read => Some(self.read(place, random).await?),
            _ => self.change(place, call, random).await?,
        };
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen[place].push(Record {
            client,
            began,
            call,
            answer: answer.map(|answer| (self.machines.now(), answer)),
        });
        answer
    }

    /// Reads at a random machine, as nodes do: the leader says which revision the machine must
    /// have.
    async fn read(&self, place: usize, random: &mut Random) -> Option<Answer> {
        let (at, here) = self.some_machine(random)?;
        if self.reads_ask {
            let leader = here.replica.role().borrow().leader.clone()?.id;
            let there = self.machines.running_at(leader)?;
            sleep(self.machines.delay(at, leader)?).await;
            there.replica.linearize().await.ok()?;
            let wanted = there.replica.with_state(State::revision);
            if self.machines.start_of(leader) != Some(there.start) {
                return None;
            }
            sleep(self.machines.delay(leader, at)?).await;
            let mut changes = here.replica.changes();
            let caught_up = changes.wait_for(|revision| *revision >= wanted);
            timeout(CATCH_UP, caught_up).await.ok()?.ok()?;
        }
        let found = here.replica.with_state(|state| look(state, place));
        (self.machines.start_of(at) == Some(here.start)).then_some(found)
    }

    fn some_machine(&self, random: &mut Random) -> Option<(NodeId, Running)> {
        let running = self.machines.running();
        let at = running.get(random.below(running.len() as u64) as usize)?;
        Some((node(*at), self.machines.running_at(node(*at))?))
    }

    /// Sends a change. Returns `None` if the change was certainly not accepted, otherwise the
    /// answer, if there was one.
    async fn change(
        &self,
        place: usize,
        call: Call,
        random: &mut Random,
    ) -> Option<Option<Answer>> {
        let entry = self.entry(command(place, call));
        let mut in_doubt = false;
        for _ in 0..=random.below(TRIES) {
            match self.send(&entry, random).await {
                Sent::Answered(committed) => {
                    let answer = answer(call, &committed);
                    // After a lost attempt a refusal is not final: the lost request may still be
                    // applied.
                    let is_sure = !in_doubt || matches!(answer, Answer::Done(_));
                    return Some(is_sure.then_some(answer));
                }
                Sent::NotTaken => sleep(Duration::from_millis(random.below(300))).await,
                Sent::Lost => in_doubt = true,
            }
        }
        in_doubt.then_some(None)
    }

    /// Sends an entry to the leader that a random machine knows.
    async fn send(&self, entry: &Entry, random: &mut Random) -> Sent {
        let Some((at, here)) = self.some_machine(random) else {
            return Sent::NotTaken;
        };
        let leader = here.replica.role().borrow().leader.clone();
        let Some(leader) = leader.map(|leader| leader.id) else {
            return Sent::NotTaken;
        };
        let Some(delay) = self.machines.delay(at, leader) else {
            if random.one_in(2) {
                // The message is not lost but late.
                let (late, entry) = (Duration::from_millis(random.below(6000)), entry.clone());
                let machines = self.machines.clone();
                tokio::spawn(async move {
                    sleep(late).await;
                    if let Some(there) = machines.running_at(leader) {
                        let _ = there.replica.propose(entry).await;
                    }
                });
            }
            return Sent::Lost;
        };
        sleep(delay).await;
        let Some(there) = self.machines.running_at(leader) else {
            return Sent::NotTaken;
        };
        let outcome = there.replica.propose(entry.clone()).await;
        let (now, back) = (
            self.machines.start_of(leader),
            self.machines.delay(leader, at),
        );
        let Some(delay) = back.filter(|_| now == Some(there.start)) else {
            return Sent::Lost;
        };
        sleep(delay).await;
        match outcome {
            Ok(committed) => Sent::Answered(committed),
            Err(ProposeError::NotLeader { .. } | ProposeError::NoQuorum) => Sent::NotTaken,
            Err(_) => Sent::Lost,
        }
    }
}
