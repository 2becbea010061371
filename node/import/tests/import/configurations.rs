//! What is read from each format.

use godwit_import::{DiskFormat, Firmware, Location, Vm, uefi_variables};

use super::{PASSTHROUGH, PROXMOX, VIRTUALBOX, VMWARE, WEB, assert_fails, parse};

fn disks(vm: &Vm) -> Vec<&str> {
    vm.disks.iter().map(|disk| &*disk.id).collect()
}

fn nics(vm: &Vm) -> Vec<(&str, &str, &str)> {
    let nics = vm.nics.iter();
    nics.map(|nic| (&*nic.id, &*nic.network, nic.mac.as_deref().unwrap()))
        .collect()
}

fn losses(vm: &Vm, major: bool) -> Vec<&str> {
    let losses = vm.losses.iter().filter(|loss| loss.major == major);
    losses.map(|loss| &*loss.item).collect()
}

fn uuid(vm: &Vm) -> &str {
    vm.uuid.as_deref().unwrap()
}

fn machine(vm: &Vm) -> (u32, u64, Firmware) {
    (vm.vcpus, vm.memory_bytes, vm.firmware)
}

#[test]
fn an_ordinary_libvirt_domain_has_no_major_loss() {
    let vm = parse(WEB).unwrap();
    assert_eq!(machine(&vm), (2, 2 << 30, Firmware::Bios));
    assert_eq!(uuid(&vm), "6f1c2a9e-3b4d-4c5e-8f70-123456789abc");
    assert_eq!(nics(&vm), [("net0", "br0", "52:54:00:12:34:56")]);
    assert_eq!(vm.disks[0].format, Some(DiskFormat::Qcow2));
    assert!(vm.guest_agent && vm.watchdog);
    assert_eq!(losses(&vm, true), [""; 0]);
    assert_eq!(
        losses(&vm, false),
        ["channel", "graphics", "sound", "video", "redirdev"]
    );
}

#[test]
fn a_balloon_and_a_panic_device_are_not_lost() {
    let more = "<memballoon model='virtio'/><panic model='isa'/></devices>";
    let vm = parse(WEB.replace("</devices>", more)).unwrap();
    assert_eq!(vm, parse(WEB).unwrap());
}

#[test]
fn a_domain_that_was_dumped_while_running_is_a_major_loss() {
    let with_id = |id: i32| parse(WEB.replace("<domain ", &format!("<domain id='{id}' "))).unwrap();
    assert_eq!(losses(&with_id(3), true), ["running VM"]);
    assert_eq!(losses(&with_id(-1), true), [""; 0]);
}

#[test]
fn libvirt_passthrough_devices_are_named() {
    let vm = parse(PASSTHROUGH).unwrap();
    assert_eq!(vm.valid_name().as_deref(), Some("win-10"));
    assert_eq!(machine(&vm), (4, 4 << 30, Firmware::Uefi));
    assert_eq!(disks(&vm), ["vda", "sda", "hda"]);
    assert!(vm.disks[2].cdrom && vm.disks[2].read_only);
    assert_eq!(losses(&vm, true), ["filesystem", "hostdev", "hostdev"]);
    assert!(
        vm.losses[1]
            .detail
            .contains("pci passthrough device: domain=0 bus=1")
    );
    assert!(vm.losses[2].detail.contains("id=0x046d id=0xc52b"));
    let path = "/var/lib/libvirt/qemu/nvram/Win_10_VARS.fd";
    assert_eq!(vm.variables.unwrap().location, Location::Path(path.into()));
}

#[test]
fn unknown_and_unusable_libvirt_elements_are_listed() {
    let more = "<zeppelin/><interface type='hostdev'><source><address bus='3'/></source></interface>\
        <disk type='block' device='lun'><source dev='/dev/sdz'/><target dev='sdz'/></disk>\
        <serial type='dev'><source path='/dev/ttyS1'/></serial></devices><airship/>";
    let vm = parse(WEB.replace("</devices>", more)).unwrap();
    assert_eq!(
        losses(&vm, true),
        ["zeppelin", "interface", "sdz", "serial"]
    );
    assert!(losses(&vm, false).contains(&"airship"));
    assert_eq!((vm.disks.len(), vm.nics.len()), (1, 1));
}

