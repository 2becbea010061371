//! Plans a creation or an update. A change that cannot be made in place is an error, never a replacement.

use serde_json::Value;

use crate::godwit::{Failure, Godwit};
use crate::manifest::manifest;
use crate::schema::{Attribute, Kind, Rule};
use crate::value::{is_known, items, text, unknown};
use crate::view::{self, pair, parse_size};

/// The planned state of a new object. Its name may still be taken by a tainted one, and its references may not exist yet.
pub(crate) fn creation(kind: Kind, config: &Value) -> Result<Value, Failure> {
    check(config)?;
    if kind == Kind::Image && config["source"].is_null() {
        return Err(Failure::new(
            "a new image needs a source",
            "set it to the path of a file",
        ));
    }
    let field = |Attribute(name, _, rule): &Attribute| match (rule, &config[name]) {
        (Rule::Optional | Rule::Content, value) => (*name, value.clone()),
        (_, Value::Null) => (*name, unknown()),
        (_, value) => (*name, value.clone()),
    };
    Ok(kind.attributes().iter().map(field).collect())
}

pub(crate) fn update(
    godwit: &Godwit,
    kind: Kind,
    prior: &Value,
    config: &Value,
    warnings: &mut Vec<Failure>,
) -> Result<Value, Failure> {
    check(config)?;
    let mut planned = prior.clone();
    for Attribute(name, _, rule) in kind.attributes() {
        if !config[name].is_null() || matches!(rule, Rule::Optional | Rule::Content) {
            planned[name] = config[name].clone();
        }
    }
    if planned == *prior {
        return Ok(planned);
    }

    let current = godwit.existing(kind, prior)?;
    let as_configured = view::state(kind, config, &current);
    let as_recorded = view::state(kind, prior, &current);
    let title = kind.title(text(&prior["name"]));
    for Attribute(name, _, rule) in kind.attributes() {
        let (old, new) = (&prior[name], &config[name]);
        // OpenTofu plans again during the apply, when everything is known.
        if new.is_null() || new == old || !is_known(new) {
            continue;
        }
        let is_met = as_configured[name] == *new;
        match rule {
            Rule::Content if old.is_null() => warnings.push(Failure::new(
                format!(
                    "{title} exists, so its {name} is only recorded and its data stays as it is"
                ),
                "none is needed after an import",
            )),
            Rule::Content => return Err(fixed(&title, name, "")),
            // Another spelling of the same value.
            Rule::Changeable | Rule::Fixed
                if is_met && !old.is_null() && as_recorded[name] == *old =>
            {
                planned[name] = old.clone();
            }
            Rule::Fixed | Rule::Required if !is_met && (kind, *name) != (Kind::Vm, "name") => {
                return Err(fixed(&title, name, &format!(" from {old} to {new}")));
            }
            _ => {}
        }
    }
    if planned != *prior && matches!(kind, Kind::Vm | Kind::Volume) {
        godwit.validate(&manifest(
            kind,
            &without_new_devices(config, &current),
            Some(&current),
        ))?;
    }
    if planned != *prior && kind == Kind::Vm {
        planned["state"] = unknown();
        planned["current_node"] = unknown();
        if planned["networks"] != prior["networks"] {
            planned["addresses"] = unknown();
        }
    }
    Ok(planned)
}

/// The volumes and networks of new devices may be created by the same apply.
fn without_new_devices(config: &Value, current: &Value) -> Value {
    let mut config = config.clone();
    for list in ["disks", "networks"] {
        if config[list].is_array() {
            let devices = items(&config[list])
                .iter()
                .zip(pair(list, &config[list], current));
            let present = devices.filter(|(device, at)| at.is_some() && is_known(device));
            config[list] = present.map(|(device, _)| device.clone()).collect();
        }
    }
    config
}

fn check(config: &Value) -> Result<(), Failure> {
    if text(&config["name"]).contains('/') {
        let message = format!("the name {} includes a project", config["name"]);
        return Err(Failure::new(
            message,
            "set the project in the provider block",
        ));
    }
    for name in ["memory", "size"] {
        if config[name]
            .as_str()
            .is_some_and(|size| parse_size(size).is_none())
        {
            let message = format!("{name} is invalid: {}", config[name]);
            return Err(Failure::new(
                message,
                "use a value such as 512M, 2Gi or 1.5G",
            ));
        }
    }
    if config["labels"]
        .as_object()
        .is_some_and(|labels| labels.values().any(Value::is_null))
    {
        return Err(Failure::new(
            "a label is null",
            "omit the label to remove it",
        ));
    }
    Ok(())
}

fn fixed(title: &str, name: &str, values: &str) -> Failure {
    Failure::new(
        format!("{title}: {name} cannot be changed{values}"),
        "use the current value, or add another resource. To delete this one with its data and create it again, run \
         `tofu taint` on it first",
    )
}
