//! A VM with a replicated disk on nodes `a` and `b`, and its UDP client on `c`.

use std::cell::Cell;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use godwit_guest::guest_process::client::Client;
use godwit_lab::{Options, Place, processes};
use godwit_proto::api::{Guest, Node, Pool, ReplicationState, StandbyCondition, Volume};
use godwit_proto::process::StandbyStatus;
use rustix::process::{Pid, Signal};

use super::{MEMORY_MIB, QUIET};
use crate::nodes::{Cluster, SHORT};
use crate::{Bench, BenchError, failed};

const NODES: [&str; 3] = ["a", "b", "c"];
/// On the NAT network, the MAC address chooses the IP address.
const MAC: &str = "52:54:67:77:00:09";
const ADDRESS: &str = "10.86.0.9";
const ECHO_PORT: u16 = 7;
const POLL: Duration = Duration::from_millis(5);

pub(super) struct Vm {
    cluster: Cluster,
    host: usize,
    /// The VM when it was ready.
    ready: Guest,
    socket: UdpSocket,
    requests: Cell<u64>,
}

pub(super) fn invalid(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> BenchError {
    failed("take a sample")(io::Error::other(why))
}

impl Vm {
    /// Returns once the VM replies, and could fail over.
    pub(super) fn start(
        bench: &Bench,
        cmdline: &str,
        has_standby: bool,
        is_on_leader: bool,
    ) -> Result<Self, BenchError> {
        let cluster = Cluster::with(Options {
            place: Place::Below(bench.folder.path().into()),
            ..Options::new(&bench.godwit, "bench", &NODES)
        })?;
        let (lab, host) = (&cluster.lab, usize::from(!is_on_leader));
        let (api, node) = (lab.api(0), NODES[host]);
        lab.until("all nodes have the pool and the network", |_| {
            let (pool, nodes) = (
                api.show::<Pool>("default").wait()?,
                api.list::<Node>().wait()?.items,
            );
            let ready = nodes.iter().filter(|node| !node.networks.is_empty());
            Ok((ready.count().min(pool.nodes.len()) == NODES.len()).then_some(()))
        })?;
        let run = |line: &str, last: &str| {
            cluster.godwit(&Vec::from_iter(line.split(' ').chain([last])), SHORT)
        };
        // Only a node with a VM is on the NAT network.
        run(
            "vm create client --memory 32M --net default --node c --cmdline",
            QUIET,
        )?;
        run("node cordon", "c")?;
        run("volume create db --size 16M --replicas 2 --node", node)?;
        let policy = if has_standby { "standby" } else { "restart" };
        let devices = format!("--memory {MEMORY_MIB}M --disk db --net default,mac={MAC}");
        run(
            &format!("vm create db {devices} --node {node} --failover {policy} --cmdline"),
            &format!("{cmdline} net=ip:{ADDRESS}/16 hot-plug=off"),
        )?;
        let ready = lab.until("the VM is protected", |_| {
            let (vm, volume) = (
                api.show::<Guest>("db").wait()?,
                api.show::<Volume>("db").wait()?,
            );
            let is_armed = vm
                .standby
                .as_ref()
                .is_some_and(|found| found.state == StandbyCondition::Armed);
            let is_in_sync = volume
                .replication
                .is_some_and(|found| found.state == ReplicationState::InSync);
            Ok((is_in_sync && is_armed == has_standby).then_some(vm))
        })?;
        let socket = cluster.nodes[2].within(|| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.set_read_timeout(Some(POLL)).map(|()| socket)
        })?;
        let vm = Self {
            socket: socket.map_err(failed("open the client's socket"))?,
            cluster,
            host,
            ready,
            requests: Cell::new(0),
        };
        vm.echo().map(|_| vm)
    }

    /// A dropped standby would make the VM look faster, and an election would change the role of its node.
    pub(super) fn require_unchanged(&self) -> Result<(), BenchError> {
        let api = self.cluster.lab.api(0);
        let (now, leader) = (
            api.show::<Guest>("db").wait()?,
            api.cluster_status().wait()?.leader,
        );
        let nodes = [leader, now.node].map(|node| node.map(|node| node.name).unwrap_or_default());
        if nodes != [NODES[0], NODES[self.host]] || now.standby != self.ready.standby {
            let standby = now.standby;
            return Err(invalid(format!(
                "the leader and the host are now {nodes:?}, and the standby is {standby:?}"
            )));
        }
        Ok(())
    }

    /// Repeats a new request until the VM has answered it. Returns how long that took.
    pub(super) fn echo(&self) -> Result<Duration, BenchError> {
        let request = self.requests.replace(self.requests.get() + 1).to_le_bytes();
        let (started, mut reply) = (Instant::now(), [0; 8]);
        while started.elapsed() < SHORT {
            self.socket
                .send_to(&request, (ADDRESS, ECHO_PORT))
                .map_err(failed("send a request"))?;
            while self.socket.recv(&mut reply).is_ok() {
                if reply == request {
                    return Ok(started.elapsed());
                }
            }
        }
        Err(invalid("the VM does not reply"))
    }

    /// Stops all processes of the VM's node, and returns when. If they were killed, their kernel would report closed ports.
    pub(super) fn freeze_host(&self) -> Instant {
        for process in self.cluster.lab.processes(self.host) {
            process.signal(Signal::STOP);
        }
        let lost = Instant::now();
        // Signals take effect asynchronously.
        thread::sleep(POLL * 4);
        lost
    }

    /// Waits for a new line on the serial port that starts with `begin`.
    pub(super) fn next_line(&self, begin: &str) -> Result<String, BenchError> {
        let last = || {
            let log = fs::read_to_string(self.file("serial.log")).ok()?;
            let mut lines = log.rsplit_once('\n')?.0.lines();
            lines
                .rfind(|line| line.starts_with(begin))
                .map(str::to_owned)
        };
        let (started, before) = (Instant::now(), last());
        while started.elapsed() < SHORT {
            match last() {
                Some(line) if Some(&line) != before.as_ref() => return Ok(line),
                _ => thread::sleep(POLL),
            }
        }
        Err(invalid(format!("the guest does not print {begin:?}")))
    }

    /// Counters of the primary.
    pub(super) fn counters(&self, names: [&str; 2]) -> Result<Vec<f64>, BenchError> {
        let stats = Client::connect(&self.file("guest.sock")).and_then(|mut client| client.stats());
        let devices = stats.map_err(invalid)?.devices;
        let device = devices
            .iter()
            .find(|device| device.id == StandbyStatus::DEVICE);
        let values = names.iter().map(|name| {
            Some(
                device?
                    .counters
                    .iter()
                    .find(|counter| counter.name == *name)?
                    .value as f64,
            )
        });
        values
            .collect::<Option<_>>()
            .ok_or_else(|| invalid("the VM has no standby"))
    }

    /// The CPU time of all processes of the cluster.
    pub(super) fn cpu_seconds(&self) -> f64 {
        let all = processes::below(&self.cluster.directory).into_iter();
        let times = all.filter_map(|one| godwit_lab::cpu_time(Pid::from_raw(one.pid)?).ok());
        times.sum::<Duration>().as_secs_f64()
    }

    /// The traffic of the VM's node so far.
    pub(super) fn wire_bytes(&self) -> Result<f64, BenchError> {
        self.cluster.wire_bytes(self.host)
    }

    fn file(&self, name: &str) -> PathBuf {
        let (id, epoch) = (
            self.ready.id.replace('-', ""),
            self.ready.epoch.unwrap_or_default(),
        );
        self.cluster
            .directory
            .join(format!("{}/guests/{id}.{epoch}/{name}", NODES[self.host]))
    }
}
