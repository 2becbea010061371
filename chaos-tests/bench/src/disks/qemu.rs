//! QEMU's side: `blockdev-mirror` to another QEMU's NBD server, over TLS.
//!
//! Use the QEMU that the benchmark downloads. With QEMU 7.2, concurrent requests to the NBD server stall for 50 ms or more.

use std::fs::{self, File};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::super::guests::{BenchGuest, QemuMachine};
use super::super::hosts::Host;
use super::super::migrate::{End, credentials};
use super::super::nodes::SHORT;
use super::super::qmp::Qmp;
use super::super::{Bench, BenchError, Peer, Program, failed, image};
use super::cluster::{MIGRATION_TIMEOUT_S, Nodes};
use super::{MEMORY_MIB, Shape, fill};

/// The address of node `b`, which exists only in the benchmark's namespaces.
const TARGET: &str = "203.0.113.11";
const POLL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(MIGRATION_TIMEOUT_S);
pub(super) const MIRROR: &str = "QEMU write-blocking mirror, TLS";

/// A QEMU process whose guest has one disk, the block node `root`.
pub(super) struct Qemu {
    pub(super) program: Program,
    qmp: Qmp,
}

impl Qemu {
    /// A source starts paused, and a target waits for a migration. `drive` has options of `-drive`.
    pub(super) fn start(
        bench: &Bench,
        peer: &Peer,
        host: &Host,
        end: End,
        drive: &str,
        cmdline: &str,
    ) -> Result<Self, BenchError> {
        let guest = BenchGuest {
            memory_mib: MEMORY_MIB,
            ..BenchGuest::new(&image::payload(bench)?, cmdline)
        };
        let qemu = guest.qemu(peer, QemuMachine::Q35, "threads");
        let socket = bench.file(&format!("{end:?}.qmp"));
        let _ = fs::remove_file(&socket);
        let mut command = host.wrap(&qemu);
        command.args([
            "-qmp",
            &format!("unix:{},server=on,wait=off", socket.display()),
        ]);
        command.args(["-object", &credentials(bench, end)?]);
        command.args([
            "-drive",
            &format!("if=none,id=disk,node-name=root,format=raw,{drive}"),
        ]);
        command.args(["-object", "iothread,id=io"]);
        command.args(["-device", "virtio-blk-pci,addr=2,drive=disk,iothread=io"]);
        match end {
            End::Source => command.arg("-S"),
            End::Target => command.args(["-incoming", "defer"]),
        };
        let mut program = Program::start("QEMU", &mut command)?;
        match Qmp::connect(&socket) {
            Ok(qmp) => Ok(Self { program, qmp }),
            // Its own message names the cause.
            Err(error) => Err(program.finish(POLL).err().unwrap_or(error)),
        }
    }

    pub(super) fn boot(&mut self) -> Result<(), BenchError> {
        // qboot assigns no BARs, and SeaBIOS takes seconds on hosts that emulate real mode. These are BARs 1 (MSI-X) and 4
        // (virtio) of slot 2, written through the PCI configuration ports.
        for write in [
            "0xcf8 0x80001014",
            "0xcfc 0xfe004000",
            "0xcf8 0x80001020",
            "0xcfc 0xfe000000",
        ] {
            let line = json!({ "command-line": format!("o /w {write}") });
            self.qmp.run("human-monitor-command", &line)?;
        }
        self.qmp.run("cont", &json!({})).map(drop)
    }

    /// Runs the guest, and returns the report of its `blk-bench` workload.
    pub(super) fn benchmark(&mut self) -> Result<String, BenchError> {
        self.boot()?;
        Ok(self.program.line("blk-bench", SHORT)?.1)
    }

    fn until(&mut self, query: &str, is_done: impl Fn(&Value) -> bool) -> Result<(), BenchError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let state = self.qmp.run(query, &json!({}))?;
            if is_done(&state) {
                return Ok(());
            }
            if state["status"] == "failed" || state == json!([]) || Instant::now() > deadline {
                return Err(BenchError::Peer(format!("{query}: {state}")));
            }
            sleep(POLL);
        }
    }

    /// Starts a mirror job with these `options`, and waits until the target is in sync.
    fn mirror_to(&mut self, target: &mut Self, mut options: Value) -> Result<(), BenchError> {
        let address = json!({ "type": "inet", "data": { "host": TARGET, "port": "10809" } });
        target.qmp.run(
            "nbd-server-start",
            &json!({ "addr": address, "tls-creds": "tls" }),
        )?;
        let export = json!({
            "type": "nbd", "id": "export", "node-name": "root", "writable": true,
        });
        target.qmp.run("block-export-add", &export)?;
        let client = json!({
            "driver": "nbd", "node-name": "remote", "export": "root", "tls-creds": "tls",
            "server": { "type": "inet", "host": TARGET, "port": "10809" },
        });
        self.qmp.run("blockdev-add", &client)?;
        options["device"] = "disk".into();
        options["target"] = "remote".into();
        self.qmp.run("blockdev-mirror", &options)?;
        self.until_mirrored()
    }

    fn until_mirrored(&mut self) -> Result<(), BenchError> {
        self.until("query-block-jobs", |jobs| jobs[0]["ready"] == true)
    }
}

