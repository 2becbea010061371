//! Reading files from LVM logical volumes, and choosing the root among several disks.

use godwit_boot_files::ReadAt;
use godwit_boot_files::browse::{Error, Event, Request, read};

use crate::image::{fat, gpt};
use crate::lvm_image::{
    AREA, DATA, EXTENT, group, id, physical, physical_with_text_at, seal, striped, volume,
};
use crate::{Memory, mutation};

/// The extents of each file system here.
const SIZE: usize = 8;

/// The content of a file, or the error.
fn cat_from(disks: &[&[u8]], disk: Option<&str>, partition: Option<u32>, path: &str) -> String {
    let disks = Vec::from_iter(disks.iter().map(|disk| Memory(disk)));
    let named = ["d0", "d1", "d2"]
        .into_iter()
        .zip(disks.iter().map(|disk| disk as &dyn ReadAt));
    let request = Request {
        path,
        disk,
        partition,
        content: true,
    };
    let mut content = String::new();
    let result = read(&Vec::from_iter(named), &request, &mut |event| {
        if let Event::Data(_, data) = event {
            content += &String::from_utf8_lossy(data);
        }
        Ok(())
    });
    match result {
        Ok(()) => content,
        Err(Error::Choose(text)) => format!("choose: {text}"),
        Err(error) => format!("error: {error}"),
    }
}

fn cat(disks: &[&[u8]], path: &str) -> String {
    cat_from(disks, None, None, path)
}

#[track_caller]
fn assert_choose(found: &str, part: &str) {
    assert!(
        found.starts_with("choose: ") && found.contains(part),
        "{part}: {found}"
    );
}

fn padded(mut bytes: Vec<u8>) -> Vec<u8> {
    assert!(bytes.len() <= SIZE * EXTENT);
    bytes.resize(SIZE * EXTENT, 0);
    bytes
}

/// A root file system in which `/name` has this content.
fn root(name: &str, fstab: &str) -> Vec<u8> {
    padded(fat(&[
        ("/etc/fstab", fstab.as_bytes()),
        ("/name", name.as_bytes()),
    ]))
}

/// A file system with the UUID `C0DE-CA00` and the label `DATAS`, in which `/name` has this content.
fn data(name: &str) -> Vec<u8> {
    let mut bytes = padded(fat(&[("/name", name.as_bytes())]));
    bytes[39] = 0;
    bytes[43..48].copy_from_slice(b"DATAS");
    bytes
}

/// The `index`th file system of the first member.
fn linear(name: &str, uuid: char, index: usize) -> String {
    volume(name, uuid, &[striped(SIZE, &[(0, index * SIZE)])])
}

fn simple_text() -> String {
    group("vg", 'g', 1, "a", &[linear("root", 'r', 0)])
}

#[test]
fn a_root_is_read_from_a_partition_or_a_whole_disk_and_from_wrapped_metadata() {
    for offset in [512, DATA - AREA - 100] {
        let pv = physical_with_text_at(offset, 'a', simple_text().as_bytes(), &root("new", ""));
        assert_eq!(cat(&[&pv], "/name"), "new");
        let disk = gpt(&[data("boot"), pv], 512);
        assert_eq!(cat(&[&disk, &root("old", "")], "/name"), "new");
    }
}

#[test]
fn segments_and_stripes_are_joined_across_disks() {
    let content = String::from_iter((0..12_000).map(|number| format!("{number},")));
    let mut bytes = fat(&[("/name", content.as_bytes())]);
    bytes.resize(20 * EXTENT, 0);
    // `segment10` sorts before `segment2`, so the order must come from the extents.
    let mut segments = Vec::from_iter((0..10).rev().map(|extent| striped(1, &[(0, extent)])));
    segments.extend([striped(2, &[(1, 0)]), striped(8, &[(1, 2), (0, 10)])]);
    let mut first = Vec::from_iter(bytes[..10 * EXTENT].chunks(EXTENT).rev().flatten().copied());
    let mut second = bytes[10 * EXTENT..12 * EXTENT].to_vec();
    for row in bytes[12 * EXTENT..].chunks(2048) {
        second.extend(&row[..1024]);
        first.extend(&row[1024..]);
    }
    let text = group("vg", 'g', 1, "ab", &[volume("root", 'r', &segments)]);
    // The second has no copy of the metadata.
    let (first, second) = (physical('a', &text, &first), physical('b', "", &second));
    assert!(cat(&[&second, &first], "/name") == content);
    assert!(cat(&[&first], "/name").contains("LVM physical volume bbbb"));
    assert!(cat(&[&first, &second, &second], "/name").contains("exists more than once"));
}

