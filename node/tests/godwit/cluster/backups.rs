//! Backups of VMs, with restic and SeaweedFS as counterparts.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::{fs, thread};

use godwit_lab::S3Server;
use godwit_proto::api::{BootBackup, Guest, ProblemKind, Volume};
use godwit_testkit::{skipped, until};
use serde_json::Value;

use super::Cluster;
use super::full_disks::fill;
use super::full_pools::SmallPool;
use super::snapshots::FAST_WRITES;
use super::volume_safety::WRITES;
use crate::reach::{in_own_namespaces, shell};
use crate::support::{assert_contains, items, open_for_writing, ran, string, succeed};

const PASSWORD: &str = "correct horse";

impl Cluster {
    /// The arguments that name a repository. The password file is saved as Windows would.
    pub(super) fn repository(&self, location: &Path) -> String {
        let file = self.lab.dir().join("password");
        fs::write(&file, format!("\u{feff}{PASSWORD}\r\n")).unwrap();
        format!("{} --password-file {}", location.display(), file.display())
    }

    pub(super) fn create_target(&self, location: &Path) {
        self.run(
            0,
            &format!("backup target create offsite {}", self.repository(location)),
        );
    }

    /// Backs `g` up, and returns the job's result.
    fn back_up(&self) -> Value {
        self.run(0, "backup create g")["result"].clone()
    }

    /// Backs `g` up, and returns the ID of the backup.
    fn new_backup(&self) -> String {
        string(&self.back_up()["backup"])
    }

    /// The disk of the latest backup of `g`.
    fn restored(&self) -> Vec<u8> {
        self.run(0, "backup restore g --name restored");
        let content = self.content(&self.disk_of("restored"));
        self.run(0, "vm delete restored --volumes");
        content
    }
}

/// Forwards connections to `server`. Requests hang while `budget`, from which their bytes are subtracted, is not positive.
fn proxy(server: SocketAddr, budget: Arc<AtomicI64>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let forward = move |client: TcpStream| {
        let server = TcpStream::connect(server)?;
        for stream in [&client, &server] {
            stream.set_nodelay(true)?;
        }
        thread::scope(|scope| {
            scope.spawn(|| {
                let _ = io::copy(&mut &server, &mut &client);
                let _ = client.shutdown(Shutdown::Both);
            });
            let mut buffer = vec![0; 256 << 10];
            loop {
                until("uploads continue", || budget.load(Ordering::SeqCst) > 0);
                match (&client).read(&mut buffer) {
                    Ok(length @ 1..) if (&server).write_all(&buffer[..length]).is_ok() => {
                        budget.fetch_sub(length.try_into().unwrap(), Ordering::SeqCst);
                    }
                    _ => return server.shutdown(Shutdown::Write),
                }
            }
        })
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let forward = forward.clone();
            thread::spawn(move || forward(client));
        }
    });
    address
}

/// `None` if restic is not installed.
fn restic(repository: &str, arguments: &str) -> Option<Vec<u8>> {
    let mut command = Command::new("restic");
    command
        .env("RESTIC_PASSWORD", PASSWORD)
        .envs(S3Server::CREDENTIALS)
        .args(["--no-cache", "-r", repository]);
    let output = command
        .args(arguments.split(' '))
        .output()
        .inspect_err(|_| skipped!("restic is not installed"))
        .ok()?;
    assert!(output.status.success(), "restic {arguments}: {output:?}");
    Some(output.stdout)
}

