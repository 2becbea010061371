//! A stock Debian VM is imported from libvirt, changed and migrated, while it serves one SSH session.
//!
//! `GODWIT_MBR_IMAGE` names its disk, from `chaos-tests/nested/mbr-image.sh`. `cloud_image.rs` describes
//! `GODWIT_CLOUD_PROCESSOR`.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::Value;

use super::networks::{create_lan, until_all_have};
use super::sites::Site;
use super::{Cluster, Leases};
use crate::reach::{in_own_namespaces, make_bridge, shell};
use crate::support::{GODWIT, KillOnDrop, PATIENCE, say_skipped};

const TOOLS: [&str; 6] = [
    "virt-install",
    "ssh",
    "ssh-keygen",
    "sfdisk",
    "debugfs",
    "nft",
];
/// For a script in the guest. The first one also waits for the boot, which takes minutes in the emulator on a busy machine.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the guest waits for a condition, and the cluster for the guest.
const WAIT_SECONDS: u32 = 180;
/// Begins the line with a script's exit status.
const STATUS: &str = "@status ";
const UUID: &str = "6f1c2a9e-3b4d-4c5e-8f70-123456789abc";
const FIRST_MAC: &str = "52:54:00:43:00:05";
const ADDED_MAC: &str = "52:54:00:43:00:06";
const DISK: &str = "/dev/disk/by-id/virtio-data";
/// The size of the guest's memory in KiB, as a shell expression.
const MEMORY_KIB: &str = "$(awk '/^MemTotal/ { print $2 }' /proc/meminfo)";

/// Gives a copy of the image what an installed system has: SSH keys and a network configuration. Nothing in it concerns hot
/// plug. The added NIC has its own subnet, so that it takes no route from the SSH session.
///
/// debugfs exits with 0 after an error, so one file is read back. libvirt's test driver needs no daemon.
const DEFINE: &str = r#"
cp --sparse=always "$IMAGE" web.raw
ssh-keygen -q -t ed25519 -N '' -f key
ssh-keygen -q -t ed25519 -N '' -f host-key
echo 'AuthorizedKeysFile /etc/ssh/authorized_keys' >keys.conf
printf '[Match]\nMACAddress=%s\n[Network]\nDHCP=ipv4\n' "$FIRST_MAC" >first.network
printf '[Match]\nMACAddress=%s\n[Network]\nAddress=10.67.0.2/24\n' "$ADDED_MAC" >added.network
: >empty
chmod 644 key.pub keys.conf first.network added.network
start=$(sfdisk -d web.raw | sed -n 's/^web.raw1 : start= *\([0-9]*\),.*/\1/p')
root="web.raw?offset=$((start * 512))"
debugfs -w -f - "$root" >&2 <<COMMANDS
cd /etc/cloud
write empty cloud-init.disabled
cd /etc/systemd/network
write first.network first.network
write added.network added.network
cd /etc/systemd/system/multi-user.target.wants
symlink systemd-networkd.service /lib/systemd/system/systemd-networkd.service
cd /etc/ssh/sshd_config.d
write keys.conf keys.conf
cd /etc/ssh
write host-key ssh_host_ed25519_key
write key.pub authorized_keys
COMMANDS
debugfs -R 'cat /etc/ssh/authorized_keys' "$root" | cmp - key.pub
virt-install --connect test:///default --print-xml --import --osinfo debian11 --graphics none \
    --name web --uuid "$UUID" --vcpus 1 --memory 1024 --features acpi=on \
    --disk "path=$PWD/web.raw,format=raw,bus=virtio" \
    --network "bridge=virbr0,model=virtio,mac=$FIRST_MAC" \
    --channel unix,target.type=virtio,target.name=org.qemu.guest_agent.0 \
    --watchdog default >web.xml
"#;

/// Two workers that copy and compare memory, and start processes, until they are told to stop. More would starve the nodes
/// of a small host.
const START_LOAD: &str = r#"
for worker in 1 2; do
    while [ ! -e /run/stop ]; do
        cp /run/seed /dev/shm/load$worker && cmp /run/seed /dev/shm/load$worker || echo "worker $worker failed"
        echo >>/run/rounds
    done >>/run/load-errors 2>&1 && touch /run/stopped$worker &
