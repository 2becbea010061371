//! Debian is set up under QEMU by `chaos-tests/nested/import-source.sh`, imported unchanged, and migrated.
//!
//! `GODWIT_MBR_IMAGE` and `GODWIT_CLOUD_IMAGE` name its disks. `cloud_image.rs` describes `GODWIT_CLOUD_PROCESSOR`.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use godwit_testkit::until_within;

use super::Cluster;
use super::debian_hot_plug::{serial_log, two_nodes};
use crate::reach::in_own_namespaces;
use crate::support::{PATIENCE, Running, say_skipped};

const SET_UP: &str = include_str!("../../../../chaos-tests/nested/import-source.sh");
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// ANSI color numbers, and which of a pixel's blue, green and red are lit.
const RED: (u8, [bool; 3]) = (1, [false, false, true]);
const GREEN: (u8, [bool; 3]) = (2, [false, true, false]);

/// Has the guest fill its console, and returns the names of its NICs and disks.
fn ask_guest(color: u8) -> io::Result<String> {
    let address = ([10, 67, 0, 2], 7000).into();
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(2))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    writeln!(stream, "{color}")?;
    io::read_to_string(stream)
}

/// The pixels that a VNC viewer gets first, in the raw encoding (RFC 6143).
fn screenshot() -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect("127.0.0.1:5900")?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let mut exchange = |request: &[u8], length: usize| {
        let mut response = vec![0; length];
        stream.write_all(request)?;
        stream.read_exact(&mut response).map(|()| response)
    };
    let word =
        |bytes: &[u8], at: usize| usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]));
    exchange(&[], 12)?;
    exchange(b"RFB 003.008\n", 2)?;
    exchange(&[1], 4)?;
    let init = exchange(&[1], 24)?;
    exchange(&[], word(&init, 22))?;
    let update = exchange(&[&[3, 0, 0, 0, 0, 0], &init[..4]].concat(), 4)?;
    let mut pixels = Vec::new();
    for _ in 0..word(&update, 2) {
        let rectangle = exchange(&[], 12)?;
        pixels.extend(exchange(
            &[],
            word(&rectangle, 4) * word(&rectangle, 6) * 4,
        )?);
    }
    Ok(pixels)
}

fn check_guest(cluster: &Cluster, names: &str, (color, background): (u8, [bool; 3])) {
    let found = until_within(BOOT_TIMEOUT, "the guest answers", || {
        ask_guest(color).map_err(|error| format!("{error}\n{}", serial_log(cluster)))
    });
    assert_eq!(found, names);
    cluster.until("the screen shows white text on the new background", |_| {
        let pixels = screenshot().ok()?;
        let lit = pixels
            .chunks(4)
            .map(|pixel| [0, 1, 2].map(|at| pixel[at] > 0x80));
        let count = |wanted| lit.clone().filter(|found| *found == wanted).count();
        (count(background) > lit.len() / 2 && count([true; 3]) > 200).then_some(())
    });
}

fn import_and_migrate(layout: &str, firmware: &str, interface: &str) {
    let variable = match firmware {
        "bios" => "GODWIT_MBR_IMAGE",
        _ => "GODWIT_CLOUD_IMAGE",
    };
    let Some(image) = std::env::var_os(variable) else {
        return say_skipped(&format!("{variable} is not set"));
    };
    if !in_own_namespaces() {
        return;
    }
    let source = tempfile::tempdir().unwrap();
    let set_up = Command::new("sh")
        .args(["-c", SET_UP, "import-source.sh"])
        .arg(fs::canonicalize(image).unwrap())
        .args([layout, firmware])
        .current_dir(&source)
        .status();
    assert!(set_up.unwrap().success());
    let names = fs::read_to_string(source.path().join("names")).unwrap();
    eprintln!("{layout} with {firmware} under QEMU: {names:?}");
    assert_eq!(
        (names.lines().next(), names.lines().count()),
        (Some(interface), 4)
    );

    let cluster = two_nodes();
    let configuration = source.path().join("config");
    cluster.run(
        0,
        &format!(
            "vm import {} --net lan --node a --start",
            configuration.display()
        ),
    );
    let socket = format!("--socket={}", cluster.socket(0).display());
    let screen = format!("vm screen web --no-viewer --port=5900 {socket}");
    let _screen = Running::start(source.path(), &screen);
    check_guest(&cluster, &names, RED);
    cluster.run(0, "vm migrate web --to b");
    cluster.until_running_on(0, "web", |node| node == 1);
    check_guest(&cluster, &names, GREEN);
}

#[test]
#[ignore = "takes minutes; run .ci/run debian_import"]
fn debian_from_proxmox_with_bios_runs_unchanged() {
    import_and_migrate("proxmox", "bios", "ens18");
}

#[test]
#[ignore = "takes minutes; run .ci/run debian_import"]
fn debian_from_proxmox_with_uefi_runs_unchanged() {
    import_and_migrate("proxmox", "uefi", "ens18");
}

#[test]
#[ignore = "takes minutes; run .ci/run debian_import"]
fn debian_from_libvirt_with_bios_runs_unchanged() {
    import_and_migrate("libvirt", "bios", "enp1s0");
}

#[test]
#[ignore = "takes minutes; run .ci/run debian_import"]
fn debian_from_libvirt_with_uefi_runs_unchanged() {
    import_and_migrate("libvirt", "uefi", "enp1s0");
}
