//! Directories that are pools, and such as only seem to be.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::{CHECKS_MEMORY, Cluster};

impl Cluster {
    /// Waits until so many nodes say that they reach a pool.
    pub(super) fn reached_by(&self, pool: &str, count: usize) {
        self.until(&format!("{count} nodes reach {pool}"), |cluster| {
            let pools = cluster.ask(0, &["pool", "list"]).document;
            let items = pools["items"].as_array()?;
            let found = items.iter().find(|found| found["name"] == pool)?;
            (found["nodes"].as_array().map_or(0, Vec::len) == count).then_some(())
        });
    }
}

fn files(dir: &Path) -> usize {
    std::fs::read_dir(dir).unwrap().count()
}

#[test]
fn where_a_shared_pool_is_not_mounted_no_guest_finds_a_blank_disk() {
    let cluster = Cluster::of(3);
    let pool = cluster.create_on_shared_disk("db", CHECKS_MEMORY);
    cluster.until_running(0, "db");
    cluster.done(0, &["vm", "stop", "db", "--force"]);

    // The directory that a file system is mounted on is there when it is not.
    let away = pool.with_extension("away");
    std::fs::rename(&pool, &away).unwrap();
    std::fs::create_dir(&pool).unwrap();
    cluster.reached_by("shared", 0);
    let refused = cluster.refused(0, &["vm", "start", "db"], 63);
    assert!(refused.contains("shared"), "{refused}");
    assert_eq!(files(&pool), 0, "something was made there");

    std::fs::remove_dir(&pool).unwrap();
    std::fs::rename(&away, &pool).unwrap();
    cluster.reached_by("shared", 3);
    cluster.done(0, &["vm", "start", "db"]);
    cluster.until_running(0, "db");

    // It is somebody's now, and an absent one is nobody's.
    let path = pool.to_str().unwrap();
    let create = ["pool", "create", "other", "--kind", "shared", "--path"];
    cluster.refused(1, &[&create[..], &[path]].concat(), 61);
    let absent = away.to_str().unwrap();
    cluster.refused(1, &[&create[..], &[absent]].concat(), 65);
}

#[test]
fn a_guest_boots_with_a_volume_in_a_pool_of_its_node() {
    let cluster = Cluster::of(1);
    let pool = cluster.lab.dir().join("local");
    std::fs::create_dir(&pool).unwrap();
    let path = pool.to_str().unwrap();
    cluster.done(
        0,
        &["pool", "create", "disks", "--kind", "local", "--path", path],
    );
    cluster.reached_by("disks", 1);
    let volume = ["volume", "create", "root", "--pool", "disks"];
    cluster.done(
        0,
        &[&volume[..], &["--size", "16M", "--node", "a"]].concat(),
    );
    let writes = "heartbeat=20 blk=rate:400,size:1M,flush:16";
    cluster.create_with(0, "db", "never", writes, &["--disk", "root"]);
    cluster.until("the guest writes", |cluster| {
        let line = cluster.last_line(0, "blk ")?;
        (crate::support::field(&line, "writes") > 100).then_some(())
    });
    // The volume and the pool's mark.
    assert_eq!(files(&pool), 2);
}

#[test]
fn an_image_becomes_a_volume_and_goes_with_it_once_its_pool_is_there() {
    let cluster = Cluster::of(3);
    let (home, pool) = (&cluster.nodes[0].dir, cluster.nodes[0].dir.join("images"));
    std::fs::create_dir(&pool).unwrap();
    let path = pool.to_str().unwrap();
    let create = ["pool", "create", "images", "--kind", "shared", "--path"];
    cluster.done(0, &[&create[..], &[path]].concat());
    cluster.reached_by("images", 3);

    let image = home.join("disk.raw");
    std::fs::write(&image, [7; 5000]).unwrap();
    let from = ["volume", "create", "root", "--pool", "images", "--from"];
    let made = cluster.done(1, &[&from[..], &[image.to_str().unwrap()]].concat());
    assert_eq!(made["object"]["size_bytes"], 5120);
    // A name that cannot be is refused before anything is read.
    for (name, code) in [("root", 61), ("Root", 65)] {
        let create = ["volume", "create", name, "--pool", "images"];
        let create = [&create[..], &["--from", "/absent"]].concat();
        cluster.refused(1, &create, code);
    }
    let file = pool.join(made["id"].as_str().unwrap());
    let bytes = std::fs::read(&file).unwrap();
    assert!(bytes.len() == 5120 && bytes[..5000] == [7; 5000]);
    cluster.create_with(0, "db", "never", CHECKS_MEMORY, &["--disk", "root"]);
    cluster.until_running(0, "db");
    cluster.refused(0, &["volume", "delete", "root"], 66);
    cluster.done(0, &["vm", "stop", "db", "--force"]);
    cluster.done(0, &["vm", "delete", "db"]);

    // What is not mounted cannot be removed, and is not forgotten.
    let away = pool.with_extension("away");
    std::fs::rename(&pool, &away).unwrap();
    cluster.done(2, &["volume", "delete", "root", "--no-wait"]);
    cluster.reached_by("images", 0);
    let listed = cluster.done(0, &["volume", "list"]);
    assert_eq!(listed["items"][0]["deleting"], true, "{listed:#}");
    let create = ["vm", "create", "db", "--disk", "root", "--no-start"];
    cluster.refused(0, &create, 65);
    std::fs::rename(&away, &pool).unwrap();
    cluster.done(2, &["volume", "delete", "root"]);
    assert!(!file.exists());
    assert_eq!(
        cluster.done(0, &["volume", "list"])["items"],
        serde_json::json!([])
    );

    // One whose image is kept.
    let blank = [
        "volume", "create", "blank", "--pool", "images", "--size", "1M",
    ];
    cluster.done(0, &blank);
    cluster.done(0, &["volume", "delete", "blank", "--keep-image"]);
    cluster.done(0, &["pool", "delete", "images"]);
}

