//! `godwit vm import`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::Cluster;
use super::remote::{ask, client, serve_api};
use crate::support::{assert_contains, free_address, names, succeed};

const WEB: &str = include_str!("../../../import/tests/import/fixtures/web.xml");
const VMWARE: &str = include_str!("../../../import/tests/import/fixtures/vmware.ovf");
const PROXMOX: &str = "\
bios: ovmf
efidisk0: local:100/vm-100-disk-1.raw,efitype=4m
memory: 256
name: db
scsi0: local:100/vm-100-disk-0.raw
usb0: host=046d:c52b
";
/// The node may lack the bridge and the firmware, which a stopped VM does not need.
const PLACE: &str = "--pool disks --node a";

fn shell(dir: &Path, script: &str) {
    succeed(Command::new("sh").args(["-ec", script]).current_dir(dir));
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = names(dir).into_iter().map(|name| dir.join(name));
    paths
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

/// The start of an OVMF variable store, with data where its variables are.
fn variable_store() -> Vec<u8> {
    let mut store = vec![0x5a; 0x8_4000];
    let guid = b"\x8d\x2b\xf1\xff\x96\x76\x8b\x4c\xa9\x85\x27\x47\x07\x5b\x4f\x50";
    store[16..32].copy_from_slice(guid);
    store[32..40].copy_from_slice(&0x8_4000_u64.to_le_bytes());
    store[40..44].copy_from_slice(b"_FVH");
    store
}

/// Writes a VM in each format, and returns the content of their disk.
fn write_sources(dir: &Path) -> Vec<u8> {
    let mut disk: Vec<u8> = (0..1_u32 << 20).map(|at| (at % 251) as u8).collect();
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("base.raw"), &disk).unwrap();
    let domain = WEB.replace("/var/lib/libvirt/images/", "");
    fs::write(dir.join("web.xml"), domain).unwrap();
    fs::write(dir.join("100.conf"), PROXMOX).unwrap();
    fs::write(dir.join("vm-100-disk-1.raw"), variable_store()).unwrap();
    fs::write(dir.join("app.ovf"), VMWARE).unwrap();
    shell(
        dir,
        "qemu-img create -f qcow2 -b \"$PWD/base.raw\" -F raw web.qcow2
         qemu-io -c 'write -P 7 0 512' web.qcow2
         cp web.qcow2 vm-100-disk-0.raw
         truncate -s 1M vm-100-disk-0.raw
         qemu-img convert -O vmdk -o subformat=streamOptimized web.qcow2 app-disk1.vmdk
         sha256sum --tag app.ovf app-disk1.vmdk > app.mf
         tar cf app.ova app.ovf app.mf app-disk1.vmdk
         gzip < app-disk1.vmdk | head -c 40 > cut.gz",
    );
    // The first disk can be copied, and the second one is found to be truncated only then.
    let broken = VMWARE
        .replace("\"vmdisk2\"/>", "\"vmdisk2\" ovf:fileRef=\"file2\"/>")
        .replace(
            "</References>",
            "<File ovf:href=\"cut.gz\" ovf:id=\"file2\" ovf:compression=\"gzip\"/></References>",
        );
    fs::write(dir.join("broken.ovf"), broken).unwrap();
    disk[..512].fill(7);
    disk
}

