//! Guests that firmware starts, with CDs. The firmware is a small one of this test, so none has to be installed.

use std::fs;

use serde_json::Value;

use super::Cluster;
use super::networks::has_network;
use crate::reach::in_own_namespaces;
use crate::support::assert_contains;

/// What the firmware writes to the serial port.
const LINE: &[u8] = b"firmware runs\n";

/// A firmware volume that writes [`LINE`] and halts.
fn firmware() -> Vec<u8> {
    const CODE: usize = 3968;
    let mut image = vec![0; 4096];
    image[40..44].copy_from_slice(b"_FVH");
    // `mov dx, 0x3f8`, then for each byte `mov al, byte; out dx, al`, then `hlt` again and again.
    let mut code = vec![0xba, 0xf8, 0x03];
    code.extend(LINE.iter().flat_map(|byte| [0xb0, *byte, 0xee]));
    code.extend([0xf4, 0xeb, 0xfd]);
    image[CODE..][..code.len()].copy_from_slice(&code);
    // The processor begins here, and jumps there.
    image[4080..4083].copy_from_slice(&[0xe9, 0x8d, 0xff]);
    image
}

/// A CD that UEFI starts, as far as its boot catalog says.
fn cd() -> Vec<u8> {
    let mut cd = vec![0; 20 * 2048];
    cd[0x8001..0x8006].copy_from_slice(b"CD001");
    cd[17 * 2048..][..30].copy_from_slice(b"\0CD001\x01EL TORITO SPECIFICATION");
    cd[17 * 2048 + 0x47] = 19;
    cd[19 * 2048..][..2].copy_from_slice(&[1, 0xef]);
    cd
}

fn disks(guest: &Value) -> Vec<&str> {
    let disks = guest["disks"].as_array().unwrap().iter();
    disks.map(|disk| disk["id"].as_str().unwrap()).collect()
}

#[test]
fn an_installer_runs_from_its_cd_moves_and_leaves_the_installed_disk() {
    // The guest gets the default network, whose bridge would stay on this machine.
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(2);
    let dir = cluster.lab.dir();
    let file = |name: &str, content: Vec<u8>| {
        fs::write(dir.join(name), content).unwrap();
        dir.join(name).to_str().unwrap().to_owned()
    };
    let path = file("OVMF.fd", firmware());
    let made = cluster.run(0, &format!("image import {}", file("setup.iso", cd())));
    assert_eq!(made["object"]["startup"], "firmware");
    // A disk that neither Linux nor UEFI starts from is told before a guest is made of it.
    let data = file("data.raw", vec![7; 1 << 20]);
    cluster.run(0, &format!("image import {data}"));
    let create = format!("vm create web --firmware {path}");
    let refused = cluster.refused(0, &format!("{create} --image data"), 11);
    assert_contains(&refused, "no VM can boot from image data");
    // The name is that of a volume of somebody else.
    cluster.run(0, "volume create web-uefi --size 1M");

    let with_cd = "--cdrom setup --disk-size 8M --memory 128M";
    let guest = cluster.run(0, &format!("{create} {with_cd}"));
    assert_eq!(guest["firmware"], path.as_str());
    assert_eq!(disks(&guest), ["system", "cdrom0", "uefi-variables"]);
    assert_eq!(guest["disks"][2]["volume"]["name"], "web-uefi-2");
    let at = cluster.runs_on(0, "web").unwrap();
    cluster.until_line(at, "firmware runs");
    // Nodes set up the default network when its first VM is created.
    cluster.until("the target has the network", |cluster| {
        has_network(cluster, 1 - at, "default")
    });
    cluster.migrate(0, "web", 1 - at);
    assert_eq!(cluster.runs_on(0, "web"), Some(1 - at));

    cluster.run(0, "vm stop web --force");
    let ejected = cluster.run(0, "vm eject web");
    assert_eq!(disks(&ejected["object"]), ["system", "uefi-variables"]);
    cluster.run(0, "vm start web");
    cluster.until_line(1 - at, "firmware runs");
    cluster.run(0, "vm stop web --force");
    cluster.run(0, "vm delete web --volumes");
    cluster.until("only the other volume is left", |cluster| {
        cluster.names("volume") == ["web-uefi"]
    });
}
