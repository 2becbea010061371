//! Tests of `cluster::inbound_rule`.

use std::net::Ipv4Addr;

use godwit_proto::cluster::{InboundRule, Traffic, TrafficSource};

#[test]
fn a_rule_is_read_as_people_type_it_and_printed_in_one_form() {
    for (typed, printed) in [
        ("TCP:22", "tcp:22"),
        ("tcp:22-22,from=any", "tcp:22"),
        ("udp:1-65535", "udp"),
        ("icmp, from=nodes", "icmp,from=nodes"),
        ("any,from=vms", "any,from=vms"),
        ("tcp:80-90,from=0.0.0.0/0", "tcp:80-90,from=0.0.0.0/0"),
        ("tcp,from=192.0.2.7", "tcp,from=192.0.2.7/32"),
        ("tcp:1,from=2001:DB8::/32", "tcp:1,from=2001:db8::/32"),
        ("tcp:443,to=any", "tcp:443,to=any"),
        ("udp:53, to=192.0.2.7", "udp:53,to=192.0.2.7/32"),
        ("any,to=none", "any,to=none"),
        ("any,from=::1", "any,from=::1/128"),
        ("any,from=role=web,a/b=", "any,from=a/b=,role=web"),
    ] {
        let rule: InboundRule = typed.parse().unwrap();
        assert_eq!(rule.to_string(), printed);
        assert_eq!(printed.parse(), Ok(rule));
    }
    let expected = InboundRule {
        is_outbound: false,
        traffic: Traffic::Udp(8000, 8080),
        source: TrafficSource::Block(Ipv4Addr::new(10, 0, 0, 0).into(), 8),
    };
    assert_eq!("udp:8000-8080,from=10.0.0.0/8".parse(), Ok(expected));
}

#[test]
fn an_invalid_rule_is_rejected_with_its_cause_and_a_fix() {
    for (typed, expected) in [
        ("", "start with tcp"),
        ("22/tcp", "as in tcp:22"),
        ("from=nodes", "start with tcp"),
        ("icmp:8", "only tcp and udp"),
        ("tcp:", "1 to 65535"),
        ("tcp:0", "1 to 65535"),
        ("tcp:65536", "1 to 65535"),
        ("tcp:ssh", "1 to 65535"),
        ("tcp:90-80", "write 80-90"),
        ("tcp:80,443", "separate rule for each port"),
        ("tcp:80,", "only from="),
        ("any,from=", "source is invalid"),
        ("any,from=web", "role=web"),
        ("any,from=10.0.0.0/33", "0 to 32"),
        ("any,from=::/x", "0 to 128"),
        ("any,from=10.1.2.3/8", "10.0.0.0/8 for the block"),
        ("any,from=2001:db8::1/64", "2001:db8::/64"),
        ("any,from=nodes,vms", "more than one source"),
        ("any,from=a=b,from=nodes", "more than one source"),
        ("any,from=a=b,a=c", "more than one source"),
        ("any,from=a=b,nodes", "more than one source"),
    ] {
        let error = typed.parse::<InboundRule>().unwrap_err().to_string();
        assert!(error.contains(expected), "{typed}: {error}");
    }
}
