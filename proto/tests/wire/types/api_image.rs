//! Tests of `api::image`.

use godwit_proto::api::Seed;

#[test]
fn secrets_of_a_seed_are_not_in_debug_output() {
    let seed = Seed {
        hostname: Some("web".into()),
        ssh_keys: vec!["ssh-ed25519 AAAA eve".into()],
        user_data: Some("#cloud-config\n# hidden-1".into()),
        password: Some("hidden-2".into()),
        network_config: Some("hidden-3".into()),
        provisioner: None,
    };
    let shown = format!("{seed:?}");
    assert!(
        shown.contains("web") && !shown.contains("hidden"),
        "{shown}"
    );
}
