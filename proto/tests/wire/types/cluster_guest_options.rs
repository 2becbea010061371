//! Tests of `cluster::guest_options`.

use godwit_proto::cluster::{GuestOptions, Labels, Protocol, PublishedPort};

#[test]
fn labels_that_spell_options_are_converted_and_come_back_unchanged() {
    let kept = [
        ("publish", "80"),
        ("publish-sctp-80", "80"),
        ("publish-tcp-0", "80"),
        ("publish-tcp-080", "80"),
        ("publish-tcp-65536", "80"),
        ("publish-tcp-80", "http"),
        ("tier", "web"),
    ];
    let converted = [("image", "debian-13"), ("publish-udp-53", "5353")];
    let all: Labels = kept.into_iter().chain(converted).collect();
    let (labels, options) = GuestOptions::split(all.clone());
    assert_eq!(labels, kept.into_iter().collect());
    assert_eq!(options.image.as_deref(), Some("debian-13"));
    let port = PublishedPort {
        protocol: Protocol::Udp,
        host_port: 53,
        guest_port: 5353,
    };
    assert_eq!(options.ports, [port]);
    assert_eq!(*options.with_labels(&labels), all);
}
