//! A Ceph cluster on the loopback interface of a network namespace, with one RBD image that QEMU uses.

use std::fs;
use std::process::Command;
use std::time::Duration;

use godwit_chaos_tests::nested::external;
use tempfile::TempDir;

use super::super::hosts::{Host, failed};
use super::super::migrate::End;
use super::super::{Bench, BenchError, Peer, Program};
use super::qemu::Qemu;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Where the OSDs keep their data.
#[derive(Clone, Copy)]
pub(super) enum Store {
    /// Two replicas in files, which is as durable as a replicated volume.
    Disk,
    /// One replica in memory: a lower bound for Ceph's latency.
    Memory,
}

/// Dropping it kills the daemons, and then deletes their files.
pub(super) struct Ceph {
    daemons: Vec<Program>,
    host: Host,
    dir: TempDir,
    peer: Peer,
}

impl Ceph {
    /// `None` if Ceph or QEMU is not installed.
    pub(super) fn start(bench: &Bench, store: Store, mib: u64) -> Result<Option<Self>, BenchError> {
        let has_ceph = external::run(Command::new("ceph-osd").arg("--version"), TIMEOUT).is_ok();
        let Some(peer) = Peer::installed().filter(|_| has_ceph) else {
            eprintln!(
                "bench: NO BASELINE: install ceph-mon, ceph-osd, ceph-common, qemu-system-x86 and qemu-block-extra"
            );
            return Ok(None);
        };
        let (backend, osds) = match store {
            Store::Disk => ("bluestore", 2),
            Store::Memory => ("memstore", 1),
        };
        let unwritable = failed("create Ceph's files");
        let dir = tempfile::tempdir_in(&bench.folder).map_err(&unwritable)?;
        let path = dir.path().display();
        let config = format!(
            "[global]
fsid = 676f6477-6974-4000-8000-62656e636800
mon host = v2:127.0.0.1:3300
public addr = 127.0.0.1
auth cluster required = none
auth service required = none
auth client required = none
run dir = {path}
crash dir = {path}
admin socket =
log file = {path}/$name.log
mon data = {path}/$name
mon cluster log file = {path}/cluster.log
mon data avail crit = 0
osd data = {path}/$name
osd objectstore = {backend}
bluestore block size = 4294967296
osd pool default size = {osds}
osd crush chooseleaf type = 0
"
        );
        fs::write(dir.path().join("ceph.conf"), config).map_err(&unwritable)?;
        let mut ceph = Self {
            daemons: Vec::new(),
            host: Host::new()?,
            dir,
            peer,
        };
        ceph.start_daemon("mon", "a")?;
        for _ in 0..osds {
            let id = ceph.run("ceph osd create")?;
            ceph.start_daemon("osd", id.trim())?;
        }
        ceph.run("ceph osd pool create rbd 8")?;
        ceph.run("rbd pool init rbd")?;
        // Without an exclusive lock, a turn need not wait for the lock of the previous turn's QEMU.
        let options = "--thick-provision --no-progress --image-feature layering";
        ceph.run(&format!("rbd create disk --size {mib} {options}"))?;
        Ok(Some(ceph))
    }

    /// Runs a `blk-bench` workload, and returns its report.
    pub(super) fn benchmark(&self, bench: &Bench, cmdline: &str) -> Result<String, BenchError> {
        let drive = format!(
            "cache=none,file=rbd:rbd/disk:conf={}/ceph.conf",
            self.dir.path().display()
        );
        Qemu::start(bench, &self.peer, &self.host, End::Source, &drive, cmdline)?.benchmark()
    }

    fn start_daemon(&mut self, kind: &str, id: &str) -> Result<(), BenchError> {
        fs::create_dir(self.dir.path().join(format!("{kind}.{id}")))
            .map_err(failed("create Ceph's files"))?;
        self.run(&format!("ceph-{kind} --id {id} --mkfs"))?;
        let mut command = self.command(&format!("ceph-{kind} --id {id} -f"));
        self.daemons.push(Program::start("Ceph", &mut command)?);
        Ok(())
    }

    fn run(&self, line: &str) -> Result<String, BenchError> {
        Ok(external::run(&mut self.command(line), TIMEOUT)?)
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = self.host.command(words.next().unwrap_or_default());
        command
            .args(words)
            .env("CEPH_CONF", self.dir.path().join("ceph.conf"));
        command
    }
}
