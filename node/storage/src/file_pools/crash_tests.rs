//! Interrupts the life of a pool file at every [`crash_point`](super::crash_point), on real file systems in memory.

use std::cell::Cell;
use std::panic::{catch_unwind, resume_unwind};
use std::process::Command;
use std::time::Duration;

use godwit_testkit::{in_own_process_under, skipped, until_within};

use super::*;
use crate::test_node;

const POOL: PoolId = PoolId::from_bytes([1; 16]);
const SMALL: u64 = 512 << 20;
const LARGE: u64 = 1 << 30;

thread_local! {
    /// How many more points this thread passes before it crashes.
    static REMAINING: Cell<Option<u32>> = const { Cell::new(None) };
}

struct Crashed;

/// Unwinding closes descriptors and skips the handling of errors, as the death of a process does.
pub(super) fn crash_if_due() {
    match REMAINING.take() {
        Some(0) => resume_unwind(Box::new(Crashed)),
        remaining => REMAINING.set(remaining.map(|count| count - 1)),
    }
}

#[derive(Clone, Copy, Debug)]
enum Crash {
    Kill,
    PowerCut,
    /// The host has just committed its journal.
    PowerCutAfterCommit,
}

/// A node whose data directory is an ext4.
struct Host {
    dir: tempfile::TempDir,
    layout: crate::Layout,
    pool: PoolFile,
}

impl Host {
    /// `None` in the process that only starts the test in a mount namespace.
    fn new() -> Option<Self> {
        let probe = "modprobe -qa loop xfs; grep -qw xfs /proc/filesystems && test -w /dev/loop-control && test -w /sys/block \
                     && grep -q ' /dev devtmpfs ' /proc/mounts && unshare -m true";
        if !Command::new("sh")
            .args(["-c", probe])
            .output()
            .unwrap()
            .status
            .success()
        {
            skipped!("needs a kernel with XFS, and access to its loop devices");
            return None;
        }
        if ["mkfs.xfs", "mkfs.ext4"]
            .iter()
            .any(|tool| Command::new(tool).arg("-V").output().is_err())
        {
            skipped!("needs mkfs.xfs and mkfs.ext4");
            return None;
        }
        in_own_process_under(&["unshare", "-m"]).then(|| {
            let (dir, _, layout) = test_node::layout();
            let pool = test_node::open(&layout, b"ca").pool_file(POOL);
            let host = Self { dir, layout, pool };
            host.shell("mount -t tmpfs none $DIR; mkdir $DIR/node; truncate -s 2G $DIR/disk");
            host.shell("mkfs.ext4 -q -N 64 -J size=4 $DIR/disk");
            host.boot();
            host
        })
    }

