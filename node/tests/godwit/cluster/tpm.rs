//! Linux with a TPM. `chaos-tests/nested/tpm-image.sh` builds its CD.

use std::time::Duration;
use std::{env, fs};

use godwit_testkit::until_within;
use rustix::process::{Pid, Signal, kill_process};

use super::{Cluster, NAMES};
use crate::reach::in_own_namespaces;
use crate::support::{field, string};

/// Waits until the VM on `node` unseals once more. Returns the secret, and a number that identifies the boot.
fn unsealed(cluster: &Cluster, node: usize) -> (u64, u64) {
    let before = cluster.last_line(node, "unsealed ");
    let line = until_within(Duration::from_secs(400), "the guest unseals", || {
        let line = cluster
            .last_line(node, "unsealed ")
            .filter(|line| Some(line) != before.as_ref());
        line.ok_or_else(|| cluster.last_line(node, "").unwrap_or_default())
    });
    eprintln!("node {}: {line}", NAMES[node]);
    (field(&line, "secret"), field(&line, "boot"))
}

fn swtpm(cluster: &Cluster, node: usize) -> Pid {
    let vm = cluster.process_ids(node)[0].as_raw_nonzero();
    let found = fs::read_dir("/proc").unwrap().find_map(|entry| {
        let stat = fs::read_to_string(entry.ok()?.path().join("stat")).ok()?;
        let (pid, rest) = stat.split_once(" (swtpm) ")?;
        Pid::from_raw(pid.parse().ok()?).filter(|_| rest.split(' ').nth(1) == Some(&vm.to_string()))
    });
    found.expect("swtpm is a child of the VM process")
}

#[test]
#[ignore = "boots Linux three times; run `.ci/run sealed_secret`"]
fn a_sealed_secret_survives_a_migration_a_failover_and_a_restore() {
    if !in_own_namespaces() {
        return;
    }
    let image = env::var("GODWIT_TPM_IMAGE").unwrap();
    let firmware = env::var("GODWIT_TPM_FIRMWARE").unwrap();
    let repository = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::of(3);
    cluster.use_accelerator_for_linux();
    cluster.reached_by("default", 3);
    cluster.create_target(repository.path());
    cluster.run(0, "network delete default");
    cluster.run(0, &format!("image import '{image}' --name linux"));
    let options = "--cdrom linux --disk-size 1M --memory 384M --tpm on --failover restart --replicas 3 --node a";
    cluster.run(0, &format!("vm create g --firmware '{firmware}' {options}"));
    let (secret, boot) = unsealed(&cluster, 0);

    cluster.run(0, "vm migrate g --to b");
    assert_eq!(unsealed(&cluster, 1), (secret, boot));
    cluster.run(0, "vm snapshot g warm --memory");
    cluster.run(0, "backup create g");
    kill_process(swtpm(&cluster, 1), Signal::KILL).unwrap();
    cluster.await_event("the TPM of VM g has failed");
    cluster.run(0, "vm migrate g --to c");
    assert_eq!(unsealed(&cluster, 2), (secret, boot));
    cluster.run(0, "vm stop g --force");
    cluster.run(0, "vm rollback g warm --yes");
    let home = cluster.until_running(0, "g");
    assert_eq!(unsealed(&cluster, home), (secret, boot));

    cluster.until("its volumes are replicated", |cluster| {
        let guest = cluster.vm(0, "g");
        guest["disks"].as_array().unwrap().iter().all(|disk| {
            let volume = cluster.volume(0, &string(&disk["volume"]["id"]));
            let replicas = volume["replication"]["replicas"].as_array();
            let replicas = replicas.into_iter().flatten();
            replicas.filter(|one| one["state"] == "in-sync").count() == 3
        })
    });
    cluster.lab.kill_node(home);
    let node = cluster.until_running_on((home + 1) % 3, "g", |node| node != home);
    let after = unsealed(&cluster, node);
    assert!(after.0 == secret && after.1 != boot);

    cluster.start_for_linux(home);
    cluster.run(node, "vm stop g --force");
    cluster.run(node, "backup restore g --name restored");
    cluster.run(node, "vm start restored");
    let node = cluster.until_running(node, "restored");
    let restored = unsealed(&cluster, node);
    assert!(restored.0 == secret && restored.1 != after.1);
}
