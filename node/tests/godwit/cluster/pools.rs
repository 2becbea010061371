//! Directories that are pools, and such as only seem to be.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use godwit_proto::api::Pool;
use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::{Cluster, HEARTBEAT};

impl Cluster {
    /// Creates a pool of a `kind` in a new directory, waits until all nodes reach it, and returns that directory.
    pub(super) fn create_pool(&self, name: &str, kind: &str) -> PathBuf {
        let pool = self.lab.dir().join(name);
        std::fs::create_dir(&pool).unwrap();
        let create = format!("pool create {name} --kind {kind} --path {}", pool.display());
        self.run(0, &create);
        self.reached_by(name, self.nodes.len());
        pool
    }

    /// Waits until so many nodes say that they reach a pool.
    pub(super) fn reached_by(&self, pool: &str, count: usize) {
        self.until(&format!("{count} nodes reach {pool}"), |cluster| {
            let pools = cluster.api(0).list::<Pool>().raw().wait().ok()?;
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
    let cluster = Cluster::of(2);
    let pool = cluster.create_on_shared_disk("db", HEARTBEAT);
    cluster.until_running(0, "db");
    cluster.run(0, "vm stop db --force");

    // The directory that a file system is mounted on is there when it is not.
    let away = pool.with_extension("away");
    std::fs::rename(&pool, &away).unwrap();
    std::fs::create_dir(&pool).unwrap();
    cluster.reached_by("shared", 0);
    cluster.refuses(0, "vm start db", 63, "shared");
    assert_eq!(files(&pool), 0, "something was made there");

    std::fs::remove_dir(&pool).unwrap();
    std::fs::rename(&away, &pool).unwrap();
    cluster.reached_by("shared", 2);
    cluster.run(0, "vm start db");
    cluster.until_running(0, "db");

    // It is somebody's now, and an absent one is nobody's.
    let path = pool.to_str().unwrap();
    let create = "pool create other --kind shared --path";
    cluster.refused(1, &format!("{create} {path}"), 61);
    let absent = away.to_str().unwrap();
    cluster.refused(1, &format!("{create} {absent}"), 65);
}

#[test]
fn a_guest_boots_with_a_volume_in_a_pool_of_its_node() {
    let cluster = Cluster::of(1);
    let pool = cluster.create_pool("disks", "local");
    cluster.run(0, "volume create root --pool disks --size 16M --node a");
    let writes = "heartbeat=200 every=200 blk=rate:400,size:1M,flush:16";
    cluster.create_with("db", writes, "--disk root");
    cluster.until_writes_beyond(0, 100);
    // The volume and the pool's mark.
    assert_eq!(files(&pool), 2);
}

#[test]
fn an_image_becomes_a_volume_and_goes_with_it_once_its_pool_is_there() {
    let cluster = Cluster::of(2);
    let (home, pool) = (&cluster.nodes[0].dir, cluster.nodes[0].dir.join("images"));
    std::fs::create_dir(&pool).unwrap();
    let path = pool.to_str().unwrap();
    let create = "pool create images --kind shared --path";
    cluster.run(0, &format!("{create} {path}"));
    cluster.reached_by("images", 2);

    let image = home.join("disk.raw");
    std::fs::write(&image, [7; 5000]).unwrap();
    let from = "volume create root --pool images --from";
    let made = cluster.run(1, &format!("{from} {}", image.display()));
    assert_eq!(made["object"]["size_bytes"], 5120);
    // A name that cannot be is refused before anything is read.
    for (name, code) in [("root", 61), ("Root", 65)] {
        let create = format!("volume create {name} --pool images --from /absent");
        cluster.refused(1, &create, code);
    }
    let file = pool.join(made["id"].as_str().unwrap());
    let bytes = std::fs::read(&file).unwrap();
    assert!(bytes.len() == 5120 && bytes[..5000] == [7; 5000]);
    cluster.create_with("db", HEARTBEAT, "--disk root");
    cluster.until_running(0, "db");
    cluster.refused(0, "volume delete root", 66);
    cluster.run(0, "vm stop db --force");
    cluster.run(0, "vm delete db");

    // What is not mounted cannot be removed, and is not forgotten.
    let away = pool.with_extension("away");
    std::fs::rename(&pool, &away).unwrap();
    cluster.run(1, "volume delete root --no-wait");
    cluster.reached_by("images", 0);
    let listed = cluster.run(0, "volume list");
    assert_eq!(listed["items"][0]["deleting"], true, "{listed:#}");
    cluster.refused(0, "vm create db --disk root --no-start", 65);
    std::fs::rename(&away, &pool).unwrap();
    cluster.run(1, "volume delete root");
    assert!(!file.exists());
    assert_eq!(cluster.names("volume"), [""; 0]);

    // One whose image is kept.
    cluster.run(0, "volume create blank --pool images --size 1M");
    cluster.run(0, "volume delete blank --keep-image");
    cluster.run(0, "pool delete images");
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
    let create = "vm create before --memory 64M --no-start";
    let kernel = at("closed/kernel");
    cluster.run(0, &format!("{create} --kernel {kernel}"));
    cluster.restart_with(0, &format!("--guest-files {}", at("open")));
    cluster.until_ready(0);

    let create = "vm create web --memory 64M";
    for (kernel, initrd) in [
        ("closed/kernel", "open/kernel"),
        ("open/kernel", "open/out/kernel"),
        ("open/../closed/kernel", "open/kernel"),
    ] {
        let boot = format!("--kernel {} --initrd {}", at(kernel), at(initrd));
        let refused = cluster.refused(0, &format!("{create} {boot}"), 65);
        for part in [&*at("closed/kernel"), &at("open"), "--guest-files"] {
            assert!(refused.contains(part), "{part}: {refused}");
        }
    }
    for kind in ["shared", "local"] {
        for path in ["closed/pool", "open/out/pool", "a/identity"] {
            let create = format!("pool create p --kind {kind} --path {}", at(path));
            cluster.refused(0, &create, 65);
        }
    }
    let repository = cluster.repository(&dir.join("open/out/pool"));
    cluster.fails(
        0,
        &format!("backup target create t {repository}"),
        "--guest-files",
    );
    assert_eq!(files(&dir.join("closed/pool")), 0, "something was written");
    cluster.refuses(0, "vm start before", 11, "--guest-files");

    cluster.run(0, &format!("{create} --kernel {}", at("open/kernel")));
    cluster.until_running(0, "web");
}

#[test]
fn a_pipe_in_the_place_of_a_mark_keeps_nobody_waiting() {
    let cluster = Cluster::of(1);
    let pool = cluster.lab.dir().join("pool");
    std::fs::create_dir(&pool).unwrap();
    let mark = pool.join("godwit-pool.json");
    mknodat(CWD, &mark, FileType::Fifo, Mode::RWXU, 0).unwrap();
    let create = format!("pool create p --kind shared --path {}", pool.display());
    // Nothing writes to the pipe, so a blocking open would never get to this error.
    cluster.refuses(0, &create, 13, "a pipe");
    std::fs::remove_file(&mark).unwrap();
    cluster.run(0, &create);
    cluster.reached_by("p", 1);
}
