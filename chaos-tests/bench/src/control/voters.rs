//! Three voters, seen from the measurement.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::process::Children;
use super::voter::node;
use super::wire;
use crate::{BenchError, failed, poll};

/// Longer than anything here takes.
const LONG: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);

/// Three voters, killed when this goes.
pub(super) struct Voters {
    ports: [u16; 3],
    children: Children,
}

/// What a voter says it is.
#[derive(Debug, Clone, Copy)]
pub(super) struct Status {
    pub(super) am_leader: bool,
    pub(super) leader: u8,
    pub(super) voters: u8,
}

/// Ports that nobody has just now.
pub(super) fn free_ports<const N: usize>() -> Result<[u16; N], BenchError> {
    let mut listeners = Vec::new();
    let mut ports = [0; N];
    for port in &mut ports {
        let listener = TcpListener::bind("127.0.0.1:0").map_err(failed("find a free port"))?;
        let address = listener.local_addr().map_err(failed("find a free port"))?;
        *port = address.port();
        listeners.push(listener);
    }
    Ok(ports)
}

impl Voters {
    /// Starts three and makes them one cluster.
    pub(super) fn start(folder: &Path) -> Result<Self, BenchError> {
        let program = std::env::current_exe().map_err(failed("locate this binary"))?;
        let mut voters = Self {
            ports: free_ports()?,
            children: Children::default(),
        };
        for (number, port) in (1..).zip(voters.ports) {
            let child = Command::new(&program)
                .args(["voter", &number.to_string(), &port.to_string()])
                .arg(folder.join(format!("voter-{number}")))
                .arg(voters.address(1))
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn();
            voters.children.add(child.map_err(failed("start a voter"))?);
        }
        voters.tell(1, wire::BEGIN, voters.address(1).as_bytes())?;
        for number in [2, 3] {
            let mut learner = node(number).as_bytes().to_vec();
            learner.extend_from_slice(voters.address(number).as_bytes());
            voters.tell(1, wire::LEARN, &learner)?;
        }
        let ids: Vec<u8> = [1, 2, 3]
            .iter()
            .flat_map(|n| *node(*n).as_bytes())
            .collect();
        voters.tell(1, wire::VOTERS, &ids)?;
        let is_ready = |number| {
            voters
                .status(number)
                .is_some_and(|status| status.voters == 3 && status.leader != 0)
        };
        poll(LONG, POLL, || (1..=3).all(is_ready).then_some(()))
            .ok_or_else(|| BenchError::not_seen("voters", "three voters", ""))?;
        Ok(voters)
    }

    pub(super) fn address(&self, number: u8) -> String {
        format!("127.0.0.1:{}", self.ports[usize::from(number) - 1])
    }

    pub(super) fn connect(&self, number: u8) -> std::io::Result<TcpStream> {
        let stream = TcpStream::connect(self.address(number))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(LONG))?;
        Ok(stream)
    }

    pub(super) fn status(&self, number: u8) -> Option<Status> {
        let mut stream = self.connect(number).ok()?;
        let status = wire::ask(&mut stream, wire::STATUS, &[]).ok()?.ok()?;
        let [am_leader, leader, voters] = status.first_chunk()?;
        Some(Status {
            am_leader: *am_leader == 1,
            leader: *leader,
            voters: *voters,
        })
    }

    /// Who leads.
    pub(super) fn leader(&self) -> Result<u8, BenchError> {
        let leads = |n: &u8| self.status(*n).is_some_and(|status| status.am_leader);
        poll(LONG, POLL, || (1..=3).find(leads))
            .ok_or_else(|| BenchError::not_seen("voters", "a leader", ""))
    }

    /// Asks until it is done.
    pub(super) fn tell(&self, number: u8, kind: u8, payload: &[u8]) -> Result<(), BenchError> {
        let mut why = "no connection".to_owned();
        let done = poll(LONG, POLL, || {
            let answer = wire::ask(&mut self.connect(number).ok()?, kind, payload);
            let answer = answer.unwrap_or_else(|error| Err(error.to_string()));
            answer.map(drop).map_err(|error| why = error).ok()
        });
        done.ok_or_else(|| {
            BenchError::not_seen("voters", &format!("request {kind} done ({why})"), "")
        })
    }
}
