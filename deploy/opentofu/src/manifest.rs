//! A resource's configuration as an object for `godwit apply`.

use serde_json::{Value, json};

use crate::schema::{self, Kind};
use crate::value::{is_known, text};

/// The planned values of what is configured. The configuration still has those that `ignore_changes` has kept out of the plan.
pub(crate) fn configured(config: &Value, planned: &Value) -> Value {
    let fields = config.as_object().into_iter().flatten();
    let set = fields.filter(|(_, value)| !value.is_null());
    set.map(|(name, _)| (name.as_str(), planned[name].clone()))
        .collect()
}

/// Has only what is configured and known. `current` is the object to change, if there is one.
pub(crate) fn manifest(kind: Kind, config: &Value, current: Option<&Value>) -> Value {
    let mut manifest = json!({"kind": kind.command()});
    for (name, value) in config.as_object().into_iter().flatten() {
        if value.is_null() || !is_known(value) {
            continue;
        }
        match (name.as_str(), current) {
            ("image" | "seed" | "node", Some(_)) if kind == Kind::Volume => {}
            // The provider removes devices itself.
            ("disks" | "networks", _) if *value == json!([]) => {}
            ("failover", _) => {
                manifest[name] = failover(&text(value).replacen("standby", "restart", 1));
                manifest["standby"] = text(value).starts_with("standby").into();
            }
            ("labels" | "node_selector", Some(vm)) => {
                // Null removes a label.
                let old = vm[name].as_object().into_iter().flatten();
                let mut labels = value.clone();
                for (key, _) in old.filter(|(key, _)| value[key].is_null()) {
                    labels[key] = Value::Null;
                }
                manifest[name] = labels;
            }
            _ => {
                let path =
                    schema::setting(kind, name).map_or(name.as_str(), |setting| setting.name);
                *path
                    .split('.')
                    .fold(&mut manifest, |object, key| &mut object[key]) = without_nulls(value);
            }
        }
    }
    if let Some(current) = current {
        manifest["id"] = current["id"].clone();
        manifest["name"] = current["name"].clone();
    }
    manifest
}

fn failover(policy: &str) -> Value {
    match policy.strip_prefix("restart=").map(str::parse::<u8>) {
        Some(Ok(priority)) => json!({"restart": {"priority": priority}}),
        None if policy == "restart" => json!({"restart": {"priority": 0}}),
        _ => policy.into(),
    }
}

fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        Value::Object(fields) => fields
            .iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| (key.as_str(), without_nulls(value)))
            .collect(),
        _ => value.clone(),
    }
}
