//! Attachments of RBD images, against a real Ceph cluster. The test takes the place of the VM process.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use godwit_lab::Ceph;
use godwit_proto::codes::CodedError;
use godwit_rbd::{AttachOptions, Client, Conf, Connection, HelperWatch, Keyring};
use godwit_testkit::{Load, claim, skipped, until};
use rustix::fs::{FallocateFlags, fallocate};

use crate::support::GODWIT;

const SIZE: u64 = 2 << 30;

/// Whether this host can run Ceph. If not, reports the test as skipped.
pub(crate) fn has_ceph() -> bool {
    Ceph::check_host()
        .inspect_err(|error| skipped!("{}", error.message))
        .is_ok()
}

struct Disk {
    file: File,
    dir: tempfile::TempDir,
}

impl Disk {
    fn attach(
        client: &Client,
        token: u64,
        adjust: fn(&mut AttachOptions),
    ) -> Result<Self, CodedError> {
        let mut options = AttachOptions {
            image: "disk".into(),
            size_bytes: SIZE,
            token,
            read_only: false,
            incoming: false,
            is_blank: false,
        };
        adjust(&mut options);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let _attachment = client.attach(options, &path)?;
        let file = File::options().read(true).write(true).open(path).unwrap();
        Ok(Self { file, dir })
    }

    fn head(&self) -> [u8; 4] {
        let mut head = [0; 4];
        self.file.read_exact_at(&mut head, 0).unwrap();
        head
    }

    fn assert_fenced(&self, reason: &str) {
        assert!(self.file.write_all_at(b"late", 0).is_err());
        let watch = HelperWatch::new(self.dir.path());
        let error = until("the helper reports its failure", || watch.failure());
        assert!(error.message.contains(reason), "{error}");
    }
}

fn client_of(ceph: &Ceph, dir: &Path) -> Client {
    let text = |path: PathBuf| fs::read_to_string(path).unwrap();
    let Keyring { user, key } = Keyring::parse(&text(ceph.keyring()), None).unwrap();
    let options = Conf::parse(&text(ceph.conf()), &user).unwrap().options;
    Client {
        program: GODWIT.into(),
        data_dir: dir.into(),
        connection: Connection {
            pool: Ceph::POOL.into(),
            user,
            key,
            options,
        },
    }
}

#[test]
fn rbd_clones_outlive_their_parents_and_leave_nothing_behind() {
    if !has_ceph() {
        return;
    }
    claim(Load::IDLE_VM);
    let dir = tempfile::tempdir().unwrap();
    let ceph = Ceph::start(dir.path()).unwrap();
    let client = client_of(&ceph, dir.path());
    let run = |line: &str| ceph.run(line).unwrap();
    let clone =
        |source: &str, image: &str| client.clone_image(source.into(), image.into(), 2).unwrap();
    fs::write(dir.path().join("content"), "data".repeat(1024)).unwrap();
    run("rbd import content disk");
    assert_eq!(
        [clone("disk", "child"), clone("child", "last")],
        [None, None]
    );
    assert!(clone("last", "deep").unwrap().contains("2 ancestors"));

    // A crash after each step of a clone.
    let id = run("rados -p rbd get rbd_id.last -");
    let intent = format!(
        "rados -p rbd setomapval rbd_info metadata_cleanup.cut {}",
        &id[4..]
    );
    let steps = [
        &intent,
        "rbd snap create last@godwit-clone.cut",
        "rbd clone --rbd-default-clone-format 2 last@godwit-clone.cut cut",
        "rbd snap rm last@godwit-clone.cut",
    ];
    for count in 1..=steps.len() {
        for step in &steps[..count] {
            run(step);
        }
        client.remove("cut".into()).unwrap();
        assert_eq!(run("rbd snap ls --all last"), "", "after {count} steps");
    }

    for (is_set, expected) in [(true, "1"), (false, "")] {
        for key in ["a.1", "b.2"] {
            client.mark(key.into(), is_set).unwrap();
        }
        assert_eq!(client.marks("a.".into()).unwrap().concat(), expected);
    }

    // The snapshot of a clone that was given up.
    run("rbd snap create disk@godwit-clone.lost");
    client.remove("child".into()).unwrap();
    assert_eq!(run("rbd snap ls disk"), "");
    client.remove("disk".into()).unwrap();
    assert_eq!(run("rbd ls"), "last\n");
    assert_eq!(run("rbd export last -"), "data".repeat(1024));

    client.remove("last".into()).unwrap();
    assert_eq!(run("rbd trash ls --all"), "");
    assert_eq!(run("rados -p rbd listomapkeys rbd_info"), "");
    assert!(!run("rados -p rbd ls").contains("rbd_header"));

    let data_pool = || client.status().unwrap().data_pool;
    for (scope, name) in [
        ("ceph config set client", "central"),
        ("rbd config pool set rbd", "own"),
    ] {
        run(&format!("{scope} rbd_default_data_pool {name}"));
        // It is unknown while the OSD is slow.
        assert_eq!((0..30).find_map(|_| data_pool()).unwrap(), name);
    }
}

