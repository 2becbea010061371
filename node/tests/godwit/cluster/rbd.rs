//! VMs with volumes in a real Ceph cluster.

use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use godwit_lab::Ceph;
use godwit_lab::processes::Role;
use godwit_proto::codes::ErrorCode;
use rustix::process::Signal;
use serde_json::Value;

use super::sites::Site;
use super::{CHECKS_MEMORY, Cluster, Leases};
use crate::ceph_images::has_ceph;
use crate::support::{assert_contains, assert_contains_all, field, string};

const WRITER: &str = "every=200 blk=rate:50,size:256K,flush:4";

struct World {
    ceph: Ceph,
    cluster: Cluster,
}

impl World {
    fn new(nodes: usize) -> Option<Self> {
        has_ceph().then(|| {
            let mut cluster = Cluster::unformed(Leases::Default, Site::several(nodes));
            let ceph = Ceph::start(&cluster.lab.dir().join("ceph")).unwrap();
            cluster.lab.form().unwrap();
            Self { ceph, cluster }
        })
    }

    fn access(&self, keyring: &str) -> String {
        let conf = self.ceph.conf();
        format!(
            "--conf {} --keyring {}.keyring",
            conf.display(),
            conf.with_file_name(keyring).display()
        )
    }

    fn create_pool(&self, pool: &str, keyring: &str) -> String {
        format!(
            "pool create ceph --kind rbd --rbd-pool {pool} {}",
            self.access(keyring)
        )
    }

    fn run(&self, line: &str) -> Value {
        self.cluster.run(0, line)
    }

    fn rejected(&self, line: &str, code: ErrorCode, reason: &str) {
        self.cluster
            .refuses(0, line, code.exit_code().into(), reason);
    }

    /// Runs a program of Ceph.
    fn ceph(&self, line: &str) -> String {
        self.ceph.run(line).unwrap()
    }

    /// Creates the pool `ceph`, and waits until all nodes reach it.
    fn add_pool(&self) {
        self.run(&self.create_pool("rbd", "client.godwit"));
        self.cluster.reached_by("ceph", self.cluster.nodes.len());
    }

    /// A number in the last report of this kind that the guest on `node` has printed.
    fn reported(&self, node: usize, kind: &str, name: &str) -> Option<u64> {
        let log = self.cluster.serial_logs(node).pop()?;
        let line = log.lines().rfind(|line| line.starts_with(kind))?;
        let has = |name: &str| line.contains(&format!(" {name}="));
        for counter in ["lost", "repeated", "foreign", "errors", "bad"] {
            assert!(!has(counter) || field(line, counter) == 0, "{line}");
        }
        has(name).then(|| field(line, name))
    }

    /// Waits until the guest flushes further writes on one of `nodes`. Returns that node and the last flushed write.
    fn writes_on(&self, nodes: &[usize]) -> (usize, u64) {
        let durable = || {
            nodes
                .iter()
                .find_map(|node| Some((*node, self.reported(*node, "blk writes=", "durable")?)))
        };
        let (_, before) = self.cluster.until("the guest reports", |_| durable());
        self.cluster.until("the guest writes", |_| {
            durable().filter(|(_, now)| *now > before + 8)
        })
    }

    fn signal(&self, node: usize, role: Option<Role>, signal: Signal) {
        let processes = self.cluster.lab.processes(node).into_iter();
        processes
            .filter(|found| role.is_none_or(|role| role == found.role))
            .for_each(|found| found.signal(signal));
    }

    fn until_no_helpers(&self, node: usize) {
        self.cluster
            .until("the VM and its Ceph client exit", |cluster| {
                let mut processes = cluster.lab.processes(node).into_iter();
                processes.all(|found| !matches!(found.role, Role::CephClient | Role::Vm))
            });
    }
}

