//! A guest stamps its shared disk with the number of its boot and a counter, and the process that runs it stamps its
//! lease beside that with its epoch and another: whoever reads the disk sees which of two that run at once wrote, whatever
//! daemons and processes believe.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::cluster::DiskLease;
use godwit_proto::record::Record;
use rustix::process::{Signal, kill_process};

use super::Cluster;
use super::volume_safety::assert_no_write_lost;
use crate::support::Background;

const STAMPS: &str = "heartbeat=1000 every=200 blk=rate:400,size:1M,flush:16";
const BLOCK_BYTES: u64 = 4096;
const BLOCKS: usize = 256;
/// First word of a block that the guest wrote (`vmm/payload/src/logic/block.rs`).
const MAGIC: u64 = 0x676f_6477_6974_0002;
const LOOK: Duration = Duration::from_millis(2);

/// What a block says: the boot that wrote it, and the how-manieth write it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Stamp {
    boot: u64,
    number: u64,
}

/// What was seen on a disk.
#[derive(Debug)]
struct Seen {
    blocks: Vec<Stamp>,
    /// The newest, and when it came.
    newest: Stamp,
    since: Instant,
    /// Stamps that an older guest set after a newer one had begun, or that went back.
    wrong: Vec<String>,
    /// What runners wrote beside the disk, in the guest's lease: epoch and counter.
    leases: Vec<(u64, u64)>,
}

impl Seen {
    fn nothing() -> Self {
        Self {
            blocks: vec![Stamp::default(); BLOCKS],
            newest: Stamp::default(),
            since: Instant::now(),
            wrong: Vec::new(),
            leases: Vec::new(),
        }
    }

    /// Whoever runs the guest stamps its lease with its epoch, and counts.
    fn look_at_lease(&mut self, pool: &Path) {
        let Some(lease) = lease_in(pool) else {
            return;
        };
        let now = (lease.owner.epoch.get(), lease.counter);
        let last = self.leases.last().copied();
        if last == Some(now) {
            return;
        }
        // A write of who gave the guest up may land after the first one of who has it now; not a second one.
        let mut before = self.leases.iter().rev();
        let older = |(epoch, _): &&(u64, u64)| *epoch == now.0;
        let newer = self.leases.iter().any(|(epoch, _)| *epoch > now.0);
        if newer && before.next().is_some_and(|last| older(&last)) {
            let text = format!("the lease is {now:?} after {:?}", self.leases);
            self.wrong.push(text);
        }
        self.leases.push(now);
    }

    fn look(&mut self, disk: &File) {
        let newest_before = self.newest;
        for index in 0..BLOCKS {
            let stamp = read(disk, index);
            let known = self.blocks[index];
            if stamp == known {
                continue;
            }
            self.blocks[index] = stamp;
            // The first writes of a boot may repeat numbers that the last one did not see acknowledged.
            if stamp < known || stamp.boot < newest_before.boot {
                let text =
                    format!("block {index}: {stamp:?} after {known:?}, newest {newest_before:?}");
                self.wrong.push(text);
            }
            if stamp > self.newest {
                (self.newest, self.since) = (stamp, Instant::now());
            }
        }
    }
}

/// The lease of the only guest with a disk in a pool; `None` while it is written.
pub(super) fn lease_in(pool: &Path) -> Option<DiskLease> {
    let mut files = std::fs::read_dir(pool.join("leases")).ok()?.flatten();
    let block = std::fs::read(files.next()?.path()).ok()?;
    let length = u32::from_le_bytes(block.get(..4)?.try_into().ok()?);
    DiskLease::decode(block.get(4..)?.get(..usize::try_from(length).ok()?)?).ok()
}

fn read(disk: &File, index: usize) -> Stamp {
    let mut words = [0_u8; 40];
    disk.read_exact_at(&mut words, index as u64 * BLOCK_BYTES)
        .unwrap();
    let word = |at: usize| u64::from_le_bytes(words[8 * at..8 * at + 8].try_into().unwrap());
    if word(0) != MAGIC {
        return Stamp::default();
    }
    Stamp {
        boot: word(3),
        number: word(2),
    }
}

/// A thread that watches a disk.
struct Reader {
    seen: Arc<Mutex<Seen>>,
    _thread: Background,
}

impl Reader {
    fn of(pool: &Path) -> Self {
        let pool = pool.to_owned();
        let disk = File::open(volume_in(&pool)).unwrap();
        let seen = Arc::new(Mutex::new(Seen::nothing()));
        let told = seen.clone();
        let _thread = Background::start(move |is_over| {
            while !is_over.load(Ordering::Acquire) {
                let mut seen = told.lock().unwrap();
                seen.look(&disk);
                seen.look_at_lease(&pool);
                drop(seen);
                thread::sleep(LOOK);
            }
        });
        Self { seen, _thread }
    }

    fn newest(&self) -> Stamp {
        self.seen.lock().unwrap().newest
    }

