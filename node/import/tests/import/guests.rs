//! What the guest saw in the source, by each format's rules for defaults and merging.

use godwit_import::Interface::{self, Exact, Likely};
use godwit_import::{Bus, Location, SecureBoot, Vm};

use super::{PASSTHROUGH, PROXMOX, VIRTUALBOX, VMWARE, parse};

fn domain(machine: &str, devices: &str) -> Vm {
    let os = format!("<os><type machine='{machine}'>hvm</type><boot dev='hd'/></os>");
    parse(format!(
        "<domain><memory>1</memory>{os}<features><acpi/></features><devices>{devices}</devices></domain>"
    ))
    .unwrap()
}

fn address(bus: u8, slot: u8) -> String {
    format!("<address type='pci' bus='{bus:#x}' slot='{slot:#x}'/>")
}

/// VMware's fixture with another item, whose fields are `NAME=VALUE` words.
fn with_item(ovf: &str, attributes: &str, fields: &str) -> String {
    let fields = fields
        .split(' ')
        .map(|field| field.split_once('=').unwrap());
    let fields =
        Vec::from_iter(fields.map(|(name, value)| format!("<{name}>{value}</{name}>"))).concat();
    let end = "</VirtualHardwareSection>";
    ovf.replace(end, &format!("<Item {attributes}>{fields}</Item>{end}"))
}

fn interfaces(vm: Vm) -> Vec<Interface> {
    vm.nics.into_iter().map(|nic| nic.interface).collect()
}

fn boot_order(vm: &Vm) -> Vec<&str> {
    vm.disks.iter().map(|disk| &*disk.id).collect()
}

#[test]
fn libvirt_interface_names_follow_the_pci_topology() {
    let nic = |bus, slot| format!("<interface>{}</interface>", address(bus, slot));
    let port = |index: u8, bus, slot| {
        format!(
            "<controller type='pci' index='{index}'>{}</controller>",
            address(bus, slot)
        )
    };
    // Controller 3 is behind controller 1, so it gets bus number 2. Controller 9 is behind itself.
    let ports = [port(1, 0, 2), port(2, 0, 3), port(3, 1, 0), port(9, 9, 1)].concat();
    let nics = [nic(2, 0), nic(3, 1), nic(0, 10)].concat();
    assert_eq!(
        interfaces(domain("pc-q35-7.2", &(ports + &nics))),
        [
            Exact("enp3s0".into()),
            Likely("enp2s1".into()),
            Exact("enp0s10".into())
        ]
    );
    assert_eq!(
        interfaces(domain("q35", "<interface/>")),
        [Likely("enp1s0".into())]
    );
    assert_eq!(
        interfaces(domain("pc", &format!("<video/><interface/>{}", nic(0, 3)))),
        [Likely("ens4".into()), Exact("ens3".into())]
    );
}

#[test]
fn other_interface_names_follow_the_hypervisors_slots() {
    let slot = "<vmw:Config vmw:key='slotInfo.pciSlotNumber' vmw:value='224'/><rasd:Connection>";
    let first = |text: &str| interfaces(parse(text).unwrap()).remove(0);
    let q35 = format!("machine: pc-q35-8.1\n{PROXMOX}");
    let paravirtual = VMWARE.replace("lsilogic", "VirtualSCSI");
    let with_slot = VMWARE.replace("<rasd:Connection>", slot);
    assert_eq!(first(PROXMOX), Exact("ens18".into()));
    assert_eq!(first(&q35), Likely("enp6s18".into()));
    assert_eq!(first(VMWARE), Likely("ens160".into()));
    assert_eq!(first(&paravirtual), Likely("ens192".into()));
    assert_eq!(first(&with_slot), Exact("ens224".into()));
    assert_eq!(first(VIRTUALBOX), Exact("enp0s8".into()));
}

