//! The built-in guest under another hypervisor. This shows that it needs only a standard machine,
//! and that its findings do not depend on our own code.
//!
//! QEMU emulates the CPU, so `/dev/kvm` is not needed. Skipped if QEMU is not installed.
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use godwit_vmm::payload;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::field;

const QEMU: &str = "qemu-system-x86_64";
const PATIENCE: Duration = Duration::from_secs(120);

/// A directory for the files of a test. `None` skips the test.
fn qemu_dir() -> Option<tempfile::TempDir> {
    let found = Command::new(QEMU)
        .arg("--version")
        .stdout(Stdio::null())
        .status()
        .is_ok();
    if !found {
        godwit_testkit::skipped!("{QEMU} is not installed, the payload was not tried under it");
    }
    found.then(|| tempfile::tempdir().unwrap())
}

/// A guest under QEMU; killed when dropped.
struct Guest {
    child: Child,
    lines: Receiver<String>,
    deadline: Instant,
}

impl Guest {
    /// Starts the guest; its kernel image is written to `dir`.
    fn start(dir: &Path, cmdline: &str, args: &[&str]) -> Self {
        let kernel = dir.join("payload.elf");
        fs::write(&kernel, payload::ELF).unwrap();
        let mut child = Command::new(QEMU)
            .args("-accel tcg -m 64 -smp 2 -nodefaults -no-user-config".split(' '))
            .args("-display none -serial stdio -no-reboot -M q35 -kernel".split(' '))
            .arg(kernel)
            .args(["-append", cmdline])
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self {
            child,
            lines,
            deadline: Instant::now() + PATIENCE,
        }
    }

    /// The next line that begins with `start`; panics if the guest ends first.
    fn wait_for(&self, start: &str) -> String {
        let mut seen = Vec::new();
        loop {
            let left = self.deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) if line.starts_with(start) => return line,
                Ok(line) => seen.push(line),
                Err(error) => panic!("{error} before a line {start:?}; instead {seen:#?}"),
            }
        }
    }

    /// Ends QEMU, which first completes the disk requests that are in flight.
    fn terminate(self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.finish();
    }

    /// All lines until QEMU ends.
    fn finish(mut self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            let left = self.deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) => lines.push(line),
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
                Err(mpsc::RecvTimeoutError::Timeout) => panic!("no end after {lines:#?}"),
            }
        }
        assert!(self.child.wait().unwrap().success());
        lines
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn with<'a>(lines: &'a [String], start: &str) -> Vec<&'a String> {
    lines
        .iter()
        .filter(|line| line.starts_with(start))
        .collect()
}

#[test]
fn it_says_who_it_is_beats_and_powers_off() {
    let Some(dir) = qemu_dir() else { return };
    let lines = Guest::start(dir.path(), "heartbeat=50 for=200 nonsense=1", &[]).finish();
    assert!(
        lines[0].starts_with("godwit-payload version=1 cpus=2 memory_bytes="),
        "{lines:?}"
    );
    let memory = field(&lines[0], "memory_bytes");
    assert!(((60 << 20)..=(64 << 20)).contains(&memory), "{memory}");
    assert_eq!(with(&lines, "error"), ["error option=nonsense=1"]);
    assert_eq!(with(&lines, "smp"), ["smp online=2"]);
    assert_eq!(lines.last().unwrap(), "end how=poweroff");

    // Without a time limit, because the guest skips the beats for which it gets no CPU time.
    let guest = Guest::start(dir.path(), "heartbeat=50", &[]);
    let beats: Vec<_> = (0..10).map(|_| guest.wait_for("heartbeat")).collect();
    for (seq, beat) in (1..).zip(&beats) {
        assert_eq!(field(beat, "seq"), seq);
    }
    let times: Vec<_> = beats.iter().map(|beat| field(beat, "time_ns")).collect();
    assert!(times.is_sorted_by(|a, b| a < b), "{times:?}");
    // A late beat can come just before a punctual one, but none comes before its turn.
    for (periods, &time) in (0..).zip(&times) {
        assert!(time >= periods * 50_000_000, "{times:?}");
    }
}

#[test]
fn a_page_changed_behind_its_back_is_found_and_no_other() {
    const MEMORY: u64 = 64 << 20;
    let Some(dir) = qemu_dir() else { return };
    let memory = dir.path().join("memory");
    let backend = format!(
        "memory-backend-file,id=m,size=64M,share=on,mem-path={}",
        memory.display()
    );
    let args = ["-object", &backend, "-machine", "memory-backend=m"];
    let guest = Guest::start(dir.path(), "check=8M,rate:1,cpu:all every=100", &args);
    guest.wait_for("check id=0 cpu=0 filled");
    guest.wait_for("check id=0 cpu=1 pages=1024");
    // The checked region is near the end of memory, in the part of the last worker.
    let at = MEMORY - (3 << 20);
    let file = File::options()
        .read(true)
        .write(true)
        .open(&memory)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at + 1234).unwrap();
    file.write_all_at(&[!byte[0]], at + 1234).unwrap();
    let wrong = guest.wait_for("check wrong");
    assert!(
        wrong.starts_with(&format!("check wrong gpa={at:#x} what=checksum ")),
        "{wrong}"
    );
    let count = |line: String| field(&line, "wrong");
    assert_eq!(count(guest.wait_for("check id=0 cpu=1 pages")), 1);
    assert_eq!(count(guest.wait_for("check id=0 cpu=0 pages")), 0);
    assert_eq!(
        count(guest.wait_for("check id=0 cpu=1 pages")),
        1,
        "put right, so counted once"
    );
}