    fn shell(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        shell
            .env("DIR", self.dir.path())
            .env("POOL", &self.pool.mount_point);
        let output = shell.args(["-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Only a sync commits the journal.
    fn boot(&self) {
        self.shell("mount -o loop,commit=3600 $DIR/disk $DIR/node");
    }

    fn suffer(&self, crash: Crash) {
        let option = match crash {
            Crash::Kill => return,
            Crash::PowerCut => "",
            Crash::PowerCutAfterCommit => "-f",
        };
        self.shell(&format!(
            "mountpoint $DIR/node; xfs_io -xc 'shutdown {option}' $DIR/node; umount -l $DIR/node"
        ));
        until_within(Duration::from_secs(120), "the disk is released", || {
            self.shell("losetup -j $DIR/disk").is_empty()
        });
        self.boot();
    }

    /// Runs `work` up to its crash point `point`. Returns whether it has that many.
    fn interrupt(&self, point: u32, crash: Crash, work: fn(&PoolFile)) -> bool {
        println!("{crash:?} at point {point}");
        REMAINING.set(Some(point));
        let pool = &self.pool;
        let panic = catch_unwind(|| work(pool)).err();
        REMAINING.set(None);
        self.suffer(crash);
        panic
            .inspect(|panic| assert!(panic.is::<Crashed>()))
            .is_some()
    }

    fn scan(&self) -> BTreeSet<PoolId> {
        test_node::open(&self.layout, b"ca").scan_pool_files()
    }

    /// What a new daemon does for a pool of this size.
    fn provide(&self, size: u64) -> u64 {
        self.scan();
        if !self.pool.exists() {
            self.pool.create(size, false).unwrap();
        }
        self.pool.grow(size).unwrap()
    }

    fn write(&self) {
        self.shell("cd $POOL/volumes; echo flushed >data; sync data .");
    }

    /// Checks that the data and the size that a node has reported survive a power cut.
    fn verify(&self, size: u64) {
        self.suffer(Crash::PowerCut);
        self.pool.mount().unwrap();
        assert_eq!(
            self.shell("cd $POOL/volumes; cat data; rm data; sync ."),
            "flushed\n"
        );
        let file = fs::metadata(&self.pool.file).unwrap();
        assert_eq!(
            (file.len(), (file.blocks() * 512) >> 20),
            (size, size >> 20)
        );
        let inner = rustix::fs::statvfs(&self.pool.volumes).unwrap();
        // The rest is the journal.
        assert!(inner.f_blocks * inner.f_frsize > size - (128 << 20));
    }

    /// What a new daemon does for a deleted pool.
    fn delete(&self) {
        if self.scan().contains(&POOL) {
            self.pool.release().unwrap();
        }
        assert_eq!(
            self.shell("find $DIR/node -path '*/pool-files/*'; sync -f $DIR/node"),
            ""
        );
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = unmount(self.dir.path(), UnmountFlags::DETACH);
    }
}

/// Runs `case` with each kind of crash, at each point until it returns `false`.
fn at_every_point(case: fn(&Host, u32, Crash) -> bool) {
    let Some(host) = Host::new() else { return };
    for crash in [Crash::Kill, Crash::PowerCut, Crash::PowerCutAfterCommit] {
        let points = (0..100).take_while(|point| {
            let has_crashed = case(&host, *point, crash);
            host.delete();
            has_crashed
        });
        assert!((2..100).contains(&points.count()));
    }
}

#[test]
fn the_creation_of_a_pool_file_survives_a_crash_at_every_step() {
    at_every_point(|host, point, crash| {
        let has_crashed = host.interrupt(point, crash, |pool| {
            pool.create(SMALL, false).unwrap();
            pool.mount().unwrap();
        });
        assert_eq!(host.provide(SMALL), SMALL);
        host.write();
        host.verify(SMALL);
        has_crashed
    });
}

#[test]
fn a_growth_is_completed_or_taken_back_after_a_crash_at_every_step() {
    at_every_point(|host, point, crash| {
        [SMALL, LARGE].into_iter().all(|wanted| {
            host.delete();
            host.provide(SMALL);
            host.write();
            let has_crashed = host.interrupt(point, crash, |pool| {
                assert_eq!(pool.grow(LARGE).unwrap(), LARGE);
            });
            let size = host.provide(wanted);
            assert!(size == LARGE || has_crashed && size == wanted);
            host.verify(size);
            has_crashed
        })
    });
}

#[test]
fn a_pool_can_be_mounted_after_several_growths_and_a_power_cut() {
    let Some(host) = Host::new() else { return };
    host.provide(SMALL);
    host.write();
    // Empties the journal.
    host.pool.unmount().unwrap();
    for mib in [544, 576, 608, 640] {
        host.provide(mib << 20);
    }
    host.verify(640 << 20);
}

#[test]
fn a_growth_that_is_only_in_the_journal_is_recovered() {
    let Some(host) = Host::new() else { return };
    host.provide(SMALL);
    // Empties the journal.
    host.pool.unmount().unwrap();
    let device = host.pool.mount().unwrap().path();
    allocate::extend(
        &host.pool.open_directory().unwrap(),
        &host.pool.open().unwrap(),
        LARGE,
    )
    .unwrap();
    host.shell(&format!("losetup -c {}", device.display()));
    // Directories go to the new groups. Like a new label, `-m` then journals the superblock again, but does not write it.
    host.shell("cd $POOL; xfs_growfs -d .; mkdir $(seq 9); rmdir $(seq 9); xfs_growfs -m 6 .");
    host.write();
    host.verify(LARGE);
}

#[test]
fn the_deletion_of_a_pool_file_survives_a_crash_at_every_step() {
    at_every_point(|host, point, crash| {
        host.provide(SMALL);
        host.interrupt(point, crash, |pool| pool.release().unwrap())
    });
}

#[test]
fn a_pool_that_broke_while_mounted_is_explained_and_can_be_deleted() {
    let Some(host) = Host::new() else { return };
    host.provide(SMALL);
    host.shell("xfs_io -xc shutdown $POOL");
    assert!(
        host.pool
            .mount()
            .unwrap_err()
            .message
            .contains("has shut down")
    );
    host.delete();

    host.provide(SMALL);
    fs::remove_file(&host.pool.file).unwrap();
    assert!(
        host.pool
            .create(SMALL, false)
            .unwrap_err()
            .message
            .contains("next reboot")
    );
    host.delete();
}