#[test]
fn libvirt_boots_by_target_but_the_guest_probes_by_address() {
    let disks = [("vdaa", 6), ("vdb", 4), ("vda", 5)].map(|(id, slot)| {
        format!(
            "<disk><source file='f'/><target dev='{id}'/>{}</disk>",
            address(0, slot)
        )
    });
    let mut vm = domain("pc", &disks.concat());
    assert_eq!(boot_order(&vm), ["vda", "vdb", "vdaa"]);
    vm.disks.sort_by_key(|disk| disk.position.clone());
    assert_eq!(boot_order(&vm), ["vdb", "vda", "vdaa"]);
}

#[test]
fn omitted_values_get_the_formats_defaults() {
    let vm =
        parse("scsi0: s:a\ncdrom: s:b,media=cdrom\ncores: 2\ncores: 3\ntpmstate0: s:t").unwrap();
    assert_eq!(
        (vm.memory_bytes, vm.vcpus, vm.disks[0].bus),
        (512 << 20, 3, Bus::Scsi)
    );
    assert_eq!(boot_order(&vm), ["scsi0", "ide2"]);
    assert!(!vm.tpm && vm.losses[0].major, "the default is TPM 1.2");

    let cpu = "<topology sockets='2' cores='3'/><numa><cell memory='1' unit='G'/><cell memory='1024'/></numa>";
    let vm = parse(format!("<domain><cpu>{cpu}</cpu></domain>")).unwrap();
    assert_eq!((vm.memory_bytes, vm.vcpus), (1025 << 20, 6));
    assert_eq!(parse(VIRTUALBOX).unwrap().local_rtc, Some(true));
}

#[test]
fn ovf_items_are_merged_sorted_and_resolved() {
    let product = "<ProductSection class='app'><Property key='size' value='3'><Value configuration='small' value='5'/></Property></ProductSection><Name>";
    let mut text = VMWARE
        .replace("capacity=\"2\"", "capacity='${app.size}'")
        .replace("<Name>", product);
    for (attributes, fields) in [
        ("configuration='small'", "InstanceID=2 VirtualQuantity=300"),
        ("configuration='small'", "InstanceID=4 AddressOnParent=2"),
        (
            "",
            "ResourceType=17 Parent=3 AddressOnParent=1 HostResource=ovf:/disk/vmdisk2",
        ),
        ("", "ResourceType=21"),
        ("required='false'", "ResourceType=1"),
    ] {
        text = with_item(&text, attributes, fields);
    }
    let vm = parse(text).unwrap();
    assert_eq!(vm.memory_bytes, 300 << 20);
    assert_eq!(boot_order(&vm), ["vmdisk1", "vmdisk2-2", "vmdisk2"]);
    assert_eq!(vm.disks[1].location, Location::Blank(5 << 20));
    let major = vm.losses.iter().filter(|loss| loss.major);
    assert_eq!(
        Vec::from_iter(major.map(|loss| &*loss.item)),
        ["PCI device 0", "ProductSection"]
    );
}

#[test]
fn windows_and_its_devices_are_recognized() {
    let debian = "\"96\" vmw:osType=\"debian11_64Guest\"";
    for (text, old, new, expected) in [
        (PASSTHROUGH, "os id=", "os other=", true),
        (PASSTHROUGH, "microsoft.com/win", "debian.org/debian", false),
        (VMWARE, debian, "'103'", true),
        (VMWARE, "debian11", "darwin", false),
    ] {
        assert_eq!(parse(text.replace(old, new)).unwrap().windows, expected);
    }
    let vm = parse(PASSTHROUGH).unwrap();
    assert!(vm.windows && vm.hyperv && vm.tpm && vm.local_rtc == Some(true));
    let state = "/var/lib/libvirt/swtpm/ab97a1cc-435d-4942-8056-7a6eb14421f0/tpm2/tpm2-00.permall";
    assert_eq!(vm.tpm_state.unwrap().location, Location::Path(state.into()));
    assert_eq!(vm.secure_boot, SecureBoot::Supported);
    let enrolled = PASSTHROUGH.replace("<nvram>", "<nvram template='OVMF_VARS_4M.ms.fd'>");
    assert_eq!(parse(enrolled).unwrap().secure_boot, SecureBoot::Enrolled);
}
