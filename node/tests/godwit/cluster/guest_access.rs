//! The guest agent and a rescue boot with a stock Debian. `cloud_image.rs` describes the variables.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use godwit_testkit::until_within;

use super::sites::Site;
use super::{Cluster, Leases};
use crate::reach::in_own_namespaces_with_bridge;
use crate::support::{say_skipped, succeed, words};

const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
const RESCUE_ISO: &str = "/usr/lib/grub-rescue/grub-rescue-cdrom.iso";

/// The exit code and the output of a shell script in the guest.
fn exec(cluster: &Cluster, script: &str) -> (Option<i32>, String) {
    let output = cluster
        .command(1, "vm exec web -- sh -c")
        .arg(script)
        .output()
        .unwrap();
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

fn wait_for_agent(cluster: &Cluster) {
    until_within(BOOT_TIMEOUT, "the agent responds", || {
        match exec(cluster, "id debian") {
            (Some(0), _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
#[ignore = "needs an image, and minutes"]
fn an_administrator_gets_into_debian_through_its_agent_while_it_migrates_long_form() {
    let Ok(image) = std::env::var("GODWIT_CLOUD_IMAGE") else {
        return say_skipped("GODWIT_CLOUD_IMAGE names no image");
    };
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let mut cluster = Cluster::formed(Leases::Short, Site::apart(2));
    cluster.use_accelerator_for_linux();
    cluster.create_pool("shared", "shared");
    cluster.run(0, &format!("image import '{image}' --name debian"));
    cluster.run(0, "vm create web --image debian --pool shared --node a");
    wait_for_agent(&cluster);
    assert_eq!(
        exec(&cluster, "printf 'a\\0b'; exit 7"),
        (Some(7), "a\0b".into())
    );

    let dir = cluster.lab.dir().display().to_string();
    fs::write(format!("{dir}/password"), "hunter2 ü\n").unwrap();
    cluster.run(
        1,
        &format!("vm password web debian --password-file {dir}/password"),
    );
    let check =
        r#"perl -e 'exit(crypt("hunter2 ü", (getpwnam "debian")[1]) ne (getpwnam "debian")[1])'"#;
    assert_eq!(exec(&cluster, check).0, Some(0));
    succeed(Command::new("ssh-keygen").args(words(&format!("-q -t ed25519 -N '' -f {dir}/key"))));
    cluster.run(1, &format!("vm ssh-key web debian {dir}/key.pub"));
    let key = fs::read_to_string(format!("{dir}/key.pub")).unwrap();
    assert!(
        exec(&cluster, "cat ~debian/.ssh/authorized_keys")
            .1
            .contains(key.trim())
    );

    let content =
        Vec::from_iter((0..3_000_000_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8));
    fs::write(format!("{dir}/sent"), &content).unwrap();
    let has_migrated = AtomicBool::new(false);
    let rounds = std::thread::scope(|scope| {
        let work = scope.spawn(|| {
            let mut rounds = 0;
            while !has_migrated.load(Ordering::Acquire) {
                cluster.run(1, &format!("vm copy {dir}/sent web:/srv/"));
                cluster.run(1, &format!("vm copy web:/srv/sent {dir}/received"));
                assert!(fs::read(format!("{dir}/received")).unwrap() == content);
                assert_eq!(exec(&cluster, "echo >>/run/rounds").0, Some(0));
                rounds += 1;
            }
            rounds
        });
        let migrate = |(target, mode)| {
            cluster.answered(
                0,
                &format!("vm migrate web --target {target} --mode {mode}"),
            )
        };
        let results = [("b", "pre-copy"), ("a", "post-copy")].map(migrate);
        has_migrated.store(true, Ordering::Release);
        assert!(results.iter().all(|one| one.code == Some(0)));
        work.join().unwrap()
    });
    assert_eq!(
        exec(&cluster, "wc -l </run/rounds; ls -A /srv | grep -c partial").1,
        format!("{rounds}\n0\n")
    );
    let audit = cluster.command(0, "audit -o json").output().unwrap().stdout;
    let audit = String::from_utf8_lossy(&audit);
    assert!(
        audit.contains("command sh") && audit.contains("file /srv/sent"),
        "{audit}"
    );
    assert!(!audit.contains("hunter2") && !audit.contains("rounds"));

    let own = cluster.vm(0, "web")["disks"].clone();
    cluster.run(
        0,
        &format!("vm rescue web --iso {RESCUE_ISO} --firmware bios --yes"),
    );
    cluster.until("GRUB boots from the CD-ROM", |cluster| {
        cluster.ask(0, "vm logs web").document["text"]
            .as_str()
            .is_some_and(|log| log.contains("GRUB"))
    });
    cluster.run(0, "vm stop web --force");
    cluster.run(0, "vm start web");
    wait_for_agent(&cluster);
    assert_eq!(cluster.vm(0, "web")["disks"], own);
}