#[test]
fn the_newest_intact_metadata_is_used() {
    let text = |seqno, index| group("vg", 'g', seqno, "ab", &[linear("root", 'r', index)]);
    let content = [root("old", ""), root("new", "")].concat();
    let (stale, mut newer) = (
        physical('a', text(9, 0), &content),
        physical('b', text(10, 1), &[]),
    );
    assert_eq!(cat(&[&stale, &newer], "/name"), "new");
    assert_eq!(cat(&[&newer, &stale], "/name"), "new");
    newer[AREA + 600] ^= 1;
    assert_eq!(cat(&[&newer, &stale], "/name"), "old");
}

#[test]
fn every_kind_of_name_in_fstab_is_followed() {
    let uuid = format!(
        "/dev/disk/by-id/dm-uuid-LVM-{}",
        (id('g') + &id('h')).replace('-', "")
    );
    let text = group(
        "my-vg",
        'g',
        1,
        "a",
        &[linear("root", 'r', 0), linear("my-home", 'h', 1)],
    );
    for (source, is_known) in [
        ("/dev/mapper/my--vg-my--home", true),
        ("/dev/my-vg/my-home", true),
        ("/dev/disk/by-id/dm-name-my--vg-my--home", true),
        (&uuid, true),
        ("UUID=c0de-ca00", true),
        ("LABEL=DATAS", true),
        ("/dev/mapper/my-vg-my-home", false),
        ("/dev/other/my-home", false),
    ] {
        let content = [root("", &format!("{source} /srv vfat")), data("home")].concat();
        let found = cat(&[&physical('a', &text, &content)], "/srv/name");
        assert_eq!(found == "home", is_known, "{source}: {found}");
    }
}

#[test]
fn partitions_are_found_by_partuuid() {
    let fstab = "PARTUUID=03020100-0504-0706-0809-0A0B0C0D0E0F /gpt\n/dev/disk/by-partuuid/0badcafe-01 /mbr";
    let mut first = gpt(&[root("", fstab), data("gpt")], 512);
    first[1024 + 128 + 16..][..16].copy_from_slice(&Vec::from_iter(0..16));
    let mut second = [vec![0; 512], data("mbr")].concat();
    second[440..444].copy_from_slice(&0x0bad_cafe_u32.to_le_bytes());
    second[450..459].copy_from_slice(&[0x83, 0, 0, 0, 1, 0, 0, 0, 64]);
    second[510..512].copy_from_slice(&[0x55, 0xaa]);
    assert_eq!(cat(&[&first, &second], "/gpt/name"), "gpt");
    assert_eq!(cat(&[&first, &second], "/mbr/name"), "mbr");
}

#[test]
fn a_logical_volume_is_selected_by_name_or_by_the_uuid_of_its_group() {
    let disk = |uuid, member: char, name: &str| {
        let text = group(
            "vg",
            uuid,
            1,
            &member.to_string(),
            &[linear("root", 'r', 0), linear("srv", 's', 1)],
        );
        physical(
            member,
            text,
            &[root("root", "/dev/vg/srv /srv"), data(name)].concat(),
        )
    };
    let (one, two) = (disk('g', 'a', "one"), disk('h', 'b', "two"));
    assert_eq!(cat_from(&[&one], Some("vg/srv"), None, "/name"), "one");
    assert_eq!(cat_from(&[&one], Some("vg/root"), None, "/srv/name"), "one");
    assert_eq!(cat_from(&[&one], Some("vg/root"), Some(0), "/name"), "root");
    assert_choose(
        &cat_from(&[&one], Some("vg/x"), None, "/"),
        "vg/srv (FAT DATAS)",
    );
    assert_choose(&cat_from(&[&one], Some("d0"), Some(0), "/"), "vg/root");
    // Two groups have the same name.
    let by_uuid = format!("{}/srv", "h".repeat(32));
    assert_choose(
        &cat_from(&[&one, &two], Some("vg/srv"), None, "/name"),
        &by_uuid,
    );
    assert_eq!(
        cat_from(&[&one, &two], Some(&by_uuid), None, "/name"),
        "two"
    );
    assert_eq!(cat(&[&one, &two], "/srv/name"), "one");
    assert_eq!(
        cat_from(&[&one, &two], Some("d1"), None, "/srv/name"),
        "two"
    );
}