    /// The epochs under which the guest's lease was renewed in its pool.
    fn epochs(&self) -> Vec<u64> {
        let seen = self.seen.lock().unwrap();
        let epochs: BTreeSet<_> = seen.leases.iter().map(|(epoch, _)| *epoch).collect();
        epochs.into_iter().collect()
    }
}

/// The only volume in a pool.
fn volume_in(pool: &Path) -> PathBuf {
    let files = std::fs::read_dir(pool).unwrap().flatten();
    // The other file is the pool's mark.
    let mut volumes = files
        .filter(|file| file.file_type().unwrap().is_file() && file.path().extension().is_none());
    volumes.next().expect("a volume").path()
}

#[test]
fn a_shared_disk_is_never_written_by_two_whatever_fails() {
    let mut cluster = Cluster::with_short_leases(3);
    let pool = cluster.create_on_shared_disk("db", STAMPS);
    let mut home = cluster.until_running(0, "db");
    let reader = Reader::of(&pool);
    let goes_on = |cluster: &Cluster, boot: u64| {
        let from = reader.newest();
        cluster.until(&format!("boot {boot} writes"), |_| {
            let newest = reader.newest();
            newest.boot == boot && newest.number > from.number + 100
        });
    };
    // Who has just taken the guest over runs it on its node's lease, and stamps the one on the disk a little later.
    let is_stamped_by = |cluster: &Cluster, runners: usize| {
        cluster.until(&format!("runner {runners} stamps the lease"), |_| {
            reader.epochs().len() >= runners
        });
    };
    goes_on(&cluster, 1);
    is_stamped_by(&cluster, 1);

    // It is moved, and moved back.
    for (target, runners) in [((home + 1) % 3, 2), (home, 3)] {
        cluster.migrate(0, "db", target);
        goes_on(&cluster, 1);
        is_stamped_by(&cluster, runners);
    }

    // Its daemon is killed; a new one finds it.
    cluster.kill(home);
    goes_on(&cluster, 1);
    cluster.start(home);
    cluster.until_ready(home);
    goes_on(&cluster, 1);
    let guest = cluster.vm(home, "db");
    let epoch = guest["epoch"].as_u64();
    assert!(epoch.is_some(), "{guest}");

    // Daemon and guest stand still until others take over. They cannot as long as it has the disk open, for
    // the file is locked; once it goes on, it finds that it may not write.
    let stopped = cluster.process_ids(home);
    cluster.signal(home, Signal::STOP);
    for process in &stopped {
        kill_process(*process, Signal::STOP).unwrap();
    }
    let other = (home + 1) % 3;
    cluster.until("somebody else was to run it", |cluster| {
        let guest = cluster.try_vm(other, "db");
        // Between its failed starts elsewhere the VM has no epoch, and a slow poll can miss every start.
        guest["id"].is_string() && guest["epoch"].as_u64() != epoch
    });
    for process in &stopped {
        kill_process(*process, Signal::CONT).unwrap();
    }
    cluster.signal(home, Signal::CONT);
    goes_on(&cluster, 2);
    is_stamped_by(&cluster, 4);
    home = cluster.until_running(0, "db");

    // Both are killed, the daemon first, so that it does not restart the guest.
    cluster.kill(home);
    cluster.kill_guests(home);
    goes_on(&cluster, 3);
    is_stamped_by(&cluster, 5);

    assert_eq!(reader.seen.lock().unwrap().wrong, Vec::<String>::new());
    let logs = String::from_iter((0..3).flat_map(|node| cluster.serial_logs(node)));
    let reports = logs.lines().filter(|line| line.starts_with("blk writes="));
    let reports = Vec::from_iter(reports);
    assert!(!reports.is_empty(), "the guest said nothing of its disk");
    reports.into_iter().for_each(assert_no_write_lost);
}

#[test]
fn who_writes_after_a_newer_guest_began_is_seen() {
    let disk = tempfile::tempfile().unwrap();
    disk.set_len(BLOCKS as u64 * BLOCK_BYTES).unwrap();
    let write = |boot: u64, number: u64| {
        let index = number % BLOCKS as u64;
        let words = [MAGIC, index, number, boot, 0];
        let bytes: Vec<_> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        disk.write_all_at(&bytes, index * BLOCK_BYTES).unwrap();
    };
    let mut seen = Seen::nothing();
    let mut then = |boot, number| {
        write(boot, number);
        seen.look(&disk);
        seen.wrong.len()
    };
    assert_eq!(then(1, 1), 0);
    assert_eq!(then(1, 2), 0);
    // The one that took over does again what may have been under way.
    assert_eq!(then(2, 2), 0);
    assert_eq!(then(2, 3), 0);
    assert_eq!(then(1, 4), 1, "the older one goes on");
    assert_eq!(then(2, 5), 1);
    assert_eq!(then(2, 5 - 3), 1, "nothing new");
    assert_eq!(then(2, 5 + BLOCKS as u64), 1);
    assert_eq!(then(2, 5), 2, "a write of before");
}
