//! Network namespaces. The mesh tests of the daemon use this file too.

use std::fs::File;
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

static NEXT: AtomicU32 = AtomicU32::new(0);

/// A network namespace.
pub(crate) struct Namespace {
    pub(crate) name: String,
}

impl Namespace {
    pub(crate) fn new(role: &str) -> Self {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("gwnet-{}-{number}-{role}", std::process::id());
        let status = Command::new("ip").args(["netns", "add", &name]).status();
        assert!(status.unwrap().success());
        let namespace = Self { name };
        namespace.sh("ip link set lo up");
        namespace
    }

    /// Runs `work` in a thread that is in the namespace, as are its children.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            let file = File::open(format!("/run/netns/{}", self.name)).unwrap();
            let kind = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(file.as_fd(), kind).unwrap();
            work()
        };
        thread::scope(|scope| scope.spawn(enter).join()).unwrap_or_else(|panic| {
            std::panic::resume_unwind(panic);
        })
    }

    /// Runs a script and returns what it writes.
    pub(crate) fn sh(&self, script: &str) -> String {
        let (is_good, output) = self.try_sh(script);
        assert!(is_good, "{script}\n{output}");
        output
    }

    pub(crate) fn try_sh(&self, script: &str) -> (bool, String) {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name, "sh", "-ec", script]);
        let output = command.output().unwrap();
        // A command that succeeds may complain about the namespaces of other tests.
        match output.status.success() {
            true => (true, String::from_utf8(output.stdout).unwrap()),
            false => (false, String::from_utf8(output.stderr).unwrap()),
        }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let delete = ["netns", "delete", &self.name];
        let _ = Command::new("ip").args(delete).status();
    }
}

/// Whether this process is root, and has `ip` and `nft`.
pub(crate) fn is_supported() -> bool {
    let has = |program: &str, flag| Command::new(program).arg(flag).output().is_ok();
    rustix::process::geteuid().is_root() && has("ip", "-V") && has("nft", "-v")
}

/// A MAC address as `ip` takes it.
pub(crate) fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}
