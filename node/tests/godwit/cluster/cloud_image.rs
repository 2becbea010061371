//! Cloud images of distributions, from the import to the loss of a node. `GODWIT_CLOUD_IMAGE` names the image, which
//! `chaos-tests/nested/cloud-image.sh` makes of Debian's packages. With `GODWIT_CLOUD_PROCESSOR=software` the guest runs in
//! software, for hosts whose KVM boots no Linux.

use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use godwit_testkit::until_within;

use super::sites::Site;
use super::{Cluster, Leases, NAMES};
use crate::reach::in_own_namespaces_with_bridge;
use crate::support::{GODWIT, say_skipped, succeed, words};

/// A system starts in a minute or two without KVM, and later on a busy machine.
const BOOT: Duration = Duration::from_secs(600);

/// A guest with an SSH key, asked by way of a node.
struct Guest<'a> {
    cluster: &'a Cluster,
    ask: usize,
}

impl<'a> Guest<'a> {
    fn asked_at(cluster: &'a Cluster, ask: usize) -> Self {
        Self { cluster, ask }
    }

    /// `godwit vm ssh` with a command for the guest, ended after so many seconds: a connection that the guest forgets in a
    /// reboot would last for ever.
    fn ssh(&self, seconds: &str, command: &str) -> Command {
        let key = self.cluster.lab.dir().join("key");
        let options = ["BatchMode=yes", "ConnectTimeout=30"];
        let mut ssh = Command::new("timeout");
        ssh.args([seconds, GODWIT, "vm", "ssh", "--socket"])
            .arg(self.cluster.socket(self.ask))
            .args(["web", "-i"])
            .arg(key);
        ssh.args(options.iter().flat_map(|option| ["-o", option]));
        ssh.args(["-o", "UserKnownHostsFile=/dev/null"])
            .arg(command);
        ssh
    }

    fn run(&self, command: &str) -> Option<String> {
        let said = self.ssh("60", command).output().unwrap();
        let text = String::from_utf8_lossy(&said.stdout).trim().to_owned();
        said.status.success().then_some(text)
    }

    /// Repeats a command until it succeeds and `is_so`.
    fn until(&self, command: &str, is_so: impl Fn(&str) -> bool) -> String {
        until_within(BOOT, command, || {
            let output = self.ssh("60", command).output().unwrap();
            let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            if output.status.success() && is_so(&text) {
                return Ok(text);
            }
            let log = self.cluster.ask(self.ask, "vm logs web");
            let console = log.document["text"].as_str().unwrap_or(&log.stderr);
            Err(format!("{output:?}\nconsole:\n{console}"))
        })
    }
}

/// Sends zeros to the next client, some 6 MB a second, until `done` is set. Returns how many.
fn serve(listener: &TcpListener, done: &AtomicBool) -> usize {
    let (mut client, _) = listener.accept().unwrap();
    let zeros = vec![0; 64 << 10];
    let mut sent = 0;
    while !done.load(Ordering::Acquire) {
        client.write_all(&zeros).unwrap();
        sent += zeros.len();
        thread::sleep(Duration::from_millis(10));
    }
    sent
}

fn create_key(dir: &Path) {
    let key = dir.join("key");
    succeed(
        Command::new("ssh-keygen")
            .args(words("-q -t ed25519 -N '' -f"))
            .arg(key),
    );
}

fn lives_through_everything(options: &str) {
    let Some(image) = std::env::var_os("GODWIT_CLOUD_IMAGE") else {
        return say_skipped("GODWIT_CLOUD_IMAGE names no image");
    };
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let mut cluster = Cluster::formed(Leases::Short, Site::apart(3));
    cluster.use_accelerator_for_linux();
    let dir = cluster.lab.dir().to_owned();
    create_key(&dir);
    let key = dir.join("key.pub").display().to_string();
    cluster.create_pool("shared", "shared");
    let image = image.to_str().unwrap();
    cluster.run(0, &format!("image import '{image}' --name debian"));
    // The SSH session has a rule and the download has none. Both must survive the migrations.
    cluster.run(0, "security-group create ssh --allow tcp:22");
    let create = format!("vm create web --image debian --ssh-key {key} --pool shared");
    cluster.run(0, &format!("{create} --failover restart {options}"));

    let guest = Guest::asked_at(&cluster, 1);
    assert_eq!(guest.until("hostname", |_| true), "web");
    let size = guest.run("df --output=size -BG / | tail -1").unwrap();
    let size: u32 = size.trim_end_matches('G').trim().parse().unwrap();
    assert!(size >= 9, "the root has {size} GiB");

    // A new entry of the boot loader counts from the guest's own reboot on.
    let edit =
        "sudo sed -i 's/ ro / ro changed=1 /' /boot/grub/grub.cfg && sync && sudo systemctl reboot";
    guest.run(edit);
    guest.until("cat /proc/cmdline", |cmdline| cmdline.contains("changed=1"));

    let listener = TcpListener::bind("10.66.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let download = format!("bash -c 'cat < /dev/tcp/10.66.0.1/{port} | wc -c'");
    let mut at = cluster.runs_on(0, "web").unwrap();
    for mode in ["pre-copy", "post-copy", "hybrid"] {
        let to = (at + 1) % 3;
        let done = AtomicBool::new(false);
        let (sent, received) = thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, &done));
            let session = scope.spawn(|| guest.ssh("900", &download).output().unwrap());
            thread::sleep(Duration::from_secs(3));
            let migrate = format!("vm migrate web --target {} --mode {mode}", NAMES[to]);
            let moved = cluster.answered(0, &migrate);
            thread::sleep(Duration::from_secs(3));
            done.store(true, Ordering::Release);
            assert_eq!(moved.code, Some(0), "{mode}: {}", moved.stderr);
            (server.join().unwrap(), session.join().unwrap())
        });
        let text = String::from_utf8_lossy(&received.stdout);
        assert_eq!(text.trim(), sent.to_string(), "{mode}: {received:?}");
        cluster.until("the guest needs one node", |cluster| {
            cluster.vm(0, "web")["memory_from"].is_null()
        });
        at = to;
    }

    guest.run("echo kept | sudo tee /kept && sync").unwrap();
    cluster.kill_guests(at);
    cluster.kill(at);
    let guest = Guest::asked_at(&cluster, (at + 1) % 3);
    assert_eq!(guest.until("cat /kept", |_| true), "kept");
    assert_ne!(cluster.runs_on(guest.ask, "web"), Some(at));
}

