//! Tests of `settings`.

use std::collections::BTreeSet;

use godwit_proto::settings::{CLUSTER, Setting, Values};
use godwit_proto::{api, cluster};
use serde_json::json;

#[test]
fn declarations_are_complete_and_their_defaults_are_valid() {
    for table in [Vec::from_iter(Setting::of_vms()), Vec::from_iter(CLUSTER)] {
        let mut seen = BTreeSet::new();
        for setting in table {
            let Setting { name, option, .. } = *setting;
            assert!(seen.insert(("name", name)) && seen.insert(("option", option)));
            let texts = [name, option, setting.title, setting.group, setting.help];
            assert!(!texts.contains(&""), "{name}");
            let default = setting.default_value();
            assert_eq!(default.is_null(), setting.default.is_empty(), "{name}");
            assert!(default.is_null() || setting.kind.allows(&default), "{name}");
        }
    }
    let mut added = Setting::of_vms().filter(|setting| setting.is_declared_only());
    assert!(added.all(|setting| !setting.name.contains('.')));
}

#[test]
fn a_new_cluster_has_the_declared_defaults() {
    let shown = Values::of(&api::Settings::new(&cluster::Settings::default(), None));
    for setting in CLUSTER {
        let expected = Some(setting.default_value()).filter(|value| !value.is_null());
        let expected = expected.unwrap_or(json!(""));
        assert_eq!(shown.get(setting.name), Some(&expected), "{}", setting.name);
    }
}
