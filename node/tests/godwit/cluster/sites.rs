//! Where a node is: on loopback with all others, or in a network namespace of its own, on a wire that can
//! be cut.

use std::ffi::OsString;
use std::fs::File;
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use godwit_lab::ReservedPort;
use godwit_testkit::until;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::reach::shell;
use crate::support::GODWIT;

/// How long a namespace lasts when a test is killed and nobody ends it.
const LIFETIME: &str = "900";

/// A network as a node sees it.
pub(super) struct Site {
    /// Where the node listens.
    pub(super) address: String,
    /// The port of `address`, if that is on loopback.
    _port: Option<ReservedPort>,
    /// A process that keeps the namespace, if it is one of its own.
    keeper: Option<Child>,
    /// The program that nodes run.
    program: PathBuf,
    /// Whether programs here have no power over interfaces.
    powerless: bool,
    /// The other end of its wire.
    wire: String,
}

impl Site {
    /// On loopback.
    pub(super) fn shared() -> Self {
        let port = ReservedPort::new().unwrap();
        Self {
            address: port.address().to_string(),
            _port: Some(port),
            keeper: None,
            program: GODWIT.into(),
            powerless: false,
            wire: "lo".into(),
        }
    }

    /// So many on loopback.
    pub(super) fn several(count: usize) -> Vec<Self> {
        (0..count).map(|_| Self::shared()).collect()
    }

    /// On loopback, without `CAP_NET_ADMIN`.
    pub(super) fn powerless() -> Self {
        let mut site = Self::shared();
        site.powerless = true;
        site
    }

    /// On loopback, where nodes are of another build, until [`Site::upgrade`].
    pub(super) fn of_build(program: PathBuf) -> Self {
        let mut site = Self::shared();
        site.program = program;
        site
    }

    /// Nodes that are started here from now on are of this build.
    pub(super) fn upgrade(&mut self) {
        self.program = GODWIT.into();
    }

    /// So many, each with a bridge `br0` of its own that has the node's address and a wire to this
    /// namespace's `br0`, which must be there.
    pub(super) fn apart(count: usize) -> Vec<Self> {
        (0..count).map(Self::namespace).collect()
    }

    fn namespace(number: usize) -> Self {
        let keeper = Command::new("unshare")
            .args(["-n", "sleep", LIFETIME])
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let pid = keeper.id();
        let site = Self {
            address: format!("10.66.0.{}:7400", 11 + number),
            _port: None,
            keeper: Some(keeper),
            program: GODWIT.into(),
            powerless: false,
            wire: format!("wire{number}"),
        };

        let namespace = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/net")).unwrap();
        until("the namespace exists", || {
            namespace(&pid.to_string()) != namespace("self")
        });
        // The kernel removes the namespace of an earlier cluster's node, and with it that wire, only after a while.
        shell(&format!(
            "ip link delete {wire} 2>/dev/null || true
             ip link add {wire} type veth peer name eth0 netns {pid}
             ip link set {wire} master br0 up
             nsenter -t {pid} -n sh -ec '
                 ip link set lo up
                 ip link add br0 type bridge
                 ip link set eth0 master br0 up
                 ip address add 10.66.0.{host}/24 dev br0
                 ip link set br0 up'",
            wire = site.wire,
            host = 11 + number,
        ));
        site
    }

    /// The words that run the binary here.
    pub(super) fn command(&self) -> Vec<OsString> {
        let wrapper = match &self.keeper {
            _ if self.powerless => "setpriv --bounding-set=-net_admin --inh-caps=-net_admin".into(),
            Some(keeper) => format!("nsenter -t {} -n", keeper.id()),
            None => String::new(),
        };
        let wrapper = wrapper.split_whitespace().map(OsString::from);
        wrapper.chain([self.program.clone().into()]).collect()
    }

    /// The binary, as it is run here.
    pub(super) fn godwit(&self) -> Command {
        let words = self.command();
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        command
    }

    /// Runs a script here and returns what it writes.
    pub(super) fn shell(&self, script: &str) -> String {
        let script = script.replace('\'', "'\\''");
        shell(&format!(
            "nsenter -t {} -n sh -ec '{script}'",
            self.keeper()
        ))
    }

    /// A socket of this host.
    pub(super) fn socket(&self) -> UdpSocket {
        self.within(|| UdpSocket::bind("0.0.0.0:0").unwrap())
    }

    /// Runs `work` in a thread that is here.
    pub(super) fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let namespace = File::open(format!("/proc/{}/ns/net", self.keeper())).unwrap();
        let enter = move || {
            let kind = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(namespace.as_fd(), kind).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
    }

    /// The process that keeps the network here, by which `ip` knows the place.
    pub(super) fn keeper(&self) -> u32 {
        let keeper = self.keeper.as_ref();
        keeper.expect("it has a network of its own").id()
    }

    /// The taps on the bridge here.
    pub(super) fn taps(&self) -> Vec<String> {
        let links = self.shell("ip -o link show master br0");
        let names = links.lines().filter_map(|line| line.split(": ").nth(1));
        names
            .filter(|name| name.starts_with("gw"))
            .map(str::to_owned)
            .collect()
    }

    /// From now on nothing comes here or leaves.
    pub(super) fn cut(&self) {
        shell(&format!("ip link set {} down", self.wire));
    }

    /// Brings the link up again.
    pub(super) fn reconnect(&self) {
        shell(&format!("ip link set {} up", self.wire));
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if let Some(keeper) = &mut self.keeper {
            let _ = keeper.kill();
            let _ = keeper.wait();
        }
    }
}
