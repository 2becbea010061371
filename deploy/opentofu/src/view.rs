//! An object from the API as a resource's state. A value that means the same as the user's keeps the user's spelling.

use godwit_proto::settings::{Setting, Shown};
use godwit_proto::size::Size;
use serde_json::{Value, json};

use crate::godwit::split;
use crate::restored::is_called;
use crate::schema::{self, Attribute, DEVICES, Kind, Rule, conform, is_size};
use crate::value::{is_known, items, text};

const UNITS: [&str; 5] = ["", "K", "M", "G", "T"];

/// The state of `object`, spelled like `written`, which is an earlier state or a configuration.
pub(crate) fn state(kind: Kind, written: &Value, object: &Value) -> Value {
    let object = &without_removed(object);
    let field = |Attribute(name, _, rule): &Attribute| match rule {
        Rule::Content | Rule::Marker => (*name, written[name].clone()),
        _ => (*name, attribute(kind, name, &written[name], object)),
    };
    conform(
        kind.attributes(),
        &kind.attributes().iter().map(field).collect(),
    )
}

/// `vm` without the devices whose removal waits for the guest or a restart.
pub(crate) fn without_removed(vm: &Value) -> Value {
    let (mut rest, pending) = (vm.clone(), &vm["pending"]);
    for (list, _) in DEVICES {
        if let Some(devices) = rest[list].as_array_mut() {
            devices.retain(|device| {
                pending["status"] == "failed" || !items(&pending["remove"]).contains(&device["id"])
            });
        }
    }
    rest
}

/// For each wanted disk or NIC the position of the VM's device, paired as `godwit apply` does.
pub(crate) fn pair(list: &str, wanted: &Value, vm: &Value) -> Vec<Option<usize>> {
    let (wanted, present) = (items(wanted), items(&vm[list]));
    let key = |device: &Value| match list {
        "disks" => (0, "volume"),
        _ => ["id", "mac", "address"]
            .into_iter()
            .enumerate()
            .find(|(_, key)| !device[key].is_null())
            .unwrap_or((3, "network")),
    };
    let mut order: Vec<_> = wanted.iter().enumerate().collect();
    order.sort_by_key(|(_, device)| key(device));
    let mut pairs = vec![None; wanted.len()];
    for (index, device) in order {
        let key = key(device).1;
        pairs[index] = (0..present.len()).find(|at| {
            !pairs.contains(&Some(*at)) && spelled(&device[key], &present[*at][key]) == device[key]
        });
    }
    pairs
}

fn attribute(kind: Kind, name: &str, written: &Value, object: &Value) -> Value {
    if let Some(setting) = schema::setting(kind, name) {
        return setting_value(setting, written, object);
    }
    match name {
        "name" if is_called(object, written) => written.clone(),
        "name" => split(text(&object["name"])).1.into(),
        "project" => split(text(&object["name"])).0.into(),
        "size" => size(written, &object["size_bytes"]),
        "node" if kind == Kind::Volume || written.is_null() || object[name].is_null() => {
            written.clone()
        }
        "node" | "pool" => spelled(written, &object[name]),
        "current_node" => object["node"]["name"].clone(),
        "disks" | "networks" => devices(name, written, object),
        "addresses" => items(&object["networks"])
            .iter()
            .filter_map(|nic| nic["address"].as_str())
            .collect(),
        "replicas" => object["replication"]["wanted"].as_u64().unwrap_or(1).into(),
        "private" => (object[name] == true).into(),
        "mtu" if object["subnet"].is_string() => object[name].as_u64().unwrap_or(1500).into(),
        "nat" => object["subnet"].is_string().into(),
        _ => object[name].clone(),
    }
}

fn setting_value(setting: &Setting, written: &Value, vm: &Value) -> Value {
    let shown = Shown(vm);
    // As in `godwit apply`, a change that waits for a restart counts as applied.
    let pending = shown
        .pending(setting)
        .filter(|_| vm["pending"]["status"] != "failed");
    let now = pending.unwrap_or_else(|| shown.value(setting));
    let wanted = match is_size(setting) {
        true => parse_size(text(written)).into(),
        false => written.clone(),
    };
    match setting.name {
        "failover" => {
            let word = if vm["standby"].is_object() {
                "standby"
            } else {
                "restart"
            };
            match now["restart"]["priority"].as_u64() {
                Some(0) if *written != format!("{word}=0") => word.into(),
                Some(priority) => format!("{word}={priority}").into(),
                None => now,
            }
        }
        // The daemon adds a label for firmware.
        "node_selector" if let Some(labels) = written.as_object().filter(|_| is_known(written)) => {
            labels
                .keys()
                .map(|key| (key.as_str(), now[key].clone()))
                .collect()
        }
        _ if !wanted.is_null()
            && is_known(written)
            && shown.is_met(setting, &wanted, &now, vm["node"].is_object()) =>
        {
            written.clone()
        }
        _ if is_size(setting) => size(written, &now),
        _ => now,
    }
}

