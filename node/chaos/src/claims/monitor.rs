//! The threads that act as the LAN's client and as the receiver, and that compare what they see with the cluster's view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use godwit_client::{Client, Error, EventFilter};
use godwit_lab::Lab;
use godwit_proto::api::{EventName, Guest, Intent};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::alerts::{ALERT_TIME, Watch, outages};
use super::receiver::Receiver;
use super::{Boot, Cause, Claims, VIEW_TIMEOUT};
use crate::canary::key;
use crate::journal::{Check, Journal};
use crate::{echo, lock};

const ECHO_INTERVAL: Duration = Duration::from_millis(100);
const POLL: Duration = Duration::from_secs(1);
/// A cluster that has not responded for this long has had no quorum, and could not alert for a VM.
const MAX_VIEW_AGE: Duration = Duration::from_secs(8);
/// A VM that is silent for less than this is well.
const MIN_OUTAGE: Duration = Duration::from_secs(5);
/// The cluster delays messages after a burst of 20, which a long run would reach.
const MESSAGES_PER_RECEIVER: u64 = 8;

struct Shared {
    claims: Arc<Claims>,
    /// The keys of the VMs on the LAN, by address.
    lan: Mutex<BTreeMap<Ipv4Addr, String>>,
    stop: AtomicBool,
}

/// The running threads. They judge the last boots and stop when this is dropped.
pub(crate) struct Monitor {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Monitor {
    pub(crate) fn start(
        lab: &Lab,
        sockets: &[PathBuf],
        claims: Arc<Claims>,
        journal: Arc<Journal>,
    ) -> Result<Self, CodedError> {
        let address = lab.outside_address();
        // Without a namespace there is no LAN either.
        let client_address = match address.is_loopback() {
            true => address,
            false => Ipv4Addr::UNSPECIFIED.into(),
        };
        let opened = lab.in_outside_network(|| {
            let socket = UdpSocket::bind((client_address, 0))?;
            socket.set_nonblocking(true)?;
            Ok((socket, Receiver::new(TcpListener::bind((address, 0))?)?))
        });
        let (socket, receiver) = opened.map_err(|error| {
            CodedError::new(
                ErrorCode::Other,
                format!("cannot start the webhook: {error}"),
            )
        })?;
        let shared = Arc::new(Shared {
            claims,
            lan: Mutex::default(),
            stop: AtomicBool::new(false),
        });
        let api = |path: &PathBuf| godwit_lab::api(path).with_timeout(VIEW_TIMEOUT);
        let apis: Vec<_> = sockets.iter().map(api).collect();
        let judge = Judge {
            shared: shared.clone(),
            journal,
            receiver,
            view: None,
            watches: BTreeMap::new(),
        };
        let client = shared.clone();
        let threads = vec![
            thread::spawn(move || client.send_echoes(&socket)),
            thread::spawn(move || judge.run(&apis)),
        ];
        Ok(Self { shared, threads })
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn send_echoes(&self, socket: &UdpSocket) {
        while !self.stop.load(Ordering::Relaxed) {
            let (lan, mut reply) = (lock(&self.lan).clone(), [0; 64]);
            while let Ok(length) = socket.recv(&mut reply) {
                if let Some(vm) = lan.values().find(|vm| *vm.as_bytes() == reply[..length]) {
                    let canaries = &self.claims.canaries;
                    canaries.with_activity(vm, |seen| seen.replies.record(Instant::now()));
                }
            }
            for (address, vm) in &lan {
                // An error is one more way not to get a reply.
                let _ = socket.send_to(vm.as_bytes(), (*address, echo::ECHO_PORT));
            }
            thread::park_timeout(ECHO_INTERVAL);
        }
    }
}

struct Judge {
    shared: Arc<Shared>,
    journal: Arc<Journal>,
    receiver: Receiver,
    /// When the cluster last responded, and its election term.
    view: Option<(Instant, u64)>,
    /// By VM key.
    watches: BTreeMap<String, Watch>,
}

impl Judge {
    fn run(mut self, apis: &[Client]) {
        let mut index = 0;
        loop {
            let is_last = self.shared.stop.load(Ordering::Relaxed);
            self.receiver.serve();
            self.share_alerts();
            self.shared.claims.judge_faults(Instant::now());
            let is_done = |index: &usize| {
                let api = &apis[*index];
                self.judge_boots(api)
                    .and_then(|()| self.judge_alerts(api))
                    .is_ok()
            };
            // The node that has responded last is asked first.
            let mut order = (index..apis.len()).chain(0..index);
            index = order.find(is_done).unwrap_or(index);
            if is_last {
                return;
            }
            thread::park_timeout(POLL);
        }
    }

    fn share_alerts(&self) {
        (lock(&self.shared.claims.state).last_alert).clone_from(&self.receiver.last_alert);
        let canaries = &self.shared.claims.canaries;
        for (vm, _) in canaries.named() {
            let is_alerted = self.receiver.open.iter().any(|(_, named)| *named == vm);
            canaries.with_activity(&vm, |seen| seen.is_alerted = is_alerted);
        }
    }