#[test]
fn a_vm_on_rbd_migrates_and_fails_over_with_its_flushed_writes() {
    let Some(mut world) = World::new(3) else {
        return;
    };
    world.ceph("ceph-authtool -C wrong.keyring -g -n client.godwit");
    for (pool, keyring, reason) in [
        ("rbd", "wrong", "rejected the key"),
        ("absent", "client.godwit", "Ceph pool absent"),
    ] {
        world.rejected(&world.create_pool(pool, keyring), ErrorCode::Disk, reason);
    }
    world.add_pool();

    let mut content = vec![0; (5 << 20) + 700];
    content[5 << 20..].fill(7);
    let file = world.cluster.lab.dir().join("base.raw");
    fs::write(&file, &content).unwrap();
    world.run(&format!("image import {}", file.display()));
    let volume = world.run("volume create root --pool ceph --image base");
    let image = format!("godwit-{}", volume["id"].as_str().unwrap());
    world.run("image delete base");
    let invalid = ErrorCode::RequestInvalid;
    world.rejected("volume resize root --size 1M", invalid, "at least");
    world.run("volume resize root --size 8M");
    world
        .cluster
        .create_with("db", WRITER, "--failover restart --disk root --node a");
    world.writes_on(&[0]);
    world.rejected("volume resize root --size 9M", invalid, "stopped");
    let info = world.ceph(&format!("rbd info {image}"));
    assert_contains_all(&info, &["size 8 MiB", "parent: rbd/godwit-base-"]);

    let key = world.ceph("ceph-authtool all.keyring -p -n client.godwit");
    let found = Command::new("grep")
        .args(["-rlF", key.trim()])
        .args(world.cluster.lab.data_dirs())
        .output();
    let found = String::from_utf8(found.unwrap().stdout).unwrap();
    assert_eq!(
        (found.lines().count(), found.matches("/ceph-keys/").count()),
        (3, 3),
        "{found}"
    );
    let is_unprivileged = |pid| {
        fs::read_to_string(format!("/proc/{pid}/status"))
            .is_ok_and(|status| status.contains("Uid:\t65533"))
    };
    let mut processes = world.cluster.lab.processes(0).into_iter();
    assert!(processes.any(|found| found.role == Role::CephClient && is_unprivileged(found.pid)));

    world.run("vm migrate db --target b --dry-run");
    world.run("vm migrate db --target b");
    let (_, flushed) = world.writes_on(&[1]);
    world.until_no_helpers(0);
    assert_eq!(world.reported(1, "blk writes=", "run"), Some(1));

    // A frozen host keeps its connections and its lock.
    let locks = world.ceph(&format!("rbd lock ls {image} --format json"));
    let locks: Value = serde_json::from_str(&locks).unwrap();
    world.signal(1, None, Signal::STOP);
    let (home, _) = world.writes_on(&[0, 2]);
    assert!(world.reported(home, "blk-verify", "complete") >= Some(flushed));
    let blocked = world.ceph("ceph osd blocklist ls");
    assert_contains(&blocked, locks[0]["address"].as_str().unwrap());
    world.signal(1, None, Signal::CONT);
    world.until_no_helpers(1);
    world.cluster.until_ready(1);
    world
        .cluster
        .create_target(&world.cluster.lab.dir().join("backups"));
    world.run("vm snapshot db before");
    let children = world.ceph(&format!("rbd children {image}"));
    assert_eq!(children.lines().count(), 1, "the snapshot is a clone");
    world.run("backup create db");
    world.run("backup restore db --name old");
    world.run("vm clone db copy --snapshot before");
    world.run("vm snapshot db before --delete");
    for vm in ["old", "copy"] {
        assert!(
            world.cluster.content(&world.cluster.disk_of(vm))[1 << 20..content.len()]
                == content[1 << 20..]
        );
        world.run(&format!("vm delete {vm} --volumes"));
    }

    world.cluster.restart(home);
    world.cluster.until_ready(home);
    world.writes_on(&[0, 1, 2]);

    world.run("vm stop db --force");
    world.run("vm delete db --yes");
    world.ceph(&format!("rbd export {image} exported"));
    let exported = fs::read(world.ceph.conf().with_file_name("exported")).unwrap();
    assert!(exported[1 << 20..content.len()] == content[1 << 20..]);
    world.run("volume delete root --yes");
    world
        .cluster
        .until("the volume and its base are removed", |_| {
            world.ceph("rbd ls").is_empty()
        });
    world.run("pool delete ceph");
}