#[test]
fn a_proxmox_vm_is_its_current_configuration() {
    let vm = parse(PROXMOX).unwrap();
    assert_eq!(vm.valid_name().as_deref(), Some("db-example-org"));
    assert_eq!(machine(&vm), (4, 4 << 30, Firmware::Uefi));
    assert_eq!(uuid(&vm), "0b5d7c1e-8a42-4f6b-9c3d-2e1f0a9b8c7d");
    assert_eq!(disks(&vm), ["virtio1", "scsi0", "ide2"]);
    let formats = vm.disks.iter().map(|disk| disk.format.unwrap().name());
    assert_eq!(Vec::from_iter(formats), ["raw", "qcow2", "raw"]);
    assert_eq!(
        nics(&vm),
        [
            ("net0", "vmbr0", "bc:24:11:0a:0b:0c"),
            ("net2", "vmbr0.20", "bc:24:11:0a:0b:0d"),
            ("net10", "vmbr1", "bc:24:11:0a:0b:0e"),
        ]
    );
    assert!(vm.guest_agent && vm.watchdog && vm.variables.is_some());
    assert_eq!(losses(&vm, true), ["hostpci0", "usb0"]);
    for item in [
        "[PENDING]",
        "[before-upgrade]",
        "unused0",
        "zeppelin",
        "cipassword",
    ] {
        assert!(losses(&vm, false).contains(&item), "{item}");
    }
    assert!(!format!("{vm:?}").contains("secret"));

    let legacy = PROXMOX.replace("order=virtio1;scsi0;ide2;net0", "dc\nbootdisk: virtio1");
    assert_eq!(disks(&parse(legacy).unwrap()), ["ide2", "virtio1", "scsi0"]);
}

#[test]
fn ovf_descriptors_of_vmware_and_virtualbox_are_read() {
    let vm = parse(VMWARE).unwrap();
    assert_eq!(vm.valid_name().as_deref(), Some("app-server"));
    assert_eq!(machine(&vm), (2, 1 << 30, Firmware::Uefi));
    assert_eq!(disks(&vm), ["vmdisk1", "vmdisk2"]);
    assert_eq!(vm.disks[1].location, Location::Blank(2 << 20));
    assert_eq!(nics(&vm), [("net0", "VM Network", "00:50:56:ab:cd:ef")]);
    assert_eq!(losses(&vm, true), ["PCI device 0"]);

    let vm = parse(VIRTUALBOX).unwrap();
    assert_eq!((vm.memory_bytes, vm.firmware), (768 << 20, Firmware::Uefi));
    assert_eq!(uuid(&vm), "3c9e5a70-12d4-4b86-a0f1-77e2c4d8b915");
    assert_eq!(nics(&vm), [("net0", "NAT", "08:00:27:a1:b2:c3")]);
    assert_eq!(losses(&vm, true), ["SharedFolder"]);
    let (name, gzip) = ("my box-disk001.vmdk".into(), false);
    assert_eq!(vm.disks[0].location, Location::Packaged { name, gzip });
}

#[test]
fn encodings_and_line_ends_make_no_difference() {
    for text in [WEB, PASSTHROUGH, PROXMOX, VMWARE, VIRTUALBOX] {
        let expected = parse(text).unwrap();
        let windows = text.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");
        let mut variants = vec![
            format!("\n  {text}\n\n").into_bytes(),
            marked.clone().into(),
        ];
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            for text in [&windows, &marked] {
                variants.push(text.encode_utf16().flat_map(unit).collect());
            }
        }
        for variant in variants {
            assert_eq!(parse(variant).unwrap(), expected);
        }
    }
    let latin1 = [b"# B\xfccher\n", PROXMOX.as_bytes()].concat();
    assert_eq!(
        parse(latin1).unwrap(),
        parse(format!("# Bücher\n{PROXMOX}")).unwrap()
    );
}