    fn judge_boots(&self, api: &Client) -> Result<(), Error> {
        let claims = &self.shared.claims;
        let canaries = &claims.canaries;
        for (vm, name) in canaries.named() {
            while let Some(boot) =
                canaries.with_activity(&vm, |seen| seen.unrequested_boots.first().cloned())
            {
                let cause = lock(&claims.state).cause(&vm, &boot);
                let during = match cause {
                    Cause::HostFailed => None,
                    Cause::PartialFault(kind) => Some(format!(" after {}", kind.name())),
                    Cause::Unknown if has_lost_lease(api, &boot)? => {
                        self.journal.note(&format!(
                            "VM {name} has booted because its host lost its lease without a fault of its own"
                        ));
                        None
                    }
                    Cause::Unknown => Some(String::new()),
                };
                if let Some(during) = during {
                    let what = format!(
                        "booted on node {}{during}, although its host had not failed and no step asked for it",
                        boot.node
                    );
                    canaries.violation(&vm, Check::Boots, &what);
                }
                canaries.with_activity(&vm, |seen| seen.unrequested_boots.remove(0));
            }
        }
        Ok(())
    }

    fn judge_alerts(&mut self, api: &Client) -> Result<(), Error> {
        let Shared { claims, lan, .. } = &*self.shared;
        let mut vms = api.list::<Guest>().wait()?.items;
        let (term, now) = (api.cluster_status().wait()?.term, Instant::now());
        let named = BTreeMap::from_iter(claims.canaries.named());
        vms.retain(|vm| named.contains_key(&key(&vm.id)) && vm.intent == Intent::Running);
        // A rescue system is silent.
        vms.retain(|vm| !vm.rescue);
        let on_lan = |vm| Some((echo::lan_address(vm)?, key(&vm.id)));
        *lock(lan) = vms.iter().filter_map(on_lan).collect();

        let receiver = &mut self.receiver;
        // Each leader starts its own delay for a problem.
        let is_same = |(at, known): (Instant, u64)| known == term && now < at + MAX_VIEW_AGE;
        if !self.view.replace((now, term)).is_some_and(is_same) || !receiver.is_registered {
            self.watches.clear();
        }
        if !receiver.is_registered {
            return receiver.register(api);
        }
        self.watches
            .retain(|id, _| vms.iter().any(|vm| key(&vm.id) == *id));
        let mut silent = Vec::new();
        for vm in &vms {
            let (progress, replies, place) = claims.canaries.with_activity(&vm.id, |seen| {
                (seen.progress.last, seen.replies.last, seen.place.clone())
            });
            let is_hidden = place.is_some_and(|(_, node)| lock(&claims.state).hides_logs(&node));
            let progress = if is_hidden { Some(now) } else { progress };
            let (last, what) = match echo::lan_address(vm).is_some() && replies < progress {
                true => (replies, "has not replied"),
                false => (progress, "has made no progress"),
            };
            let watch = self.watches.entry(key(&vm.id));
            let watch = watch.or_insert_with(|| Watch::new(now));
            watch.advance(last);
            if watch.silence(now) >= MIN_OUTAGE {
                silent.push((key(&vm.id), what));
            }
        }
        if silent.is_empty() {
            if receiver.messages >= MESSAGES_PER_RECEIVER {
                receiver.renew();
            }
            return Ok(());
        }
        let listed = outages(&api.problems().wait()?.items);
        receiver.serve();
        for (vm, what) in silent {
            let names = |all: &BTreeSet<_>| all.iter().any(|(_, named)| *named == vm);
            let watch = self.watches.get_mut(&vm);
            let Some(verdict) =
                watch.and_then(|watch| watch.judge(now, names(&listed), names(&receiver.open)))
            else {
                continue;
            };
            lock(&claims.state).evidence.outages += 1;
            let what = format!("{what} for {} s", ALERT_TIME.as_secs());
            match verdict {
                Ok(()) => self.journal.note(&format!(
                    "VM {} {what}, and the receiver has an alert",
                    named[&vm]
                )),
                Err(why) => {
                    (claims.canaries).violation(&vm, Check::Alerts, &format!("{what}, but {why}"));
                }
            }
        }
        Ok(())
    }
}

/// Leases are short, so an overloaded machine or a fault of the leader can cost a host its lease.
fn has_lost_lease(api: &Client, boot: &Boot) -> Result<bool, Error> {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let since_ms = since.saturating_sub(boot.since.elapsed()).as_millis() as u64;
    for host in &boot.hosts {
        let filter = EventFilter {
            object: Some(&format!("node/{host}")),
            ..EventFilter::default()
        };
        let mut events = api.events(filter).wait()?.items.into_iter();
        if events.any(|one| one.event == EventName::NodeLost && one.at.0.as_millis() >= since_ms) {
            return Ok(true);
        }
    }
    Ok(false)
}