#[test]
fn a_copy_of_the_root_in_the_same_group_is_passed_over() {
    let text = group(
        "vg",
        'g',
        1,
        "a",
        &[linear("backup", 'b', 0), linear("root", 'r', 1)],
    );
    let content = [
        root("copy", "/dev/vg/root /"),
        root("real", "/dev/vg/root /"),
    ]
    .concat();
    assert_eq!(cat(&[&physical('a', text, &content)], "/name"), "real");
}

#[test]
fn unsupported_volumes_are_named_and_their_parts_are_not_read() {
    let part = linear("a_part", 'p', 0).replace("VISIBLE", "WRITE");
    for kind in ["thin", "raid1", "mirror", "cache", "writecache"] {
        let top = volume("root", 'r', &[(SIZE, format!("type = \"{kind}\""))]);
        let disk = physical(
            'a',
            group("vg", 'g', 1, "a", &[part.clone(), top]),
            &root("part", ""),
        );
        assert_choose(
            &cat(&[&disk, &root("old", "")], "/name"),
            &format!("vg/root (LVM {kind} volume"),
        );
    }
    for (store, is_origin_readable) in [("cow_store", true), ("merging_store", false)] {
        let fields = format!("type = \"snapshot\"\norigin = \"root\"\n{store} = \"a\"");
        let volumes = [
            linear("a", 'c', 0),
            linear("root", 'r', 1),
            volume("snapshot0", 's', &[(SIZE, fields)]),
        ];
        let disk = physical(
            'a',
            group("vg", 'g', 1, "a", &volumes),
            &[root("cow", ""), root("origin", "")].concat(),
        );
        assert_eq!(cat(&[&disk], "/name") == "origin", is_origin_readable);
        assert!(cat_from(&[&disk], Some("vg/a"), None, "/name").contains("LVM snapshot volume"));
    }
}

#[test]
fn damaged_metadata_is_named() {
    let (content, old) = (root("new", ""), root("old", ""));
    let check = |disk: &[u8], expected| {
        let found = cat(&[disk, &old], "/name");
        assert_choose(&found, "LVM");
        assert_choose(&found, expected);
    };
    for (at, bytes, is_sealed, expected) in [
        (600, &[1][..], false, "wrong label checksum"),
        (AREA + 100, &[1], false, "wrong header checksum"),
        (AREA + 600, &[1], false, "wrong text checksum"),
        (532, &[0xff; 4], true, "invalid label"),
        (616, &[0xff; 8], true, "area is out of range"),
        (AREA + 20, &[2], true, "invalid header"),
        (AREA + 40, &[0xff; 8], true, "text is out of range"),
        (
            AREA + 32,
            &[
                0, 0, 0, 0, 0, 0, 1, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1,
            ],
            true,
            "too large",
        ),
        (AREA + 60, &[1], true, "without a volume group"),
    ] {
        let mut disk = physical('a', simple_text(), &content);
        disk[at..][..bytes.len()].copy_from_slice(bytes);
        if is_sealed {
            seal(&mut disk);
        }
        check(&disk, expected);
    }
    for (from, to, expected) in [
        ("seqno = 1", "seqno", "invalid syntax"),
        ("seqno = 1", "seqno = 1 seqno = 2", "defined twice"),
        ("seqno = 1", &"a{".repeat(20_000), "nested too deeply"),
        ("extent_size = 8", "extent_size = 0", "invalid volume group"),
        (
            "pe_count = 100000",
            "pe_count = 18446744073709551615",
            "invalid physical volume",
        ),
        ("pe_count = 100000", "pe_count = 7", "invalid segment"),
        ("root {", "ro/ot {", "invalid logical volume"),
        ("\"pv0\", 0", "\"pv0\", 1", "exceed the physical volume"),
        ("\"pv0\", 0", "\"pv0\", 4503599627370495", "invalid segment"),
        ("\"pv0\", 0", "\"pv1\", 0", "invalid segment"),
        ("stripe_count = 1", "stripe_count = 0", "invalid segment"),
        (
            "start_extent = 0",
            "start_extent = 1",
            "segments are missing",
        ),
        (
            "segment_count = 1",
            "segment_count = 2",
            "segments are missing",
        ),
        ("VISIBLE", "WRITE", "without logical volumes"),
    ] {
        check(
            &physical('a', simple_text().replace(from, to), &content),
            expected,
        );
    }
    let many = Vec::from_iter((0..257).map(|number| volume(&format!("v{number}"), 'v', &[])));
    check(
        &physical('a', group("vg", 'g', 1, "a", &many), &[]),
        "more than 256",
    );
}