#[test]
fn vms_are_imported_with_their_disks_and_the_source_is_unchanged() {
    if Command::new("qemu-img").arg("--version").output().is_err() {
        return godwit_testkit::say_skipped("qemu-img is not installed");
    }
    let mut cluster = Cluster::of(1);
    let address = free_address();
    serve_api(&mut cluster, 0, &address);
    cluster.until_ready(0);
    let source = cluster.lab.dir().join("source");
    let disk = write_sources(&source);
    let before = contents(&source);
    let pool = cluster.create_pool("disks", "local");
    cluster.run(0, "network create lan --bridge gw-import");
    let import = |rest: &str| format!("vm import {}/{rest} {PLACE}", source.display());
    let count = |kind: &str| cluster.names(kind).len();
    let volume = |vm: &Value, index: usize| {
        let id = vm["disks"][index]["volume"]["id"].as_str().unwrap();
        fs::read(pool.join(id)).unwrap()
    };

    let plan = cluster.run(0, &import("web.xml --net br0=lan --dry-run"));
    assert_eq!(plan["problems"], json!([]));
    assert_eq!(plan["uuid"], "6f1c2a9e-3b4d-4c5e-8f70-123456789abc");
    assert_eq!(plan["disks"][0]["size_bytes"], 1 << 20);
    let plan = cluster.run(0, &import("100.conf --dry-run"));
    assert_eq!(plan["losses"][0]["item"], "usb0");
    assert_eq!(plan["ready"], false);

    cluster.fails(0, &import("100.conf"), "046d:c52b");
    cluster.fails(0, &import("web.xml"), "--net br0=NETWORK");
    let base = File::open(source.join("base.raw")).unwrap();
    base.lock().unwrap();
    cluster.fails(0, &import("web.xml --net lan"), "is in use");
    base.unlock().unwrap();
    let broken = import("broken.ovf --net lan --accept-losses");
    cluster.fails(0, &broken, "cannot copy vmdisk2");
    assert_eq!(count("vm"), 0);
    cluster.until("the copied disk is erased", |_| count("volume") == 0);

    let web = cluster.run(0, &import("web.xml --net br0=lan"));
    assert_eq!(web["state"], "stopped");
    assert_eq!(web["vcpus"], 2);
    assert_eq!(web["memory_bytes"], 2_u64 << 30);
    assert_eq!(web["firmware"], "bios");
    assert_eq!(web["networks"][0]["mac"], "52:54:00:12:34:56");
    assert_eq!(web["networks"][0]["network"]["name"], "lan");
    assert!(volume(&web, 0) == disk);
    cluster.fails(0, &import("web.xml --net lan --name again"), "--new-macs");

    // This raw disk begins with a qcow2 header, which must not lead to its backing file.
    let db = cluster.run(0, &import("100.conf --accept-losses"));
    assert!(volume(&db, 0) == before[&source.join("vm-100-disk-0.raw")]);
    assert_eq!(db["firmware"], "auto");
    assert_eq!(db["disks"][1]["id"], "uefi-variables");
    assert!(volume(&db, 1).starts_with(&variable_store()));

    // A client that is not on the node uploads the disks.
    let identity = client(&cluster.nodes[0].dir, "importer");
    let command = import("app.ova --net lan --accept-losses");
    let output = ask(&format!("https://{address}"), &identity, &command);
    output.assert_success();
    let app: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(app["name"], "app-server");
    assert_contains(&output.stderr, "app.ova/app-disk1.vmdk");
    assert!(volume(&app, 0) == disk);
    assert_eq!((count("vm"), count("volume"), count("image")), (3, 6, 0));

    assert!(contents(&source) == before);
    check_guest_hardware(&cluster, &source, volume);
}

/// A VMDK is examined only while it is copied.
fn check_guest_hardware(
    cluster: &Cluster,
    source: &Path,
    volume: impl Fn(&Value, usize) -> Vec<u8>,
) {
    let mut disk = vec![0; 1 << 20];
    // An MBR with an active NTFS partition.
    for (at, byte) in [(446, 0x80), (450, 7), (510, 0x55), (511, 0xaa)] {
        disk[at] = byte;
    }
    fs::write(source.join("c.raw"), disk).unwrap();
    shell(source, "qemu-img convert -O vmdk c.raw c.vmdk");
    let configuration = "name: win\nmemory: 64\nsata0: local:c.vmdk\nnet0: e1000\ntpmstate0: local:base.raw,version=v2.0";
    fs::write(source.join("101.conf"), configuration).unwrap();
    let source_dir = source.display();
    let import = |rest: &str| format!("vm import {source_dir}/101.conf --net lan {rest} {PLACE}");
    cluster.fails(0, &import("--accept-losses"), "--skip tpm-state");
    let win = cluster.run(0, &import("--skip tpm-state"));
    assert_eq!(
        win["pc"],
        json!({"machine": "pc", "rtc": "local", "tpm": true, "hyperv": true})
    );
    assert_eq!(win["memory_bytes"], 128 << 20);
    assert_eq!(win["disks"][0]["bus"], "nvme");

    if Command::new("swtpm").arg("--version").output().is_err() {
        return godwit_testkit::say_skipped("swtpm is not installed");
    }
    // swtpm creates its state, and exits at the end of its input.
    shell(
        source,
        "swtpm chardev --tpm2 --fd 3 --tpmstate dir=. --flags not-need-init 3</dev/null",
    );
    let state = source.join("tpm2-00.permall");
    let options = format!(
        "--name linux --os linux --disk tpm-state={}",
        state.display()
    );
    let linux = cluster.run(0, &import(&options));
    assert_eq!(linux["disks"][0]["bus"], "scsi");
    assert_eq!(linux["networks"][0]["interface_name"], "ens18");
    assert!(volume(&linux, 1).starts_with(&fs::read(state).unwrap()));
}