#[test]
fn backups_stay_incremental_across_restarts_and_migrations_and_outlive_their_cluster() {
    let target = tempfile::tempdir().unwrap();
    let cluster = Cluster::of(2);
    cluster.create_target(target.path());
    let (volume, _) = cluster.import_volume();
    cluster.run_with_volume(WRITES);
    assert_eq!(cluster.back_up()["read_bytes"], 4 << 20);
    // The guest writes only to the first MiB.
    for (commands, node) in [
        (&[][..], 0),
        (&["vm stop g --force", "vm start g"], 0),
        (&["vm migrate g --to b"], 1),
    ] {
        for command in commands {
            cluster.run(0, command);
        }
        cluster.await_flush(node);
        assert_eq!(
            cluster.back_up()["read_bytes"],
            1 << 20,
            "after {commands:?}"
        );
    }
    cluster.await_flush(1);
    cluster.run(0, "vm stop g --force");
    assert_eq!(cluster.back_up()["read_bytes"], 1 << 20);
    assert!(cluster.restored() == cluster.content("v"));

    // What no process has recorded is found too, whether or not the VM boots before the backup.
    let file = open_for_writing(&cluster.default_pool(1).join(&volume));
    file.write_all_at(b"edited", 3 << 20).unwrap();
    cluster.back_up();
    assert!(cluster.restored() == cluster.content("v"));
    cluster.run(0, "vm start g");
    assert_eq!(cluster.back_up()["read_bytes"], 4 << 20);
    cluster.run(0, "vm stop g --force");
    let (last, content) = (cluster.back_up(), cluster.content("v"));
    assert!(cluster.run(0, "vm list --backups")["items"][0]["backup"]["last_success"].is_string());
    drop(cluster);

    let repository = target.path().to_str().unwrap();
    if restic(repository, "forget --keep-last 1 --prune").is_some() {
        restic(repository, "check --read-data");
        let dump = format!("dump {} /disk0.raw", string(&last["backup"]));
        assert!(restic(repository, &dump).unwrap() == content);
    }
    let cluster = Cluster::of(1);
    let wrong = cluster.lab.dir().join("wrong");
    fs::write(&wrong, "incorrect horse").unwrap();
    cluster.fails(
        0,
        &format!(
            "backup target create offsite {repository} --password-file {}",
            wrong.display()
        ),
        "wrong password",
    );
    cluster.create_target(target.path());
    cluster.fails(0, "backup restore g --at 2001-01-05", "the oldest is");
    // The guest repeats this report. Its first lines may precede the attachment of the console.
    cluster.run(0, "backup verify g --boot --expect 'blk writes='");
    cluster.fails(
        0,
        "backup verify g --boot --boot-timeout 1",
        "did not come up",
    );
    cluster.run(0, "backup restore g --at 2999-01-05");
    assert!(cluster.content(&cluster.disk_of("g")) == content);
    cluster.until("the volumes of the boot tests are erased", |cluster| {
        cluster.names("volume").len() == 1
    });
    assert_eq!(cluster.names("volume"), ["v"]);
    cluster.fails(0, "backup restore g", "--replace");
    cluster.run(0, "vm start g");
    cluster.found_after_boot(0);
    cluster.back_up();

    let (before, first) = (cluster.vm(0, "g"), string(&last["backup"]));
    cluster.fails(0, "backup restore g --replace", "--yes");
    cluster.run(
        0,
        &format!("backup restore g --replace --yes --backup {first}"),
    );
    let after = cluster.vm(0, "g");
    assert!(
        after["state"] == "running" && after["epoch"] != before["epoch"],
        "{after}"
    );
    assert_eq!(
        (&after["id"], &after["disks"][0]["volume"]),
        (&before["id"], &before["disks"][0]["volume"])
    );
    assert_eq!(cluster.back_up()["read_bytes"], 4 << 20);
    cluster.run(0, "vm stop g --force");
    cluster.run(
        0,
        &format!("backup restore g --replace --yes --backup {first}"),
    );
    assert!(cluster.content("v") == content);
}