done >/dev/null 2>&1
"#;

/// VM `web`, with the SSH session that runs every script. A failed test prints the VM's state when this is dropped.
struct Debian<'a> {
    cluster: &'a Cluster,
    /// `godwit vm ssh` has replaced itself with ssh.
    ssh: KillOnDrop,
    lines: Receiver<String>,
    began: Instant,
}

impl<'a> Debian<'a> {
    /// Starts the session, which waits for the guest's SSH server. It never reconnects.
    fn log_in(cluster: &'a Cluster, key: &Path) -> Self {
        let options = ["BatchMode=yes", "UserKnownHostsFile=/dev/null"];
        let mut ssh = Command::new(GODWIT)
            .args(["vm", "ssh", "--wait", "500", "--socket"])
            .arg(cluster.socket(0))
            .args(["web", "-l", "root", "-i"])
            .arg(key)
            .args(options.iter().flat_map(|option| ["-o", option]))
            .arg("bash")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (output, (sender, lines)) = (BufReader::new(ssh.stdout.take().unwrap()), channel());
        thread::spawn(move || {
            let lines = output.split(b'\n').map_while(Result::ok);
            lines
                .map(|line| String::from_utf8_lossy(&line).into_owned())
                .try_for_each(|line| sender.send(line))
        });
        Self {
            cluster,
            ssh: KillOnDrop(ssh),
            lines,
            began: Instant::now(),
        }
    }

    fn log(&self, text: &str) {
        eprintln!("[{:4} s] {text}", self.began.elapsed().as_secs());
    }

    /// Starts a script, which ends at its first failing command.
    fn send(&self, script: &str) -> Result<(), String> {
        let input = format!("(set -e\n{script}\n) </dev/null 2>&1; printf '\\n{STATUS}%s\\n' $?\n");
        let mut stdin = self.ssh.0.stdin.as_ref().unwrap();
        let sent = stdin.write_all(input.as_bytes());
        sent.map_err(|error| format!("the SSH session has ended: {error}"))
    }

    fn try_script(&self, script: &str, timeout: Duration) -> Result<String, String> {
        self.send(script)?;
        let deadline = Instant::now() + timeout;
        let mut output: Vec<String> = Vec::new();
        let failure = loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) => match line.strip_prefix(STATUS) {
                    Some("0") => return Ok(output.join("\n").trim().to_owned()),
                    Some(status) => break format!("exit status {status}"),
                    None => output.push(line),
                },
                Err(error) => break format!("the SSH session has stalled or ended: {error}"),
            }
        };
        Err(format!("{failure}\n{}", output.join("\n")))
    }

    /// Runs a script in the guest, and returns its output.
    fn script(&self, script: &str) -> String {
        self.log(&format!("guest: {script}"));
        self.try_script(script, SCRIPT_TIMEOUT)
            .unwrap_or_else(|failure| panic!("{script}: {failure}"))
    }

    /// Waits until a shell condition holds in the guest.
    fn until(&self, condition: &str) {
        self.script(&format!(
            "SECONDS=0; until {condition}; do [ $SECONDS -lt {WAIT_SECONDS} ]; sleep 0.5; done"
        ));
    }

    fn godwit(&self, command: &str) -> Value {
        self.log(&format!("godwit {command}"));
        self.cluster.run(0, command)
    }

    /// Runs a command, and waits until its change is in effect.
    fn change(&self, command: &str) {
        self.godwit(command);
        self.godwit(&format!(
            "vm wait web --for applied --timeout {WAIT_SECONDS}"
        ));
    }

    /// Waits until the guest has `vcpus` online, each of which runs a process, and about `memory_kib`.
    fn await_size(&self, vcpus: u32, memory_kib: u64) {
        self.until(&format!(
            "[ $(grep -c ^processor /proc/cpuinfo) = {vcpus} ]"
        ));
        let last = vcpus - 1;
        self.script(&format!(
            "for cpu in $(seq 0 {last}); do taskset -c $cpu true; done"
        ));
        // Half a memory block of Linux.
        let (least, most) = (memory_kib - (64 << 10), memory_kib + (64 << 10));
        self.until(&format!(
            "[ {MEMORY_KIB} -gt {least} -a {MEMORY_KIB} -lt {most} ]"
        ));
    }

    /// Checks that the load still makes progress, and that the data in memory is intact.
    fn verify_memory(&self) {
        let rounds = self.script("wc -l </run/rounds");
        self.until(&format!("[ $(wc -l </run/rounds) -gt {rounds} ]"));
        assert_eq!(self.script("cat /run/load-errors"), "");
        self.script("for copy in /dev/shm/copy*; do cmp /run/seed $copy; done");
    }

    /// Checks the data on the added disk, which must be read from it again.
    fn verify_disk(&self) {
        self.script(&format!(
            "umount /mnt; blockdev --flushbufs {DISK}; mount {DISK} /mnt
             cmp /run/seed /mnt/data; cmp -n 4M /run/seed {DISK} 0 124M"
        ));
    }
}