#[test]
#[ignore = "needs an image, and minutes"]
fn a_cloud_image_lives_through_everything_long_form() {
    lives_through_everything("");
}

#[test]
#[ignore = "needs an image, and minutes"]
fn a_cloud_image_with_firmware_lives_through_everything_long_form() {
    lives_through_everything("--firmware");
}

#[test]
#[ignore = "needs an image and firmware for Cloud Hypervisor, and minutes"]
fn a_cloud_image_with_cloudhv_firmware_lives_through_everything_long_form() {
    let Ok(firmware) = std::env::var("GODWIT_CLOUDHV") else {
        return say_skipped("GODWIT_CLOUDHV names no CLOUDHV.fd");
    };
    lives_through_everything(&format!("--firmware '{firmware}'"));
}

#[test]
#[ignore = "needs an image, and minutes"]
fn a_running_debian_vm_is_backed_up_and_restored_into_a_new_cluster_long_form() {
    let Ok(image) = std::env::var("GODWIT_CLOUD_IMAGE") else {
        return say_skipped("GODWIT_CLOUD_IMAGE names no image");
    };
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let kept = tempfile::tempdir().unwrap();
    create_key(kept.path());
    let new_cluster = || {
        let mut cluster = Cluster::formed(Leases::Default, Site::apart(2));
        cluster.use_accelerator_for_linux();
        cluster.reached_by("default", 2);
        cluster.create_target(&kept.path().join("backups"));
        std::fs::copy(kept.path().join("key"), cluster.lab.dir().join("key")).unwrap();
        cluster
    };
    let cluster = new_cluster();
    cluster.run(0, &format!("image import '{image}' --name debian"));
    cluster.run(
        0,
        &format!(
            "vm create web --image debian --guest-agent --node a --ssh-key {}",
            kept.path().join("key.pub").display()
        ),
    );
    let guest = Guest::asked_at(&cluster, 0);
    guest.until("systemctl is-active qemu-guest-agent", |_| true);
    // The agent's channel is part of the migrated state.
    cluster.run(0, "vm migrate web --to b");
    let address = cluster.run(0, "vm show web")["networks"][0]["address"].clone();
    let agent = cluster.api(0).guest_agent("web").wait().unwrap();
    assert!(
        agent.interfaces[0]
            .addresses
            .iter()
            .any(|found| address == *found),
        "{agent:?}"
    );
    // Without a sync, only the freeze puts this on the disk.
    guest.run("echo kept | sudo tee /kept").unwrap();
    let job = cluster.run(0, "backup create web");
    assert_eq!(job["result"]["consistency"], "file-system", "{job}");
    guest
        .run("echo later | sudo tee /kept && sync")
        .expect("it is thawed");
    drop(cluster);

    let cluster = new_cluster();
    cluster.run(0, "backup verify web --boot --boot-timeout 600");
    cluster.run(0, "backup restore web");
    cluster.run(0, "vm start web");
    let guest = Guest::asked_at(&cluster, 0);
    assert_eq!(guest.until("cat /kept", |_| true), "kept");
    let stopped = cluster.answered(0, "vm stop web --grace 200");
    assert_eq!(stopped.code, Some(0), "{}", stopped.stderr);
    assert!(!stopped.stderr.contains("forced"), "{}", stopped.stderr);

    let original = cluster.run(0, "vm show web");
    cluster.run(0, "vm clone web web-2");
    cluster.run(0, "vm delete web --volumes");
    cluster.run(0, "vm clone web-2 web");
    assert_ne!(
        cluster.run(0, "vm start web")["networks"][0]["mac"],
        original["networks"][0]["mac"]
    );
    let id = cluster.run(0, "vm show web")["id"].clone();
    assert_eq!(
        id,
        guest.until("cat /var/lib/cloud/data/instance-id", |_| true)
    );
}