/// A disk file on each of the two hosts. They are deleted with the nodes.
pub(super) struct Mirror<'a> {
    bench: &'a Bench,
    peer: &'a Peer,
    nodes: &'a Nodes,
    shape: Shape,
}

impl<'a> Mirror<'a> {
    /// Fills the files at these `ends`. `None` without QEMU.
    pub(super) fn new(
        bench: &'a Bench,
        nodes: &'a Nodes,
        shape: Shape,
        ends: &[End],
    ) -> Result<Option<Self>, BenchError> {
        let Some(peer) = &bench.peer else {
            return Ok(None);
        };
        let mirror = Self {
            bench,
            peer,
            nodes,
            shape,
        };
        for &end in ends {
            mirror.clear(end)?;
            fill(&mirror.file(end), shape.data_mib)?;
        }
        Ok(Some(mirror))
    }

    pub(super) fn start(&self, end: End, cmdline: &str) -> Result<Qemu, BenchError> {
        let drive = format!("cache=writeback,file={}", self.file(end).display());
        let host = &self.nodes.0.nodes[end as usize];
        Qemu::start(self.bench, self.peer, host, end, &drive, cmdline)
    }

    /// Runs a `blk-bench` workload on a write-blocking mirror, and returns its report. The mirror does not forward flushes.
    pub(super) fn benchmark(&self, cmdline: &str) -> Result<String, BenchError> {
        self.nodes.settle();
        let (mut target, mut source) = (
            self.start(End::Target, cmdline)?,
            self.start(End::Source, cmdline)?,
        );
        let options = json!({ "sync": "none", "copy-mode": "write-blocking", "granularity": 4096 });
        source.mirror_to(&mut target, options)?;
        let line = source.benchmark()?;
        // After a failed job, the guest would have written only to the source.
        source.until_mirrored()?;
        Ok(line)
    }

    /// Empties the file at one end.
    pub(super) fn clear(&self, end: End) -> Result<(), BenchError> {
        let cleared =
            File::create(self.file(end)).and_then(|file| file.set_len(self.shape.size_mib << 20));
        cleared.map_err(failed("create a disk"))
    }

    /// Starts a target, mirrors the disk, and then migrates memory. Returns the target once it runs the guest.
    pub(super) fn migrate(
        &self,
        source: &mut Qemu,
        cmdline: &str,
        copy_mode: &str,
    ) -> Result<Qemu, BenchError> {
        let mut target = self.start(End::Target, cmdline)?;
        let options = json!({ "sync": "full", "copy-mode": copy_mode });
        source.mirror_to(&mut target, options)?;
        let parameters = json!({ "tls-creds": "tls", "max-bandwidth": 1_u64 << 40 });
        let uri = json!({ "uri": format!("tcp:{TARGET}:4444") });
        target.qmp.run("migrate-set-parameters", &parameters)?;
        target.qmp.run("migrate-incoming", &uri)?;
        let pause = json!([{ "capability": "pause-before-switchover", "state": true }]);
        source.qmp.run(
            "migrate-set-capabilities",
            &json!({ "capabilities": pause }),
        )?;
        source.qmp.run("migrate-set-parameters", &parameters)?;
        source.qmp.run("migrate", &uri)?;
        source.until("query-migrate", |info| info["status"] == "pre-switchover")?;
        // Canceling a job that is ready completes the copy.
        source
            .qmp
            .run("block-job-cancel", &json!({ "device": "disk" }))?;
        source.until("query-block-jobs", |jobs| jobs[0].is_null())?;
        source
            .qmp
            .run("blockdev-del", &json!({ "node-name": "remote" }))?;
        target.qmp.run("nbd-server-stop", &json!({}))?;
        source
            .qmp
            .run("migrate-continue", &json!({ "state": "pre-switchover" }))?;
        target.until("query-status", |info| info["running"] == true)?;
        Ok(target)
    }

    fn file(&self, end: End) -> std::path::PathBuf {
        self.nodes.0.lab.data_dirs()[end as usize].join("qemu.raw")
    }
}