#[test]
fn an_rbd_image_has_one_writer_and_no_unsafe_options() {
    if !has_ceph() {
        return;
    }
    claim(Load::IDLE_VM);
    let dir = tempfile::tempdir().unwrap();
    let ceph = Ceph::start(dir.path()).unwrap();
    let client = client_of(&ceph, dir.path());
    let run = |line: &str| ceph.run(line).unwrap();
    let rejected = |token, reason: &str| {
        let error = Disk::attach(&client, token, |_| ()).err().expect(reason);
        assert!(error.to_string().contains(reason), "{error}");
    };
    // No image would open if this took effect.
    run("ceph config set client rbd_plugins absent");
    rejected(1, "does not exist");

    let first = Disk::attach(&client, 1, |options| options.is_blank = true).unwrap();
    first.file.write_all_at(b"data", 0).unwrap();
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let punch = |offset, length| fallocate(&first.file, hole, offset, length);
    punch(1, 2).unwrap();
    assert!(punch(0, SIZE).is_err() && punch(SIZE, 512).is_err());
    assert!(first.file.write_all_at(b"x", SIZE).is_err());

    // A migration's target does not disturb its source.
    let target = Disk::attach(&client, 2, |options| options.incoming = true).unwrap();
    assert_eq!(&target.head(), b"d\0\0a");
    first.file.write_all_at(b"kept", 0).unwrap();
    first.file.sync_data().unwrap();

    let reader = Disk::attach(&client, 3, |options| options.read_only = true).unwrap();
    first.assert_fenced("fenced");
    let entry = run("ceph osd blocklist ls");
    let next_month = run("date -I -d +30days");
    assert!(entry.split(' ').nth(1) > Some(&next_month), "{entry}");
    target.assert_fenced("newer instance");
    rejected(2, "newer instance");
    assert!(reader.file.write_all_at(b"none", 0).is_err());
    assert_eq!(&reader.head(), b"kept");
    drop(reader);
    rejected(2, "newer instance");

    run("ceph config rm client rbd_plugins");
    run("rbd config pool set rbd rbd_cache true");
    rejected(4, "pool overrides rbd_cache");
    run("rbd config pool remove rbd rbd_cache");
    run("rbd config image set disk rbd_persistent_cache_mode ssd");
    rejected(4, "image overrides rbd_persistent_cache_mode");
    run("rbd config image set disk rbd_plugins pwl_cache");
    rejected(4, "rbd config image remove");

    // The source is deleted, so an attempt to open it would fail with a different error.
    let source = dir.path().join("source.raw");
    fs::write(&source, vec![7; 1 << 20]).unwrap();
    let spec = serde_json::json!({"type": "raw", "stream": {"type": "file", "file_path": source}});
    ceph.run_with(
        "rbd migration prepare --import-only imported --source-spec",
        &[&spec.to_string()],
    )
    .unwrap();
    run("rbd snap create imported@base");
    run("rbd clone --rbd-default-clone-format 2 imported@base child");
    fs::remove_file(source).unwrap();
    for error in [
        Disk::attach(&client, 4, |options| options.image = "imported".into()).err(),
        Disk::attach(&client, 4, |options| options.image = "child".into()).err(),
        client.remove("child".into()).err(),
    ] {
        let error = error.unwrap();
        assert!(error.message.contains("RBD live migration"), "{error}");
    }

    ceph.run_with(
        "ceph auth caps client.godwit",
        &["mon", "allow r", "osd", "profile rbd"],
    )
    .unwrap();
    let error = client.check("check".into()).unwrap_err();
    assert!(error.message.contains("cannot blocklist"), "{error}");
}