impl Drop for Debian<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let shown = self.cluster.ask(0, "vm show web");
            eprintln!("--- vm show\n{:#}\n{}", shown.document, shown.stderr);
            eprintln!("--- serial log\n{}", serial_log(self.cluster));
            let script = "set +e; dmesg | tail -n 200; journalctl -b -p warning -n 50 --no-pager
                grep -H . /sys/devices/system/cpu/{present,online} /sys/devices/system/memory/auto_online_blocks
                ls /run/udev/rules.d /run/credentials/* /dev/disk/by-id; lsmem -o +ZONES; head -n 3 /proc/meminfo
                lsblk; ip address; lsmod; true";
            let (Ok(state) | Err(state)) = self.try_script(script, PATIENCE);
            eprintln!("--- guest\n{state}");
        }
    }
}

/// The serial logs of the VM's processes. Each begins at a start or a migration.
pub(super) fn serial_log(cluster: &Cluster) -> String {
    let sockets = (0..2).flat_map(|node| cluster.sockets(node));
    let logs = sockets.flat_map(|socket| fs::read(socket.with_file_name("serial.log")));
    String::from_utf8_lossy(&logs.flatten().collect::<Vec<u8>>()).into_owned()
}

/// Two nodes with the NAT network `default`, and the network `lan`, on which the test has the address 10.67.0.1.
pub(super) fn two_nodes() -> Cluster {
    make_bridge();
    shell("ip address add 10.67.0.1/24 dev br0");
    let sites = Site::apart(2);
    // With `br_netfilter`, the NAT network's rules would drop what `br0` only bridges.
    let setting = "/proc/sys/net/bridge/bridge-nf-call-iptables";
    for site in &sites {
        site.shell(&format!("test ! -e {setting} || echo 0 > {setting}"));
    }
    let mut cluster = Cluster::formed(Leases::Default, sites);
    cluster.use_accelerator_for_linux();
    cluster.reached_by("default", 2);
    create_lan(&cluster);
    until_all_have(&cluster, "default");
    cluster
}

/// Defines the VM with virt-install, imports it, and starts it on node `a`.
fn import<'a>(cluster: &'a Cluster, image: &Path) -> Debian<'a> {
    let source = cluster.lab.dir().join("libvirt");
    fs::create_dir(&source).unwrap();
    let defined = Command::new("sh")
        .args(["-ec", DEFINE])
        .env("IMAGE", image.canonicalize().unwrap())
        .envs([
            ("UUID", UUID),
            ("FIRST_MAC", FIRST_MAC),
            ("ADDED_MAC", ADDED_MAC),
        ])
        .current_dir(&source)
        .output()
        .unwrap();
    assert!(defined.status.success(), "{defined:?}");
    let xml = source.join("web.xml");
    let command = format!(
        "vm import {} --net virbr0=default --node a --start",
        xml.display()
    );
    cluster.run(0, &command);
    Debian::log_in(cluster, &source.join("key"))
}

fn check_identity(web: &Debian<'_>) {
    web.script("systemctl is-system-running --wait || true; test ! -e /sys/firmware/efi");
    let shown = web.godwit("vm show web");
    assert_eq!(shown["firmware"], "bios");
    assert_eq!(web.script("cat /sys/class/dmi/id/product_uuid"), UUID);
    // libvirt puts the NIC of an i440fx without a display in slot 2.
    let name = "ens2";
    assert_eq!(web.script("ls /sys/class/net"), format!("{name}\nlo"));
    assert_eq!(
        web.script(&format!("cat /sys/class/net/{name}/address")),
        FIRST_MAC
    );
}

/// Leaves a file system mounted on the first half of the disk, and data at the end of its new half.
fn add_and_grow_disk(web: &Debian<'_>) {
    web.change("vm disk add web --size 64M --id data");
    web.until(&format!("[ -b {DISK} ]"));
    web.script(&format!(
        "mkfs.ext4 -q {DISK}; mount {DISK} /mnt; cp /run/seed /mnt/data; sync"
    ));
    web.change("vm disk resize web data +64M");
    web.until(&format!(
        "[ $(blockdev --getsize64 {DISK}) = {} ]",
        128 << 20
    ));
    web.script(&format!(
        "dd if=/run/seed of={DISK} bs=1M seek=124 oflag=direct conv=fsync"
    ));
}

fn migrate(web: &Debian<'_>) {
    web.godwit("vm migrate web --to b");
    web.cluster.until("the VM needs only node b", |cluster| {
        let shown = cluster.run(0, "vm show web");
        let is_settled = shown["moving"].is_null() && shown["memory_from"].is_null();
        is_settled && cluster.runs_on(0, "web") == Some(1)
    });
}

fn remove_disk(web: &Debian<'_>) {
    if web.script("command -v qemu-ga || true").is_empty() {
        say_skipped("the image has no guest agent to protect a mounted disk");
    } else {
        web.cluster.until("the guest agent responds", |cluster| {
            let agent = cluster.api(0).guest_agent("web").wait().ok()?;
            agent.responding.then_some(())
        });
        web.godwit("vm disk remove web data");
        let pending = web.godwit("vm show web")["pending"].take();
        let reason = pending["reason"].as_str().unwrap_or_default();
        assert!(reason.contains("mounted data at /mnt"), "{pending}");
        web.verify_disk();
    }
    web.script("umount /mnt");
    web.change("vm disk remove web data");
    web.until("[ $(ls /sys/block | grep -c ^vd) = 1 ]");
}

/// The nodes of this test's mount namespace read a copy of `/proc/meminfo`, so the host is never short of memory.
fn reclaim_under_pressure(web: &Debian<'_>) {
    const MIB: u64 = 1 << 20;
    let wait = |what: &str, is_so: &dyn Fn(&Value) -> bool| {
        let usage = web.cluster.until(what, |cluster| {
            let usage = cluster.run(0, "vm show web")["usage"].take();
            is_so(&usage).then_some(usage)
        });
        web.log(&format!("{what}: {usage}"));
        usage["resident_bytes"].as_u64().unwrap()
    };
    let balloon = |usage: &Value| usage["guest_memory"]["balloon_bytes"].as_u64();
    web.change("vm set web --min-memory 640M");
    // The page cache is memory that the guest can give up, but does not report as free.
    web.script("exec 3</dev/vda; head -c 600M <&3 >/dev/null; sleep 600 <&3 >/dev/null 2>&1 &");
    let before = wait("the guest reports statistics", &|usage| {
        balloon(usage) == Some(0)
    });

    let real = fs::read_to_string("/proc/meminfo").unwrap();
    let line = real.lines().find(|line| line.starts_with("MemAvailable"));
    let copy = web.cluster.lab.dir().join("meminfo");
    fs::write(&copy, real.replace(line.unwrap(), "MemAvailable: 1 kB")).unwrap();
    shell(&format!("mount --bind {} /proc/meminfo", copy.display()));
    wait("the VM has shrunk to its minimum", &|usage| {
        let resident = usage["resident_bytes"].as_u64();
        balloon(usage) == Some(384 * MIB) && resident.is_some_and(|now| now + 128 * MIB < before)
    });
    shell("umount -l /proc/meminfo");
    wait("the VM has its memory back", &|usage| {
        balloon(usage) == Some(0)
    });
    web.script("for copy in /dev/shm/copy*; do cmp /run/seed $copy; done");
}

/// A kernel that has panicked no longer pings its watchdog, so one panic tests both devices. This ends the SSH session.
fn panic_and_reset(web: &Debian<'_>) {
    web.script("test -d /sys/module/pvpanic_mmio; modprobe wdat_wdt");
    web.until("[ -c /dev/watchdog0 ]");
    // The pings outlast the timeout. The watchdog keeps running when its file is closed without the magic character.
    web.script(
        "wdctl --settimeout 10 /dev/watchdog0; sync
         for second in $(seq 12); do echo; sleep 1; done >/dev/watchdog0",
    );
    web.send("echo c >/proc/sysrq-trigger").unwrap();
    web.cluster.await_event("the kernel of VM web has panicked");
    web.cluster.await_event("the watchdog has reset VM web");
    web.cluster.until("GRUB runs again", |_| {
        let log = serial_log(web.cluster);
        let (_, after) = log.split_once("Kernel panic")?;
        after.contains("Loading Linux").then_some(())
    });
}

#[test]
#[ignore = "takes minutes, and needs GODWIT_MBR_IMAGE from chaos-tests/nested/mbr-image.sh"]
fn an_imported_debian_vm_is_changed_and_migrated_during_an_ssh_session_long_form() {
    let Some(image) = std::env::var_os("GODWIT_MBR_IMAGE") else {
        return say_skipped("GODWIT_MBR_IMAGE is not set");
    };
    let is_missing = |tool: &&str| shell(&format!("command -v {tool} || true")).is_empty();
    if let Some(tool) = TOOLS.into_iter().find(is_missing) {
        return say_skipped(&format!("{tool} is not installed"));
    }
    if godwit_system::firmware::installed_bios().is_err() {
        return say_skipped("SeaBIOS is not installed");
    }
    if !in_own_namespaces() {
        return;
    }
    let cluster = two_nodes();
    let web = import(&cluster, Path::new(&image));
    check_identity(&web);
    let small_kib: u64 = web.script(&format!("echo {MEMORY_KIB}")).parse().unwrap();
    let large_kib = small_kib + (2 << 20);
    web.await_size(1, small_kib);
    web.script("head -c 4M /dev/urandom >/run/seed; touch /run/rounds /run/load-errors");
    add_and_grow_disk(&web);

    web.script(START_LOAD);
    web.change("vm set web --vcpus 4 --memory 3G");
    web.await_size(4, large_kib);
    // Linux prefers the added, movable memory for these files, so it has to move them when the VM shrinks.
    web.script("tee /dev/shm/copy{1..32} </run/seed >/dev/null");
    web.change(&format!("vm nic add web lan,id=added,mac={ADDED_MAC}"));
    let added_nic_works = "ping -c 1 -W 2 -I 10.67.0.2 10.67.0.1 >/dev/null";
    web.until(added_nic_works);

    migrate(&web);
    web.await_size(4, large_kib);
    web.verify_memory();
    web.verify_disk();
    web.until(added_nic_works);

    web.change("vm set web --vcpus 1 --memory 1G");
    web.await_size(1, small_kib);
    web.verify_memory();
    web.script("touch /run/stop");
    web.until("[ -e /run/stopped1 -a -e /run/stopped2 ]");

    web.change("vm nic remove web added");
    web.until(&format!("! grep -q {ADDED_MAC} /sys/class/net/*/address"));
    remove_disk(&web);
    reclaim_under_pressure(&web);
    let oopses = "dmesg | grep -E -A 30 'BUG:|WARNING: CPU|Oops|ACPI (BIOS )?Error' || true";
    assert_eq!(web.script(oopses), "");
    panic_and_reset(&web);
}