#[test]
fn memory_is_dirtied_at_the_rate_asked_for() {
    let Some(dir) = qemu_dir() else { return };
    let line = "dirty=4M,rate:500,theta:0.9,entropy:50 regs=cpu:0";
    let guest = Guest::start(dir.path(), line, &[]);
    guest.wait_for("dirty id=0 cpu=1 filled=1024");
    for _ in 0..2 {
        let report = guest.wait_for("dirty id=0 cpu=1 pages");
        // A busy machine may make the guest slower than asked for, but never faster.
        assert!((1..=510).contains(&field(&report, "rate")), "{report}");
    }
    assert_eq!(field(&guest.wait_for("regs id=1 cpu=0"), "wrong"), 0);
}

#[test]
fn a_second_boot_finds_what_the_first_wrote_and_a_hole_where_one_was_made() {
    let Some(dir) = qemu_dir() else { return };
    let disk = dir.path().join("disk");
    File::create(&disk).unwrap().set_len(1 << 20).unwrap();
    let drive = format!("file={},if=none,id=d,format=raw", disk.display());
    let args = [
        "-drive",
        &drive,
        "-device",
        "virtio-blk-pci,drive=d,disable-legacy=on",
    ];
    let guest = Guest::start(dir.path(), "blk=rate:100,flush:20", &args);
    assert_eq!(
        guest.wait_for("blk-verify"),
        "blk-verify device=0 blocks=256 last=0 complete=0 empty=256 bad=0 run=0"
    );
    // Until it has begun to overwrite its blocks.
    let written = loop {
        let report = guest.wait_for("blk writes");
        if field(&report, "last") > 256 {
            break report;
        }
    };
    guest.terminate();
    let acknowledged = field(&written, "last");
    assert!(field(&written, "verified") > 0, "{written}");
    for key in ["lost", "repeated", "errors"] {
        assert_eq!(field(&written, key), 0, "{written}");
    }
    let durable = field(&written, "durable");
    assert!(durable > 0 && durable <= acknowledged, "{written}");

    let verify = |why: &str| {
        let lines = Guest::start(dir.path(), "blk=mode:verify end=poweroff", &args).finish();
        let found = with(&lines, "blk-verify").first().expect(why).to_string();
        (
            field(&found, "last"),
            field(&found, "complete"),
            field(&found, "bad"),
        )
    };
    let (last, complete, bad) = verify("the second boot's verdict");
    assert!(
        last >= acknowledged && complete == last && bad == 0,
        "{last} {complete} {bad}"
    );

    // Undo write 7 and tear write 8.
    let file = File::options().write(true).open(&disk).unwrap();
    file.write_all_at(&[0; 4096], 7 * 4096).unwrap();
    file.write_all_at(&[0; 512], 8 * 4096 + 512).unwrap();
    let (after, complete, bad) = verify("the third boot's verdict");
    // The newest writes may have been in those two blocks.
    let newest = (1..=last).rfind(|write| !matches!(write % 256, 7 | 8));
    assert_eq!((Some(after), complete, bad), (newest, 6, 1));
}

#[test]
fn entropy_is_read_and_a_missing_device_is_named() {
    let Some(dir) = qemu_dir() else { return };
    let args = [
        "-device",
        "pcie-root-port,id=below,slot=1",
        "-device",
        "virtio-rng-pci,bus=below",
    ];
    let lines = Guest::start(dir.path(), "rng=bytes:9000 net blk end=reset", &args).finish();
    let rng = with(&lines, "rng");
    assert_eq!(rng.len(), 1, "{lines:#?}");
    assert_eq!(field(rng[0], "bytes"), 9_000);
    assert!(rng[0].contains("check=ok"), "{rng:?}");
    let errors = with(&lines, "error");
    assert_eq!(
        errors,
        [
            "error workload=net reason=no-device",
            "error workload=blk reason=no-device"
        ]
    );
    assert_eq!(lines.last().unwrap(), "end how=reset");
}

#[test]
fn a_fault_is_reported_with_its_address() {
    let Some(dir) = qemu_dir() else { return };
    let guest = Guest::start(dir.path(), "end=fault", &[]);
    let fault = guest.wait_for("fault vector=14");
    assert!(fault.contains(" addr=0x7f00dead0000 error=0x6 "), "{fault}");
    assert!(fault.contains(" cs=0x23 cpu=0"), "{fault}");
}
