use std::fs::File;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use godwit_proto::process::DeviceStats;
use godwit_testkit::until;

use super::*;
use crate::devices::state_disk::testing::config;
use crate::devices::virtio::block::{Block, BlockConfig, CacheMode, DiskMirror};
use crate::opened::OpenedFiles;

const PROGRAM: u8 = 0x10;
const READ_ARRAY: u8 = 0xff;

fn flash_on(config: &BlockConfig) -> Arc<VariableFlash> {
    flash_of(&Block::open(config, &OpenedFiles::default()).unwrap())
}

fn flash_of(disk: &Block) -> Arc<VariableFlash> {
    Arc::new(VariableFlash::new(Some(StateDisk {
        content: disk.content(),
        fence: Arc::default(),
    })))
}

fn flash(path: &Path) -> Arc<VariableFlash> {
    flash_on(&config(path))
}

/// A file of 1 MiB of zeros.
fn empty(dir: &tempfile::TempDir) -> PathBuf {
    let path = dir.path().join("variables");
    File::create(&path).unwrap().set_len(1 << 20).unwrap();
    path
}

fn set(flash: &VariableFlash, offset: u64, value: u8) {
    for cycle in [PROGRAM, value, READ_ARRAY] {
        flash.write(offset, &[cycle]);
    }
}

fn stored(path: &Path, offset: u64) -> u8 {
    let mut data = [0];
    let read = File::open(path).unwrap().read_exact_at(&mut data, offset);
    read.unwrap();
    data[0]
}

fn seen(flash: &VariableFlash, offset: u64) -> u8 {
    let mut data = [0];
    flash.read(offset, &mut data);
    data[0]
}

#[test]
fn each_change_is_in_the_file_at_once_and_the_next_guest_finds_it() {
    let dir = tempfile::Builder::new().tempdir_in(".").unwrap();
    for cache in [CacheMode::Host, CacheMode::Direct] {
        let path = empty(&dir);
        let config = BlockConfig {
            cache,
            ..config(&path)
        };
        let first = flash_on(&config);
        first.load(path.clone()).unwrap();
        first.begin(None);
        first.resume().unwrap();
        first.end();
        let content = std::fs::read(&path).unwrap();
        assert_eq!(content.len(), 1 << 20);
        assert!(content.starts_with(&store::without_variables()));
        set(&first, 0x5123, 7);
        assert_eq!(stored(&path, 0x5123), 7);
        drop(first);

        let second = flash_on(&config);
        second.load(path.clone()).unwrap();
        second.begin(None);
        assert_eq!(seen(&second, 0x5123), 7);
    }
}

#[test]
fn a_file_that_could_not_be_written_gets_everything_later() {
    let dir = tempfile::tempdir().unwrap();
    let path = empty(&dir);
    let flash = flash(&path);
    flash.begin(None);
    flash.pause();
    let fence = &flash.file.as_ref().unwrap().fence;
    fence.set(Some(Duration::ZERO));
    set(&flash, 0x5000, 7);
    flash.pause();
    assert_eq!(stored(&path, 0x5000), 0xff, "the guest is another's");
    assert!(fence.is_stalled());
    fence.set(None);
    set(&flash, 0x9000, 8);
    assert_eq!((stored(&path, 0x5000), stored(&path, 0x9000)), (7, 8));
}

#[test]
fn an_io_error_stops_the_guest_until_its_change_is_saved() {
    let dir = tempfile::tempdir().unwrap();
    let path = empty(&dir);
    let flash = flash_on(&BlockConfig {
        read_only: true,
        ..config(&path)
    });
    flash.begin(None);
    set(&flash, 0x5000, 7);
    flash.pause();
    assert_eq!(seen(&flash, 0x5000), 7);
    assert_eq!(stored(&path, 0x5000), 0);
    assert!(flash.chip().unsaved.contains(&5));
    assert!(is_stalled(&flash));
    let shows = |errno: i32| {
        let counter = (DeviceStats::BLOCKING_ERRNO, u64::from(errno.unsigned_abs()));
        flash.counters().unwrap().contains(&counter)
    };
    assert!(shows(libc::EBADF));

    let other = tempfile::tempdir().unwrap();
    let path = empty(&other);
    let working = File::options().read(true).write(true).open(&path).unwrap();
    let content = &flash.file.as_ref().unwrap().content;
    content.replace_file(&working).unwrap();
    flash.pause();
    assert_eq!(stored(&path, 0x5000), 7);
    assert!(!is_stalled(&flash) && shows(0));
}