#[test]
fn a_root_on_another_disk_is_not_used_while_the_real_one_may_be_unreadable() {
    let with = |size, at: usize, magic: &[u8]| {
        let mut bytes = vec![0; size];
        bytes[at..][..magic.len()].copy_from_slice(magic);
        bytes
    };
    let old = root("old", "");
    let mut damaged = root("new", "");
    // Cuts off the directories.
    damaged.truncate(10 << 10);
    for (volume, name) in [
        (physical('a', "", &[]), "LVM"),
        (with(1 << 17, 0x1_0040, b"_BHRfS_M"), "Btrfs"),
        (with(4096, 0, b"LUKS\xba\xbe"), "LUKS"),
        (with(4096, 3, b"NTFS    "), "NTFS"),
        (with(8192, 4096, b"\xfc\x4e\x2b\xa9"), "RAID"),
        (with(32 << 20, 16 << 10, b"unknown"), "no known file system"),
        (damaged, "d0 partition 2 (FAT TESTS), which cannot be read"),
    ] {
        let disk = gpt(&[data("boot"), volume], 512);
        assert_choose(&cat(&[&disk, &old], "/name"), name);
        assert_eq!(cat(&[&old, &disk], "/name"), "old");
        assert_eq!(cat_from(&[&disk, &old], Some("d1"), None, "/name"), "old");
    }
    let swap = with(8192, 4086, b"SWAPSPACE2");
    assert_eq!(cat(&[&swap, &vec![0; 32 << 20], &old], "/name"), "old");

    let ntfs = with(4096, 3, b"NTFS    ");
    let (itself, mount) = ("UUID=C0DE-CAFE /\n", "UUID=0000000000000000 /windows\n");
    assert_eq!(
        cat(&[&ntfs, &root("real", &[itself, mount].concat())], "/name"),
        "real"
    );
    for fstab in [itself, mount] {
        assert_choose(&cat(&[&ntfs, &root("old", fstab)], "/name"), "NTFS");
    }
}

#[test]
fn a_root_in_a_group_that_only_begins_on_the_first_disk_must_name_itself() {
    let volumes = [
        volume("thin", 't', &[(SIZE, "type = \"thin\"".into())]),
        volume("linear", 'l', &[striped(SIZE, &[(1, 0)])]),
    ];
    let text = group("vg", 'g', 1, "ab", &volumes);
    let name = |fstab| {
        cat(
            &[
                &physical('a', &text, &[]),
                &physical('b', &text, &root("linear", fstab)),
            ],
            "/name",
        )
    };
    assert_choose(&name(""), "LVM thin");
    assert_eq!(name("/dev/vg/linear /"), "linear");
}

#[test]
fn mutated_metadata_with_valid_checksums_gives_a_file_or_an_error() {
    let content = [root("new", "/dev/vg/srv /srv"), data("srv")].concat();
    let volumes = [
        linear("root", 'r', 0),
        volume("srv", 's', &[striped(SIZE, &[(0, 8), (0, 12)])]),
    ];
    let samples = [simple_text(), group("vg", 'g', 1, "a", &volumes)].map(String::into_bytes);
    mutation::run(&samples, 600, |text| {
        cat(&[&physical('a', text, &content)], "/name") == "new"
    });
}
