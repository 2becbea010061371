//! Tests of `size`.

use godwit_proto::size::{Size, bytes};

#[test]
fn sizes_are_read_as_people_write_them() {
    for (text, bytes) in [
        ("512M", 512 << 20),
        ("2G", 2 << 30),
        ("2Gi", 2 << 30),
        ("2 GB", 2 << 30),
        ("1t", 1 << 40),
        ("16MiB", 16 << 20),
        ("1048576", 1 << 20),
        ("1.5G", 3 << 29),
        ("0.5g", 1 << 29),
        // Rounded down from 1126.4 MiB.
        ("1.1G", 1126 << 20),
        (" 64M ", 64 << 20),
    ] {
        assert_eq!(text.parse(), Ok(Size(bytes)), "{text}");
    }
    for text in [
        "",
        "M",
        "-1",
        "1.5",
        "1.G",
        ".5G",
        "1.2.3G",
        "12X",
        "99999999T",
        "é",
        "1é",
        "1,5G",
    ] {
        assert!(text.parse::<Size>().is_err(), "{text}");
    }
}

#[test]
fn sizes_have_the_unit_that_suits() {
    assert_eq!(bytes(512 << 20), "512 MiB");
    assert_eq!(bytes(3 << 29), "1.5 GiB");
    assert_eq!(bytes(0), "0 B");
}