#[test]
fn a_client_reaches_only_files_that_the_node_lets_guests_have() {
    let mut cluster = Cluster::of(1);
    let dir = cluster.lab.dir().canonicalize().unwrap();
    let at = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    for name in ["open/pool", "closed/pool"] {
        std::fs::create_dir_all(dir.join(name)).unwrap();
    }
    for name in ["open/kernel", "closed/kernel"] {
        std::fs::write(dir.join(name), godwit_vmm::payload::ELF).unwrap();
    }
    symlink(at("closed"), at("open/out")).unwrap();
    // Made while the node allowed it, and used when it does not any more.
    let create = ["vm", "create", "before", "--memory", "64M", "--no-start"];
    let kernel = at("closed/kernel");
    cluster.done(0, &[&create[..], &["--kernel", &kernel]].concat());
    cluster.kill(0);
    cluster.start_as(0, &["--guest-files", &at("open")], &[]);

    let create = ["vm", "create", "web", "--memory", "64M"];
    for (kernel, initrd) in [
        ("closed/kernel", "open/kernel"),
        ("open/kernel", "open/out/kernel"),
        ("open/../closed/kernel", "open/kernel"),
    ] {
        let boot = ["--kernel", &at(kernel), "--initrd", &at(initrd)];
        let refused = cluster.refused(0, &[&create[..], &boot].concat(), 65);
        for part in [&*at("closed/kernel"), &at("open"), "--guest-files"] {
            assert!(refused.contains(part), "{part}: {refused}");
        }
    }
    for kind in ["shared", "local"] {
        for path in ["closed/pool", "open/out/pool", "a/identity"] {
            let create = ["pool", "create", "p", "--kind", kind, "--path"];
            cluster.refused(0, &[&create[..], &[&at(path)]].concat(), 65);
        }
    }
    let repository = cluster.repository(&dir.join("open/out/pool"));
    cluster.fails(
        0,
        &format!("backup target create t {repository}"),
        "--guest-files",
    );
    assert_eq!(files(&dir.join("closed/pool")), 0, "something was written");
    let refused = cluster.refused(0, &["vm", "start", "before"], 11);
    assert!(refused.contains("--guest-files"), "{refused}");

    cluster.done(
        0,
        &[&create[..], &["--kernel", &at("open/kernel")]].concat(),
    );
    cluster.until_running(0, "web");
}

#[test]
fn a_pipe_in_the_place_of_a_mark_keeps_nobody_waiting() {
    let cluster = Cluster::of(1);
    let pool = cluster.lab.dir().join("pool");
    std::fs::create_dir(&pool).unwrap();
    let mark = pool.join("godwit-pool.json");
    mknodat(CWD, &mark, FileType::Fifo, Mode::RWXU, 0).unwrap();
    let create = ["pool", "create", "p", "--kind", "shared", "--path"];
    let create = [&create[..], &[pool.to_str().unwrap()]].concat();
    let began = Instant::now();
    let refused = cluster.refused(0, &create, 13);
    assert!(refused.contains("a pipe"), "{refused}");
    assert!(began.elapsed() < Duration::from_secs(10), "it waited");
    std::fs::remove_file(&mark).unwrap();
    cluster.done(0, &create);
    cluster.reached_by("p", 1);
}