#[test]
fn comments_and_letter_case_make_no_difference() {
    let edited = WEB
        .replace(
            "<memory>2097152</memory>",
            "<Memory Unit='GIB'> <!-- was 1 -->2 </Memory>",
        )
        .replace("<devices>", "<devices><!-- <hostdev/> -->")
        .replace(
            "6f1c2a9e-3b4d-4c5e-8f70-123456789abc",
            "6F1C2A9E3B4D4C5E8F70123456789ABC",
        )
        .replace("type=\"qcow2\"", "TYPE=\"QCOW2\"");
    assert_eq!(
        parse(format!("<!-- saved -->\n{edited}")).unwrap(),
        parse(WEB).unwrap()
    );
    let edited = PROXMOX
        .replace("bios: ovmf", "#\nBIOS : OVMF")
        .replace("scsi0", "SCSI0")
        .replace("virtio=", "VirtIO=")
        .replace("media=cdrom", "Media=CDROM");
    assert_eq!(parse(edited).unwrap(), parse(PROXMOX).unwrap());
}

#[test]
fn entities_are_rejected() {
    for definition in ["SYSTEM 'secret.txt'", "'text'"] {
        let domain = WEB.replace(">web<", ">&name;<");
        let text = format!("<!DOCTYPE domain [<!ENTITY name {definition}>]>{domain}");
        assert_fails(parse(text), "DOCTYPE");
    }
    assert_fails(parse(WEB.replace(">web<", ">&name;<")), "XML is invalid");
}

#[test]
fn invalid_configurations_are_rejected_with_the_reason() {
    let rejects = |text: &str, expected| assert_fails(parse(text), expected);
    let oversized = format!("{WEB}{}", " ".repeat(4 << 20));
    for text in ["", "<network/>", &oversized] {
        rejects(text, "is not a libvirt domain");
    }
    rejects(&"<domain>".repeat(200_000), "XML is invalid");
    rejects(&WEB[..500], "XML is invalid");
    rejects("<Envelope><Content/></Envelope>", "OVF 0.9");
    rejects("memory: 1\ncores 2", "line 2 is not");
    rejects("memory: 512\nrootfs: local:1", "LXC container");
    let (memory, end) = ("<memory>2097152", "</Envelope>");
    let two_systems = "<VirtualSystem/></Envelope>";
    for (text, old, new, expected) in [
        (WEB, "i686", "aarch64", "aarch64"),
        (WEB, ">hvm<", ">exe<", "container"),
        (WEB, "<vcpu>2", "<vcpu>0", "vCPUs is zero"),
        (WEB, memory, "<memory>-1", "not a valid memory size"),
        (WEB, memory, "<memory unit='T'>99999999999", "too large"),
        (WEB, "00:12:34:56", "00:12:34:ä", "not a valid MAC"),
        (WEB, "\"qcow2\"", "\"qed\"", "unsupported format"),
        (PASSTHROUGH, "\"sda\"", "\"vda\"", "two devices are named"),
        (VMWARE, end, two_systems, "2 virtual systems"),
        (VMWARE, "2^20", "2^99", "not a valid unit"),
        (VMWARE, "ovf:id=\"file1\"", "", "does not define it"),
    ] {
        rejects(&text.replace(old, new), expected);
    }
}

#[test]
fn both_sizes_of_ovmf_variable_stores_are_converted() {
    let read = |name: &str| std::fs::read(format!("/usr/share/OVMF/OVMF_VARS{name}.fd"));
    assert_eq!(uefi_variables::convert(&[0x55; 1 << 20]), None);
    let (Ok(small), Ok(large), Ok(keys)) = (read(""), read("_4M"), read(".ms")) else {
        return godwit_testkit::say_skipped("the 2 MiB and 4 MiB builds of OVMF are not installed");
    };
    assert!(uefi_variables::convert(&small).unwrap() == large);
    let padded = [&large[..], &[0; 4096]].concat();
    assert!(uefi_variables::convert(&padded).unwrap() == large);
    assert_eq!(uefi_variables::convert(&large[..4096]), None);
    let converted = uefi_variables::convert(&keys).unwrap();
    assert!(converted[..100] == large[..100] && converted[100..0xe000] == keys[100..0xe000]);
}

