//! Tests of `cluster::nat` and `cluster::port_mapping`.

use godwit_proto::cluster::{AddressRange, PortMapping};

fn mapping(text: &str) -> PortMapping {
    text.parse().unwrap()
}

#[test]
fn a_port_is_read_as_people_type_it_and_printed_in_one_form() {
    for (typed, printed) in [
        ("80:80/tcp", "80"),
        ("0.0.0.0:8080:80", "8080:80"),
        ("5000-5010:6000-6010/udp", "5000-5010:6000-6010/udp"),
        ("192.0.2.7:53/udp", "192.0.2.7:53/udp"),
        ("[2001:DB8::7]:443:8443", "[2001:db8::7]:443:8443"),
        ("nodes:1-65535", "nodes:1-65535"),
    ] {
        assert_eq!(mapping(typed).to_string(), printed);
        assert_eq!(mapping(printed), mapping(typed));
        assert!(mapping(typed).is_valid());
    }
    for (typed, expected) in [
        ("0", "not a valid port"),
        ("90-80", "not a valid port"),
        ("1:2:3", "not a valid port"),
        ("80-89:90", "differ in length"),
        ("80/sctp", "use tcp or udp"),
        ("192.0.2:80", "invalid host"),
        ("[::1]:80", "invalid host"),
    ] {
        let error = typed.parse::<PortMapping>().unwrap_err();
        assert!(error.contains(expected), "{typed}: {error}");
    }
}

#[test]
fn ports_collide_where_one_node_could_not_serve_both() {
    for (one, two, expected) in [
        ("80-89", "89:1", true),
        ("80-89", "90", false),
        ("80", "80/udp", false),
        ("80", "[::]:80", false),
        ("nodes:80", "192.0.2.7:80", true),
        ("192.0.2.8:80", "192.0.2.7:80", false),
    ] {
        assert_eq!(
            mapping(one).collides_with(mapping(two)),
            expected,
            "{one} {two}"
        );
        assert_eq!(
            mapping(two).collides_with(mapping(one)),
            expected,
            "{two} {one}"
        );
    }
}

#[test]
fn a_range_has_single_addresses_spans_and_blocks() {
    let range: AddressRange = "192.0.2.5, 192.0.2.50 - 192.0.2.52,192.0.2.64/30,"
        .parse()
        .unwrap();
    let found = (0..=255).filter(|last| range.contains([192, 0, 2, *last].into()));
    assert_eq!(Vec::from_iter(found), [5, 50, 51, 52, 64, 65, 66, 67]);
    for invalid in [
        "192.0.2.9-192.0.2.8",
        "192.0.2.1/24",
        "192.0.2.0/33",
        "2001:db8::/64",
    ] {
        assert!(invalid.parse::<AddressRange>().is_err(), "{invalid}");
    }
}
