//! Rescue boots, and the guest agent of a stock Debian. `cloud_image.rs` describes the variables.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use godwit_testkit::until_within;

use super::sites::Site;
use super::{Cluster, Leases};
use crate::reach::{in_own_namespaces, in_own_namespaces_with_bridge};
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

/// `hlt`, again and again.
const HALT: &[u8] = &[0xf4, 0xeb, 0xfd];
/// A reset through the keyboard controller.
const REBOOT: &[u8] = &[0xb0, 0xfe, 0xe6, 0x64, 0xf4];

/// Real mode code that writes `line` to the serial port, and continues with `end`.
fn boot_code(line: &str, end: &[u8]) -> Vec<u8> {
    let writes = line
        .bytes()
        .chain(*b"\n")
        .flat_map(|byte| [0xb0, byte, 0xee]);
    [0xba, 0xf8, 0x03]
        .into_iter()
        .chain(writes)
        .chain(end.iter().copied())
        .collect()
}

/// An El Torito CD, whose `code` a BIOS runs without emulation.
fn bootable_cd(code: &[u8]) -> Vec<u8> {
    let mut cd = vec![0; 1 << 20];
    let mut put = |sector: usize, offset: usize, bytes: &[u8]| {
        cd[sector * 2048 + offset..][..bytes.len()].copy_from_slice(bytes);
    };
    put(16, 0, b"\x01CD001\x01");
    put(17, 0, b"\0CD001\x01EL TORITO SPECIFICATION");
    put(17, 0x47, &[19]);
    put(18, 0, b"\xffCD001\x01");
    put(19, 0, &[1]);
    put(
        19,
        28,
        &[0xaa, 0x55, 0x55, 0xaa, 0x88, 0, 0, 0, 0, 0, 4, 0, 20],
    );
    put(20, 0, code);
    cd
}

#[test]
fn a_rescue_system_boots_once_and_its_reboot_boots_the_disk() {
    if !std::path::Path::new("/usr/share/seabios/bios-256k.bin").exists() {
        return say_skipped("SeaBIOS is not installed");
    }
    if !in_own_namespaces() {
        return;
    }
    // A KVM without hardware virtualization cannot run firmware.
    let mut cluster = Cluster::of(1);
    cluster.restart_with(0, "--processor software");
    cluster.until("the node reports its accelerator", |cluster| {
        cluster.ask(0, "node show a").document["processor"] == "software"
    });
    let mut disk = boot_code("from the disk", HALT);
    disk.resize(1 << 20, 0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    for (name, content) in [
        ("disk.img", disk),
        ("live.iso", bootable_cd(&boot_code("from the CD", HALT))),
        ("repair.iso", bootable_cd(&boot_code("repaired", REBOOT))),
    ] {
        let path = cluster.lab.dir().join(name);
        fs::write(&path, content).unwrap();
        cluster.run(0, &format!("image import {}", path.display()));
    }
    let wait_for_log = |options: &str, line: &str| {
        cluster.until(line, |cluster| {
            let log = cluster.ask(0, &format!("vm logs web {options}")).document;
            log["text"].as_str().is_some_and(|text| text.contains(line))
        });
    };
    cluster.run(
        0,
        "vm create web --image disk --cdrom live --firmware bios --memory 128M --disk-size 2M",
    );
    wait_for_log("", "from the CD");
    cluster.run(0, "vm stop web --force");
    cluster.run(0, "vm eject web");
    let own = cluster.vm(0, "web")["disks"].clone();

    // What cannot work is rejected before the VM is shut down.
    cluster.run(0, "vm start web");
    cluster.fails(
        0,
        "vm rescue web --iso disk --yes",
        "not a bootable ISO image",
    );
    cluster.run(0, "node cordon a");
    cluster.fails(0, "vm rescue web --iso repair --yes", "cordoned");
    assert_eq!(cluster.vm(0, "web")["intent"], "running");
    cluster.run(0, "node uncordon a");
    cluster.run(0, "vm stop web --force");

    // The rescue system has this value already, so the change must not pass as done.
    cluster.run(0, "vm set web --firmware uefi");
    cluster.run(0, "vm rescue web --iso live --firmware bios");
    cluster.fails(0, "vm set web --firmware bios", "rescue");
    cluster.run(0, "vm stop web --force");
    cluster.run(0, "vm set web --firmware bios");

    cluster.run(0, "vm rescue web --iso repair");
    wait_for_log("", "from the disk");
    wait_for_log("--previous", "repaired");
    assert_eq!(cluster.vm(0, "web")["disks"], own);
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