#[test]
fn a_setting_that_is_not_used_is_named() {
    let domain = |more: &str| WEB.replace("</domain>", &format!("{more}</domain>"));
    let proxmox = |more: &str| format!("memory: 512\n{more}");
    let system = "</VirtualSystem>";
    let two_sections = VMWARE.replace(system, &format!("<VirtualHardwareSection/>{system}"));
    let no_freeze = proxmox("agent: 1,freeze-fs-on-backup=0");
    for (text, item) in [
        (domain("<vcpu>4</vcpu>"), "vcpu"),
        (domain("<surplus/>"), "surplus"),
        (two_sections, "VirtualHardwareSection"),
        (proxmox("virtio0: local:a,backup=0"), "virtio0/backup"),
        (no_freeze, "agent/freeze-fs-on-backup"),
        ("memory: 1\nmemory: 2".into(), "memory"),
        (proxmox("acpi: 0"), "acpi"),
    ] {
        let vm = parse(text).unwrap();
        assert!(losses(&vm, false).contains(&item), "{item}");
    }
}

fn settings(vm: &Vm) -> Vec<String> {
    let settings = vm.settings.iter();
    let mut settings = Vec::from_iter(settings.map(|one| format!("{} {}", one.option, one.value)));
    settings.sort();
    settings
}

#[test]
fn proxmox_settings_with_a_counterpart_are_kept() {
    let vm = parse(
        "#Mail%3A ask%0A\n#Joan\nmemory: 1024\nballoon: 512\ncores: 4\nvcpus: 2\ncpu: host,flags=+aes\ncpulimit: 1.5\n\
         cpuunits: 200\nprotection: 1\ntags: prod;mail\nstartup: order=2,up=9,down=90\nhotplug: 0\n\
         scsi0: local:a,mbps=1.5,iops=100\nscsi1: local:b,mbps=2,iops_rd=5\nnet0: virtio=02:00:00:00:00:01,rate=10\n[old]\n#Snapshot",
    );
    let vm = vm.unwrap();
    let expected = [
        "cpu host",
        "cpu-limit 1.5",
        "cpu-weight 200",
        "description Mail: ask Joan",
        "disk-limit 3670016",
        "hot-plug off",
        "label tag-mail=true",
        "label tag-prod=true",
        "max-vcpus 4",
        "min-memory 512M",
        "net-limit 10485760",
        "protect on",
        "start-priority 253",
        "stop-grace 90",
    ];
    assert_eq!(settings(&vm), expected);
    let lost = [
        "[old]",
        "cpu/flags",
        "scsi1/iops_rd",
        "startup/up",
        "scsi0/mbps",
        "scsi0/iops",
    ];
    assert_eq!(losses(&vm, false), lost);
}

#[test]
fn libvirt_and_ovf_settings_with_a_counterpart_are_kept() {
    let more = "<title>Web</title><description>Ask\n Joan</description><maxMemory unit='G'>8</maxMemory>\
        <cpu mode='host-passthrough'/><cputune><quota>50000</quota></cputune><memoryBacking><hugepages/></memoryBacking><devices>";
    let nic = "<source network='lan' portgroup='office'/><bandwidth><inbound average='100'/><outbound average='100'/></bandwidth>";
    let text = WEB
        .replace("<devices>", more)
        .replace("<source bridge=\"br0\"/>", nic);
    let vm = parse(text.replace(
        "</disk>",
        "<iotune><total_iops_sec>500</total_iops_sec></iotune></disk>",
    ))
    .unwrap();
    let expected = [
        "cpu host",
        "cpu-limit 1",
        "description Web Ask Joan",
        "disk-iops 500",
        "huge-pages 2m",
        "max-memory 8589934592",
        "net-limit 102400",
    ];
    assert_eq!(settings(&vm), expected);
    assert!(losses(&vm, false).contains(&"net0/portgroup"));

    let note =
        "<AnnotationSection><Annotation>Appliance</Annotation></AnnotationSection></VirtualSystem>";
    let vm = parse(VIRTUALBOX.replace("</VirtualSystem>", note)).unwrap();
    assert_eq!(settings(&vm), ["description Appliance"]);
}