#[test]
fn a_target_that_goes_back_in_time_is_a_problem_until_the_loss_is_accepted() {
    let cluster = Cluster::of(1);
    let [target, earlier, empty] =
        ["backups", "earlier", "empty"].map(|name| cluster.lab.dir().join(name));
    let copy_to = |copy| succeed(Command::new("cp").arg("-a").args([&target, copy]));
    cluster.create_target(&target);
    copy_to(&empty);
    cluster.import_volume();
    cluster.create_with("g", WRITES, "--disk v --no-start");
    let back_up = || cluster.new_backup();
    let problem_of = |kind| {
        let mut all = cluster.api(0).problems().wait().unwrap().items.into_iter();
        all.find(|problem| problem.kind == kind)
    };
    let problem = || problem_of(ProblemKind::BackupLost);
    cluster.run(0, &format!("backup delete {}", back_up()));
    back_up();
    assert_eq!(problem(), None);

    copy_to(&earlier);
    let lost = back_up();
    cluster.run(0, &format!("backup delete {}", back_up()));
    fs::remove_dir_all(&target).unwrap();
    fs::rename(&earlier, &target).unwrap();
    for command in [
        "backup create g",
        "backup prune",
        "backup verify",
        "backup repair",
    ] {
        cluster.run(0, command);
        assert!(problem().unwrap().affected[0].detail.contains(&lost[..8]));
    }
    let prune = || cluster.run(0, "backup prune").to_string();
    assert!(prune().contains("unused data was kept"));
    let forced = cluster.run(0, "backup prune --force").to_string();
    assert!(forced.contains("only the data of deleted backups"));
    let damaged = target.join("snapshots").join("0".repeat(64));
    fs::write(&damaged, "damaged").unwrap();
    cluster.fails(0, "backup repair --accept-loss", "no loss was accepted");
    assert!(problem().is_some());
    fs::remove_file(damaged).unwrap();
    let accepted = cluster.run(0, "backup repair --accept-loss");
    assert_contains(&accepted.to_string(), &lost[..8]);
    cluster.run(0, "backup verify");
    assert_eq!(problem(), None);
    assert!(!prune().contains("missing backups"));

    // Backups and verifications of something else also notice a missing snapshot file.
    for command in [
        "backup create g".into(),
        format!("backup verify --backup {}", back_up()),
    ] {
        fs::remove_file(target.join("snapshots").join(back_up())).unwrap();
        cluster.run(0, &command);
        assert!(problem_of(ProblemKind::RepositoryFileMissing).is_some());
        cluster.run(0, "backup repair");
        assert_eq!(problem_of(ProblemKind::RepositoryFileMissing), None);
    }

    // If the data remains, it outlasts the VM and a prune.
    let lost = back_up();
    let listed = items(&cluster.run(0, "backup list")).len();
    for folder in ["snapshots", "catalog"] {
        fs::remove_file(target.join(folder).join(&lost)).unwrap();
    }
    for command in ["vm delete g", "backup prune", "backup repair"] {
        cluster.run(0, command);
    }
    assert_eq!(
        cluster.run(0, "backup list")["items"][listed - 1]["id"],
        lost
    );
    assert_eq!(problem(), None);

    // Every backup of the deleted VM is expected, not only its last.
    let all = cluster.api(0).list_backups("offsite").wait().unwrap().items;
    fs::remove_dir_all(&target).unwrap();
    fs::rename(&empty, &target).unwrap();
    cluster.run(0, "backup prune");
    let detail = &problem().unwrap().affected[0].detail;
    let count = format!("{} backups", all.len());
    assert!(detail.starts_with(&count), "{detail}");

    fs::remove_dir_all(&target).unwrap();
    cluster.fails(0, "backup verify", "there is no repository");
    assert!(problem_of(ProblemKind::BackupMaintenanceFailed).is_some());
}

#[test]
fn files_are_listed_and_extracted_from_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    // It spans two chunks.
    let content = Vec::from_iter((0..300_000_u32).flat_map(u32::to_le_bytes));
    fs::create_dir_all(path("root/d")).unwrap();
    fs::write(path("root/d/f"), &content).unwrap();
    let Ok(made) = Command::new("/sbin/mkfs.ext4")
        .args(["-d", &path("root"), &path("image"), "4M"])
        .output()
    else {
        skipped!("mke2fs is not installed");
        return;
    };
    assert!(made.status.success(), "{made:?}");
    let cluster = Cluster::of(1);
    cluster.create_target(&cluster.lab.dir().join("backups"));
    cluster.run(0, &format!("volume create v --from {}", path("image")));
    cluster.create_with("g", WRITES, "--disk v --no-start");
    let id = cluster.new_backup();
    assert_eq!(cluster.run(0, "backup ls g")["items"][0]["id"], id);
    assert_eq!(
        cluster.run(0, &format!("backup ls {id}"))["items"][0]["name"],
        "d"
    );
    cluster.fails(0, "backup ls g /x", "/x not found on disk0");
    let extract = format!("backup extract g /d {}", path(""));
    cluster.run(0, &extract);
    assert!(fs::read(path("d/f")).unwrap() == content);
    cluster.fails(0, &extract, "is not a new file");
}