#[test]
fn a_restored_state_replaces_an_older_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = empty(&dir);
    let flash = flash(&path);
    flash.begin(None);
    set(&flash, 0x5000, 7);
    let state = flash.save();
    set(&flash, 0x5000, 8);
    set(&flash, 0x6000, 8);
    flash.restore(&state).unwrap();
    assert_eq!(stored(&path, 0x5000), 8, "it does not run yet");
    flash.resume().unwrap();
    flash.end();
    assert_eq!((stored(&path, 0x5000), stored(&path, 0x6000)), (7, 0xff));
}

#[test]
fn a_new_flash_has_the_variables_that_come_with_the_firmware() {
    let mut own = store::without_variables();
    own[0x5000] = 7;
    let flash = VariableFlash::new(None);
    flash.begin(Some(&own));
    assert_eq!(seen(&flash, 0x5000), 7);
    set(&flash, 0x5000, 8);
    flash.begin(Some(&own));
    assert_eq!(seen(&flash, 0x5000), 8, "a reset keeps them");
}

#[test]
fn a_file_of_another_size_or_content_is_refused_with_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("variables");
    let refused = || flash(&path).load(path.clone()).unwrap_err().to_string();
    File::create(&path).unwrap().set_len(64 << 10).unwrap();
    assert!(refused().contains("truncate -s 1M"));
    std::fs::write(&path, vec![b'x'; 1 << 20]).unwrap();
    assert!(refused().contains("data other than"));
    // A power cut while the first block was written.
    let mut cut = store::without_variables();
    cut[30..PAGE].fill(0xff);
    std::fs::write(&path, cut).unwrap();
    flash(&path).load(path.clone()).unwrap();
}

/// Completes no flush while it is set, as when the target's replica has failed in the handover window.
#[derive(Debug, Default)]
struct Blockable(AtomicBool);

impl DiskMirror for Blockable {
    fn reread(&self, _: Range<u64>, _: &dyn Fn() -> bool) -> Option<io::Result<Vec<u8>>> {
        None
    }
    fn bypass(&self, _: &[Range<u64>]) -> Option<Arc<()>> {
        (!self.is_blocked()).then(Arc::default)
    }

    fn max_write_bytes(&self) -> u64 {
        u64::MAX
    }

    fn write(&self, _: u64, _: Vec<u8>, _: &dyn Fn() -> bool) -> Option<io::Result<()>> {
        Some(Ok(()))
    }

    fn zero(&self, _: Range<u64>, _: &dyn Fn() -> bool) -> Option<io::Result<()>> {
        None
    }

    fn flush(&self, _: &dyn Fn() -> bool) -> Option<u64> {
        None
    }

    fn synced(&self, _: u64) {}

    fn flushed(&self) -> u64 {
        0
    }

    fn completions(&self) -> BorrowedFd<'_> {
        unreachable!("the flash polls")
    }

    fn failed(&self, _: &io::Error) -> bool {
        false
    }

    fn is_blocked(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

fn is_stalled(flash: &VariableFlash) -> bool {
    flash.file.as_ref().unwrap().fence.is_stalled()
}

#[test]
fn a_guest_does_not_continue_past_a_change_that_the_handover_window_blocks() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let paths = dirs.each_ref().map(empty);
    let mirror = Arc::new(Blockable::default());
    let mut disk = Block::open(&config(&paths[0]), &OpenedFiles::default()).unwrap();
    disk.set_mirror(Some(mirror.clone()));
    let source = flash_of(&disk);
    source.begin(None);
    source.resume().unwrap();
    mirror.0.store(true, Ordering::SeqCst);
    set(&source, 0x5000, 7);
    assert!(
        is_stalled(&source),
        "the guest would take the change as durable"
    );
    source.pause();

    // The wait continues on whichever end runs the VM.
    let target = flash(&paths[1]);
    target.restore(&source.save()).unwrap();
    source.resume().unwrap();
    assert!(is_stalled(&source) && is_stalled(&target));
    target.resume().unwrap();
    mirror.0.store(false, Ordering::SeqCst);
    for (flash, path) in [source, target].iter().zip(&paths) {
        until("the change is saved", || !is_stalled(flash));
        assert_eq!(stored(path, 0x5000), 7);
        flash.end();
    }
}
