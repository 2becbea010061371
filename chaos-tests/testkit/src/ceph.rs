//! A real Ceph cluster on loopback: one monitor and one in-memory OSD, with cephx.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A Ceph cluster with the pool [`Ceph::POOL`] and the user `client.godwit`. Its daemons are killed when it is dropped,
/// or when the thread that started it exits. The methods panic if a Ceph command fails.
#[derive(Debug)]
pub struct Ceph {
    dir: PathBuf,
    daemons: Vec<Child>,
}

impl Ceph {
    /// The name of the RBD pool.
    pub const POOL: &str = "rbd";

    /// Whether this host can run Ceph and attach its images. If not, reports the test as skipped.
    #[must_use]
    pub fn is_available() -> bool {
        use std::os::unix::fs::MetadataExt;
        let path = std::env::var_os("PATH").unwrap_or_default();
        let is_installed =
            |tool: &&str| std::env::split_paths(&path).any(|dir| dir.join(tool).exists());
        let is_available = ["ceph-mon", "ceph-osd", "rbd", "setpriv"]
            .iter()
            .all(is_installed)
            && fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0)
            && File::open("/dev/fuse").is_ok();
        if !is_available {
            crate::say_skipped(
                "needs root, /dev/fuse, and the packages ceph-mon, ceph-osd and ceph-common",
            );
        }
        is_available
    }

    /// Starts a cluster in `dir`, which the caller deletes. The monitor listens on `monitor`.
    #[must_use]
    pub fn start(dir: &Path, monitor: SocketAddr) -> Self {
        let mut ceph = Self {
            dir: dir.into(),
            daemons: Vec::new(),
        };
        let fsid =
            fs::read_to_string("/proc/sys/kernel/random/uuid").expect("Linux generates UUIDs");
        let (root, ip) = (dir.display(), monitor.ip());
        let conf = format!(
            "[global]
fsid = {fsid}
mon host = v2:{monitor}
keyring = {root}/all.keyring
run dir = {root}
crash dir = {root}
admin socket =
log file = {root}/$name.log
[mon]
public addr = v2:{monitor}
mon data = {root}/mon
mon cluster log file = {root}/cluster.log
mon data avail crit = 0
paxos propose interval = 0.05
osd pool default size = 1
osd crush chooseleaf type = 0
[osd]
public addr = {ip}
cluster addr = {ip}
osd data = {root}/osd
osd objectstore = memstore
memstore device bytes = 4294967296
"
        );
        fs::create_dir_all(dir.join("osd")).expect("the directory is writable");
        fs::write(ceph.conf(), conf).expect("the directory is writable");
        ceph.run("ceph-authtool -C all.keyring");
        for (name, mon, osd) in [
            ("mon.", "allow *", "allow *"),
            ("client.admin", "allow *", "allow *"),
            ("osd.0", "allow profile osd", "allow *"),
            ("client.godwit", "profile rbd", "profile rbd pool=rbd"),
        ] {
            ceph.run_with(
                &format!("ceph-authtool -C {name}.keyring -g -n {name}"),
                &["--cap", "mon", mon, "--cap", "osd", osd],
            );
            ceph.run(&format!(
                "ceph-authtool all.keyring --import-keyring {name}.keyring"
            ));
        }
        ceph.run("ceph-mon --id a --mkfs");
        ceph.spawn("ceph-mon", "a");
        ceph.run("ceph osd create");
        ceph.run("ceph-osd --id 0 --mkfs --no-mon-config");
        ceph.spawn("ceph-osd", "0");
        ceph.run("ceph osd pool create rbd 8");
        ceph.run("rbd pool init rbd");
        ceph
    }

    /// The path of `ceph.conf`.
    #[must_use]
    pub fn conf(&self) -> PathBuf {
        self.dir.join("ceph.conf")
    }

    /// The path of the keyring of `client.godwit`.
    #[must_use]
    pub fn keyring(&self) -> PathBuf {
        self.dir.join("client.godwit.keyring")
    }

    /// Runs a Ceph command as the administrator in the cluster's directory, and returns its output.
    pub fn run(&self, line: &str) -> String {
        self.run_with(line, &[])
    }

    /// As [`Ceph::run`], with further arguments that may contain spaces.
    pub fn run_with(&self, line: &str, arguments: &[&str]) -> String {
        let output = self
            .command("timeout")
            .arg("120")
            .args(line.split(' '))
            .args(arguments)
            .output()
            .expect("timeout is installed");
        assert!(
            output.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).into()
    }

    /// Stops or continues all daemons, which simulates an outage.
    pub fn set_frozen(&self, frozen: bool) {
        let signal = if frozen { "STOP" } else { "CONT" };
        for daemon in &self.daemons {
            self.run_with("sh -c", &[&format!("kill -{signal} {}", daemon.id())]);
        }
    }

    fn spawn(&mut self, daemon: &str, id: &str) {
        let mut command = self.command("setpriv");
        command.args(["--pdeathsig", "KILL", daemon, "-f", "--id", id]);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        self.daemons
            .push(command.spawn().expect("setpriv is installed"));
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(&self.dir)
            .env("CEPH_CONF", self.conf())
            .env_remove("CEPH_ARGS");
        command
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill().and_then(|()| daemon.wait());
        }
    }
}