#[test]
#[ignore = "takes two minutes"]
fn a_vm_on_rbd_waits_through_a_ceph_outage() {
    let Some(mut world) = World::new(1) else {
        return;
    };
    let create_pool = world.create_pool("rbd", "client.godwit");
    world.run(&create_pool);
    world.cluster.reached_by("ceph", 1);
    world.run("volume create root --pool ceph --size 8M");
    world.cluster.create_with("db", WRITER, "--disk root");
    world.writes_on(&[0]);

    world.ceph.set_frozen(true);
    world.cluster.restart(0);
    world.rejected(
        &create_pool.replace("create ceph", "create other"),
        ErrorCode::Disk,
        "did not respond",
    );
    world.cluster.reached_by("ceph", 0);
    thread::sleep(Duration::from_secs(50));
    world.ceph.set_frozen(false);
    world.writes_on(&[0]);
    assert_eq!(world.reported(0, "blk writes=", "run"), Some(1));
    world.cluster.reached_by("ceph", 1);

    // A VM that loses its Ceph client restarts, here with a new key.
    world.run(&format!(
        "pool set ceph {} --user admin",
        world.access("all")
    ));
    world.ceph("ceph auth rm client.godwit");
    let before = world.cluster.sockets(0);
    world.signal(0, Some(Role::CephClient), Signal::KILL);
    world.cluster.until("the VM fails", |cluster| {
        !cluster.sockets(0).contains(&before[0])
    });
    world.writes_on(&[0]);
    assert_eq!(world.reported(0, "blk writes=", "run"), Some(2));

    world.ceph.set_frozen(true);
    thread::sleep(Duration::from_secs(1));
    world.run("vm stop db --force");
    world.until_no_helpers(0);
}

#[test]
#[ignore = "starts its own Ceph cluster"]
fn an_rbd_outage_delays_neither_a_forced_stop_nor_other_pools() {
    let Some(world) = World::new(1) else {
        return;
    };
    world.add_pool();
    world.run("volume create root --pool ceph --size 8M");
    world.run("volume create remote --pool ceph --size 8M");
    world.run("volume create local --pool default --node a --size 8M");

    // The pool counts as available until its next probe has timed out.
    world.ceph.set_frozen(true);
    world.run("volume delete remote --yes --detach");
    world
        .cluster
        .create_with("db", WRITER, "--disk root --detach");
    world
        .cluster
        .until("the removal and the attachment wait for Ceph", |cluster| {
            let is_attaching = godwit_rbd::has_attachments(cluster.sockets(0).pop()?.parent()?);
            let processes = cluster.lab.processes(0).into_iter();
            let clients = processes.filter(|found| found.role == Role::CephClient);
            (is_attaching && clients.count() >= 2).then_some(())
        });
    let start = Instant::now();
    world.run("vm stop db --force");
    world.run("volume delete local --yes");
    world.cluster.until("the start is canceled", |cluster| {
        cluster.sockets(0).is_empty()
    });
    // An attachment times out after 45 s.
    assert!(start.elapsed() < Duration::from_secs(25));
}

#[test]
#[ignore = "starts its own Ceph cluster"]
fn a_vm_on_rbd_survives_a_lost_target_client_and_a_key_rotation() {
    let Some(mut world) = World::new(3) else {
        return;
    };
    world.add_pool();
    world.run("volume create root --pool ceph --size 8M");
    let cmdline = format!("{WRITER} {CHECKS_MEMORY}");
    world
        .cluster
        .create_with("db", &cmdline, "--failover restart --disk root --node a");
    world.writes_on(&[0]);

    // This migration would take minutes. It ends early, because the target has lost its disk.
    world
        .run("vm migrate db --target b --detach --mode=pre-copy --bandwidth=64K --compression=off");
    let migration = || world.run("migration list")["items"][0].clone();
    let id = string(&migration()["id"]);
    let mut readings = world.cluster.watch_migration(0, &id);
    assert!(readings.any(|reading| reading["round"].as_u64() >= Some(1)));
    world.signal(1, Some(Role::CephClient), Signal::KILL);
    world.cluster.until("the migration is aborted", |_| {
        migration()["phase"] == "aborted"
    });
    world.writes_on(&[0]);
    assert_eq!(world.reported(0, "blk writes=", "run"), Some(1));

    world.cluster.kill(2);
    let rotate = format!("pool set ceph {} --user admin", world.access("all"));
    let warnings = world.run(&rotate)["warnings"].to_string();
    assert!(warnings.contains("the new key: c;"), "{warnings}");
    world.cluster.start(2);
    world.cluster.until_ready(2);
    let key = world.ceph("ceph-authtool all.keyring -p -n client.admin");
    world
        .cluster
        .until("node c fetches the new key", |cluster| {
            let files = fs::read_dir(cluster.nodes[2].dir.join("ceph-keys")).unwrap();
            let mut keys = files
                .flatten()
                .flat_map(|file| fs::read_to_string(file.path()));
            keys.any(|found| found.contains(key.trim()))
        });
    let warnings = world.run(&rotate)["warnings"].to_string();
    assert!(!warnings.contains("the new key"), "{warnings}");
    world.writes_on(&[0]);
}
