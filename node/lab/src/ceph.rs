//! A throwaway Ceph cluster: one monitor and one in-memory OSD, with cephx.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use godwit_proto::api::CephAccess;
use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::process::{Pid, Signal, kill_process};

use crate::network::Site;
use crate::{failed, kernel};

const TOOLS: [&str; 6] = [
    "ceph-mon",
    "ceph-osd",
    "ceph",
    "ceph-authtool",
    "rbd",
    "setpriv",
];

/// A Ceph cluster with the pool [`Ceph::POOL`] and the user `client.godwit`. Its daemons are killed when it is dropped,
/// or when the thread that started it exits.
#[derive(Debug)]
pub struct Ceph {
    dir: PathBuf,
    site: Site,
    daemons: Vec<Child>,
}

impl Ceph {
    /// The name of the RBD pool.
    pub const POOL: &str = "rbd";

    /// Checks that this host can run Ceph and attach its images.
    ///
    /// # Errors
    /// A package, root or FUSE is missing.
    pub fn check_host() -> Result<(), CodedError> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let is_installed =
            |tool: &str| std::env::split_paths(&path).any(|dir| dir.join(tool).exists());
        let (missing, fix) = if let Some(tool) = TOOLS.into_iter().find(|tool| !is_installed(tool))
        {
            (
                tool,
                "install the packages ceph-mon, ceph-osd, ceph-common and util-linux",
            )
        } else if !rustix::process::geteuid().is_root() {
            ("root", "run this command as root")
        } else if File::open("/dev/fuse").is_err() {
            ("/dev/fuse", "load the kernel module with `modprobe fuse`")
        } else {
            return Ok(());
        };
        let text = format!("testing RBD volumes requires {missing}");
        Err(CodedError::new(ErrorCode::Disk, text).with_fix(fix))
    }

    /// Starts a cluster on loopback. Its files are in `dir`, which the caller deletes.
    ///
    /// # Errors
    /// The directory is not writable, or a Ceph command has failed.
    pub fn start(dir: &Path) -> Result<Self, CodedError> {
        Self::start_at(dir, None)
    }

    /// As [`Self::start`], but at `site` if there is one.
    pub(crate) fn start_at(dir: &Path, site: Option<Site>) -> Result<Self, CodedError> {
        let setup_error = |error: io::Error| failed("cannot set up Ceph", &error);
        let site = site
            .map_or_else(Site::on_loopback, Ok)
            .map_err(setup_error)?;
        let monitor = site.listen;
        let mut ceph = Self {
            dir: dir.into(),
            site,
            daemons: Vec::new(),
        };
        let fsid = fs::read_to_string("/proc/sys/kernel/random/uuid").map_err(setup_error)?;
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
        fs::create_dir_all(dir.join("osd")).map_err(setup_error)?;
        fs::write(ceph.conf(), conf).map_err(setup_error)?;
        ceph.run("ceph-authtool -C all.keyring")?;
        for (name, mon, osd) in [
            ("mon.", "allow *", "allow *"),
            ("client.admin", "allow *", "allow *"),
            ("osd.0", "allow profile osd", "allow *"),
            ("client.godwit", "profile rbd", "profile rbd pool=rbd"),
        ] {
            ceph.run_with(
                &format!("ceph-authtool -C {name}.keyring -g -n {name}"),
                &["--cap", "mon", mon, "--cap", "osd", osd],
            )?;
            ceph.run(&format!(
                "ceph-authtool all.keyring --import-keyring {name}.keyring"
            ))?;
        }
        ceph.run("ceph-mon --id a --mkfs")?;
        ceph.spawn("ceph-mon", "a")?;
        ceph.run("ceph osd create")?;
        ceph.run("ceph-osd --id 0 --mkfs --no-mon-config")?;
        ceph.spawn("ceph-osd", "0")?;
        ceph.run("ceph osd pool create rbd 8")?;
        ceph.run("rbd pool init rbd")?;
        Ok(ceph)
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

    /// How nodes connect as `client.godwit`.
    pub(crate) fn access(&self) -> io::Result<CephAccess> {
        Ok(CephAccess {
            conf: fs::read_to_string(self.conf())?,
            keyring: fs::read_to_string(self.keyring())?,
            user: None,
        })
    }

    /// Runs a Ceph command as the administrator in the cluster's directory, and returns its output.
    ///
    /// # Errors
    /// The command has failed, or has taken two minutes.
    pub fn run(&self, line: &str) -> Result<String, CodedError> {
        self.run_with(line, &[])
    }

    /// As [`Self::run`], with further arguments that may contain spaces.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn run_with(&self, line: &str, arguments: &[&str]) -> Result<String, CodedError> {
        // `timeout` forwards SIGTERM to the command.
        let output = self.command("TERM").and_then(|mut command| {
            command.args(["timeout", "--verbose", "120"]);
            command.args(line.split(' ')).args(arguments).output()
        });
        let what = format!("`{line}` failed");
        let output = output.map_err(|error| failed(&what, &error))?;
        if !output.status.success() {
            let error = failed(&what, &String::from_utf8_lossy(&output.stderr).trim());
            return Err(error.with_fix(format!("see Ceph's logs in {}", self.dir.display())));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into())
    }

    /// Stops or continues all daemons, which simulates an outage.
    pub fn set_frozen(&self, frozen: bool) {
        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        for daemon in &self.daemons {
            let _ = kill_process(Pid::from_child(daemon), signal);
        }
    }

    fn spawn(&mut self, daemon: &str, id: &str) -> Result<(), CodedError> {
        let child = self.command("KILL").and_then(|mut command| {
            command.args([daemon, "-f", "--id", id]);
            command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()
        });
        let child = child.map_err(|error| failed(&format!("cannot start {daemon}"), &error))?;
        self.daemons.push(child);
        Ok(())
    }

    /// Runs the program in its arguments in Ceph's network. The program gets `signal` when the calling thread exits,
    /// which rules out [`Site::spawn`] with its short-lived thread.
    fn command(&self, signal: &str) -> io::Result<Command> {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", signal]).stdin(Stdio::null());
        command
            .current_dir(&self.dir)
            .env("CEPH_CONF", self.conf())
            .env_remove("CEPH_ARGS");
        kernel::start_in_new_session(&mut command);
        if let Some(namespace) = &self.site.namespace {
            kernel::start_in_network(&mut command, namespace.try_clone()?);
        }
        Ok(command)
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill().and_then(|()| daemon.wait());
        }
    }
}