#[test]
fn the_vm_of_a_boot_test_is_deleted_after_a_cancel_and_after_its_daemon_was_killed() {
    let mut cluster = Cluster::of(1);
    cluster.create_target(&cluster.lab.dir().join("backups"));
    cluster.import_volume();
    cluster.create_with("g", WRITES, "--disk v --no-start");
    let request = BootBackup {
        backup: cluster.new_backup(),
        ..BootBackup::default()
    };
    let counts = |cluster: &Cluster| {
        let vms = cluster.api(0).list::<Guest>().wait().ok()?.items;
        let volumes = cluster.api(0).list::<Volume>().wait().ok()?.items;
        Some((vms.len(), volumes.len()))
    };
    for is_killed in [false, true] {
        cluster
            .api(0)
            .boot_backup("offsite", &request)
            .wait()
            .unwrap();
        cluster.await_flush(0);
        assert_eq!(counts(&cluster), Some((2, 2)));
        if is_killed {
            cluster.restart(0);
        } else {
            cluster.run(0, "job cancel boot-test-g");
        }
        cluster.until("only the original is left", |cluster| {
            counts(cluster) == Some((1, 1)) && cluster.process_ids(0).is_empty()
        });
        assert_eq!(cluster.run(0, "job show boot-test-g")["state"], "failed");
    }
    assert_eq!(
        cluster.metric(0, r#"godwit_backup_maintenance_failed{name="boot-test-g"}"#),
        Some(1.0)
    );
}

#[test]
fn a_vm_keeps_writing_while_its_s3_target_hangs_and_the_backup_shows_one_moment() {
    if !S3Server::is_installed() {
        return skipped!("SeaweedFS (weed) is not installed");
    }
    let cluster = Cluster::of(1);
    let server = S3Server::start(&cluster.lab.dir().join("s3")).unwrap();
    // It runs out within the first pack of the backup.
    let budget = Arc::new(AtomicI64::new(4 << 20));
    let endpoint = proxy(server.address(), budget.clone());
    let location = format!("s3://{}/a b/vms", S3Server::BUCKET);
    let with_secret = |line: &str, secret: &str| {
        let mut command = cluster.command(0, line);
        command.envs(S3Server::CREDENTIALS);
        ran(command.env("AWS_SECRET_ACCESS_KEY", secret))
    };
    let password = cluster.repository(Path::new(""));
    let create = format!(
        "backup target create offsite '{location}' --endpoint http://{endpoint} {password}"
    );
    assert_contains(&with_secret(&create, "wrong").stderr, "credentials");
    with_secret(&create, S3Server::CREDENTIALS[1].1).assert_success();
    // The rejected credentials come last, and must not replace the working ones.
    for (secret, works) in [(S3Server::CREDENTIALS[1].1, true), ("wrong", false)] {
        let replaced = with_secret("backup target set-credentials offsite", secret);
        assert_eq!(replaced.code == 0, works, "{replaced:?}");
    }

    // The guest's region comes last, behind more data than the worker can hold.
    let image = cluster.lab.dir().join("data.raw");
    shell(&format!("head -c 96M /dev/urandom >{}", image.display()));
    cluster.run(0, &format!("volume create data --from {}", image.display()));
    cluster.run(0, "volume create v --size 32M");
    let writes = FAST_WRITES.replace("blk=", "blk=1,");
    cluster.create_with("g", &writes, "--disk data --disk v");
    let before = cluster.await_flush(0);
    cluster.run(0, "backup create g --detach");
    until("the target hangs", || budget.load(Ordering::SeqCst) <= 0);
    cluster.await_flush(0);
    let during = cluster.await_flush(0);
    assert_eq!(cluster.run(0, "job show backup-g")["state"], "running");
    budget.store(i64::MAX, Ordering::SeqCst);
    cluster.run(0, "job wait backup-g");
    cluster.run(0, "vm stop g --force");
    cluster.run(0, "backup restore g --name old");
    let moment = cluster.moment_of("old-disk1");
    assert!(
        (before..during).contains(&moment),
        "{before} {moment} {during}"
    );
    let repository = format!("s3:http://{endpoint}/{}/a b/vms", S3Server::BUCKET);
    restic(&repository, "check --read-data");

    let id = string(&cluster.run(0, "backup list")["items"][0]["id"]);
    cluster.run(0, &format!("backup delete {}", &id[..8]));
    assert!(cluster.run(0, "backup prune")["result"]["stored_bytes"].as_u64() > Some(50 << 20));
}

#[test]
fn a_full_or_missing_target_and_a_small_pool_fail_with_their_cause() {
    if !in_own_namespaces() {
        return;
    }
    let target = tempfile::tempdir().unwrap();
    let dir = target.path().display();
    shell(&format!("mount -t tmpfs -o size=16m none {dir}"));
    let cluster = Cluster::of(1);
    let _pool = SmallPool::mount(&cluster, 0, 16);
    cluster.create_target(target.path());
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    fill(&target.path().join("filler"));
    cluster.fails(0, "backup create g", "No space left");
    cluster.await_event("backup of VM g failed");
    let failed = || cluster.metric(0, r#"godwit_backup_failed{guest="g"}"#);
    assert_eq!(failed(), Some(1.0));
    cluster.await_flush(0);
    fs::remove_file(target.path().join("filler")).unwrap();
    cluster.back_up();
    assert_eq!(failed(), Some(0.0));

    shell(&format!("mount -o remount,ro {dir}"));
    cluster.fails(0, "backup create g", "Read-only");
    cluster.run(0, "backup verify");
    fs::write(cluster.default_pool(0).join("filler"), vec![1; 9 << 20]).unwrap();
    cluster.fails(0, "backup restore g --name old", "the copy needs 4 MiB");
    cluster.fails(0, "vm snapshot g before", "the copy needs 4 MiB");
    shell(&format!("umount {dir}"));
    cluster.fails(0, "backup create g", "there is no repository");
    assert_eq!(fs::read_dir(target.path()).unwrap().count(), 0);
    cluster.until("no job has left a volume", |cluster| {
        cluster.names("volume").len() == 1
    });
}

#[test]
#[ignore = "waits for the clock for three minutes"]
fn a_schedule_runs_once_per_time_across_a_leader_change_and_applies_its_retention() {
    let mut cluster = Cluster::of(3);
    cluster.create_target(&cluster.lab.dir().join("backups"));
    cluster.import_volume();
    cluster.create_with("g", WRITES, "--disk v --label tier=prod");
    cluster.create(0, "other", "never");
    let now = jiff::Timestamp::now();
    let [first, second, end] =
        [70, 130, 150].map(|seconds| now + jiff::SignedDuration::from_secs(seconds));
    cluster.run(
        0,
        &format!(
            "backup schedule often --vms tier=prod --at {},{} --time-zone UTC --keep last=1",
            first.strftime("%H:%M"),
            second.strftime("%H:%M")
        ),
    );
    let leader = cluster.leader(0);
    for time in [first, end] {
        thread::sleep(jiff::Timestamp::now().duration_until(time).unsigned_abs());
        cluster.kill(leader);
        thread::sleep(std::time::Duration::from_secs(4));
        cluster.start(leader);
    }
    let jobs = cluster.run(0, "job list");
    let count = |name: &str| {
        items(&jobs)
            .iter()
            .filter(|job| job["name"] == name && job["state"] == "succeeded")
            .count()
    };
    assert_eq!(
        ["backup-g", "backup-other", "prune-offsite"].map(count),
        [2, 0, 2],
        "{jobs}"
    );
    assert_eq!(items(&cluster.run(0, "backup list")).len(), 1);
}