/// The written devices that the VM has, and then its others.
fn devices(list: &str, written: &Value, vm: &Value) -> Value {
    let (pairs, present) = (pair(list, written, vm), items(&vm[list]));
    let listed = items(written)
        .iter()
        .zip(&pairs)
        .filter_map(|(device, at)| {
            let now = &present[(*at)?];
            let fields = device
                .as_object()?
                .iter()
                .filter(|(_, value)| !value.is_null());
            Some(
                fields
                    .map(|(key, value)| (key.as_str(), spelled(value, &now[key])))
                    .collect(),
            )
        });
    let others = present
        .iter()
        .enumerate()
        .filter(|(at, _)| !pairs.contains(&Some(*at)));
    let others = others.map(|(_, now)| {
        json!({
            "volume": spelled(&Value::Null, &now["volume"]),
            "network": spelled(&Value::Null, &now["network"]),
            "read_only": (now["read_only"] == true).then_some(true),
            "cdrom": (now["cdrom"] == true).then_some(true),
        })
    });
    listed.chain(others).collect()
}

/// `now`, or `written` if that is the same. A reference can be an ID or a name, and a MAC address can be in upper case.
fn spelled(written: &Value, now: &Value) -> Value {
    let (short, is_same) = match now["name"].as_str() {
        Some(name) => (split(name).1.into(), is_called(now, written)),
        None => (
            now.clone(),
            now.as_str()
                .is_some_and(|now| now.eq_ignore_ascii_case(text(written))),
        ),
    };
    if is_same { written.clone() } else { short }
}

fn size(written: &Value, now: &Value) -> Value {
    let Some(bytes) = now.as_u64() else {
        return Value::Null;
    };
    if parse_size(text(written)) == Some(bytes) {
        return written.clone();
    }
    let power = (bytes.max(1).trailing_zeros() as usize / 10).min(UNITS.len() - 1);
    format!("{}{}", bytes >> (10 * power), UNITS[power]).into()
}

pub(crate) fn parse_size(text: &str) -> Option<u64> {
    text.parse().ok().map(|Size(bytes)| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_keep_their_spelling_until_they_differ() {
        for written in [
            "1.5G",
            "1536M",
            "1536 MiB",
            "1.5gi",
            "1610612736",
            "1.5001G",
        ] {
            assert_eq!(size(&json!(written), &json!(3_u64 << 29)), written);
            assert_eq!(size(&json!(written), &json!(2_u64 << 30)), "2G");
        }
        for invalid in [
            "",
            "G",
            "1.5",
            "1.G",
            "1.2.3G",
            "2X",
            "2iB",
            "-1G",
            "99999999999T",
        ] {
            assert_eq!(parse_size(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_pending_size_counts_as_applied_unless_it_failed() {
        for (status, vcpus) in [("needs-restart", 4), ("failed", 1)] {
            let vm = json!({"vcpus": 1, "pending": {"status": status, "vcpus": 4}});
            assert_eq!(state(Kind::Vm, &Value::Null, &vm)["vcpus"], vcpus);
        }
    }

    #[test]
    fn a_pending_guest_agent_counts_as_applied() {
        for is_on in [true, false] {
            let pending = json!({"status": "needs-restart", "guest_agent": is_on});
            let vm = json!({"guest_agent": !is_on, "pending": pending});
            assert_eq!(state(Kind::Vm, &Value::Null, &vm)["guest_agent"], is_on);
        }
    }

    #[test]
    fn an_omitted_node_selector_is_that_of_the_vm() {
        let planned = json!({"node_selector": crate::value::unknown()});
        let vm = json!({"node_selector": {"rack": "1"}});
        assert_eq!(
            state(Kind::Vm, &planned, &vm)["node_selector"],
            vm["node_selector"]
        );
    }

    #[test]
    fn a_reference_can_name_the_default_project() {
        let vm = json!({"disks": [{"volume": {"id": "1", "name": "data"}}]});
        for (volume, at) in [("default/data", Some(0)), ("red/data", None)] {
            assert_eq!(pair("disks", &json!([{"volume": volume}]), &vm), [at]);
        }
    }

    #[test]
    fn a_nic_with_an_address_is_paired_before_one_without() {
        let lan = json!({"id": "1", "name": "lan"});
        let vm = json!({"networks": [{"network": lan, "mac": "52:aa"}, {"network": lan, "mac": "52:bb"}]});
        let wanted =
            json!([{"network": "lan"}, {"network": "1", "mac": "52:AA"}, {"network": "lan"}]);
        assert_eq!(pair("networks", &wanted, &vm), [Some(1), Some(0), None]);
    }
}
