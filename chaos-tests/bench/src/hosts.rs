//! Network namespaces that stand for hosts. Each belongs to a sleeping process and goes with it.

use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use godwit_chaos_tests::nested::external;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

use super::{BenchError, Program, failed};

const SETUP: Duration = Duration::from_secs(10);
/// Longer than any part that uses them takes.
const NAMESPACE_SECONDS: &str = "3600";

/// A host without any interface but loopback.
#[derive(Debug)]
pub(super) struct Host(Program);

impl Host {
    pub(super) fn new() -> Result<Self, BenchError> {
        let mut sleep = Command::new("unshare");
        // It says something as soon as it is in its namespace.
        let script = format!("ip link set lo up; echo; exec sleep {NAMESPACE_SECONDS}");
        sleep.args(["--net", "sh", "-c", &script]);
        let mut owner = Program::start("unshare", &mut sleep)?;
        owner.first_byte(SETUP)?;
        Ok(Self(owner))
    }

    /// Joins an interface here with one of another host.
    pub(super) fn wire(&self, name: &str, other: &Self, peer: &str) -> Result<(), BenchError> {
        let (here, there) = (self.0.pid(), other.0.pid());
        let pair = format!("link add {name} netns {here} type veth peer name {peer} netns {there}");
        external::run(Command::new("ip").args(pair.split(' ')), SETUP)?;
        Ok(())
    }

    /// Runs `ip` with each of these commands.
    pub(super) fn ip(&self, commands: &[&str]) -> Result<(), BenchError> {
        for command in commands {
            external::run(self.command("ip").args(command.split(' ')), SETUP)?;
        }
        Ok(())
    }

    /// A program, to be run here.
    pub(super) fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.path()));
        command.arg("--").arg(program);
        command
    }

    /// The program and the arguments of `command`, to be run here.
    pub(super) fn wrap(&self, command: &Command) -> Command {
        let mut inside = self.command(command.get_program());
        inside.args(command.get_args());
        inside
    }

    /// How a lab starts `program` here as a node.
    pub(super) fn for_node(&self, program: &Path, listen: SocketAddr) -> godwit_lab::Host {
        let command = self.command(program);
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let command = words.map(Into::into).collect();
        godwit_lab::Host { listen, command }
    }

    /// Limits what `device` sends with a token bucket that has these `options`.
    pub(super) fn shape(&self, device: &str, options: &str) -> Result<(), BenchError> {
        let line = format!("qdisc add dev {device} root tbf {options}");
        external::run(self.command("tc").args(line.split(' ')), SETUP)?;
        Ok(())
    }

    /// The bytes that have passed the token bucket of `device`, with all headers.
    pub(super) fn shaped_bytes(&self, device: &str) -> Result<u64, BenchError> {
        let show = ["-s", "-j", "qdisc", "show", "dev", device];
        let said = external::run(self.command("tc").args(show), SETUP)?;
        let qdiscs: Value = serde_json::from_str(&said).unwrap_or_default();
        let bytes = qdiscs[0]["bytes"].as_u64();
        bytes.ok_or_else(|| BenchError::missing(said, "bytes"))
    }

    /// Runs `act` in a thread here. Sockets and programs that it starts stay here.
    pub(super) fn within<T: Send>(&self, act: impl FnOnce() -> T + Send) -> Result<T, BenchError> {
        let namespace = File::open(self.path()).map_err(failed("open a namespace"))?;
        let done = thread::scope(|scope| {
            let thread = scope.spawn(|| {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
                Ok(act())
            });
            thread.join().expect("it does not panic")
        });
        done.map_err(|error: rustix::io::Errno| failed("enter a namespace")(error.into()))
    }

    fn path(&self) -> String {
        format!("/proc/{}/ns/net", self.0.pid())
    }
}
