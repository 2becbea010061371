//! An object from the API as a resource's state. A value that means the same as the user's keeps the user's spelling.

use serde_json::{Value, json};

use crate::godwit::split;
use crate::restored::is_called;
use crate::schema::{Attribute, DEVICES, Kind, Rule, conform};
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
    // As in `godwit apply`, a change that waits for a restart counts as applied.
    let pending =
        Some(&object["pending"]).filter(|one| one.is_object() && one["status"] != "failed");
    match name {
        "name" if is_called(object, written) => written.clone(),
        "name" => split(text(&object["name"])).1.into(),
        "project" => split(text(&object["name"])).0.into(),
        "vcpus" => pending.unwrap_or(object)[name].clone(),
        "memory" => size(written, &pending.unwrap_or(object)["memory_bytes"]),
        "size" => size(written, &object["size_bytes"]),
        "guest_agent" => {
            let wanted = pending.and_then(|pending| pending[name].as_bool());
            wanted.unwrap_or(object[name] == true).into()
        }
        "delete_protection" => (object[name] == true).into(),
        "node" if kind == Kind::Volume || written.is_null() || object[name].is_null() => {
            written.clone()
        }
        "node" | "pool" => spelled(written, &object[name]),
        "current_node" => object["node"]["name"].clone(),
        "kernel" | "initrd" | "cmdline" => object["boot"][name].clone(),
        "failover" => {
            let word = if object["standby"].is_object() {
                "standby"
            } else {
                "restart"
            };
            match object[name]["restart"]["priority"].as_u64() {
                Some(0) if *written != format!("{word}=0") => word.into(),
                Some(priority) => format!("{word}={priority}").into(),
                None => object[name].clone(),
            }
        }
        // The daemon adds a label for firmware.
        "node_selector" => match written.as_object().filter(|_| is_known(written)) {
            Some(labels) => labels
                .keys()
                .map(|key| (key.as_str(), object[name][key].clone()))
                .collect(),
            None => object[name].clone(),
        },
        "disks" | "networks" => devices(name, written, object),
        "addresses" => items(&object["networks"])
            .iter()
            .filter_map(|nic| nic["address"].as_str())
            .collect(),
        "replicas" => object["replication"]["wanted"].as_u64().unwrap_or(1).into(),
        "nat" => object["subnet"].is_string().into(),
        _ => object[name].clone(),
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
    let power = (bytes.trailing_zeros() as usize / 10).min(UNITS.len() - 1);
    format!("{}{}", bytes >> (10 * power), UNITS[power]).into()
}

/// Reads a size as the program does: units are powers of 1024, and a fraction of `G` or `T` is rounded down to MiB.
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_uppercase();
    let end = text.find(|c: char| c != '.' && !c.is_ascii_digit());
    let (number, unit) = text.split_at(end.unwrap_or(text.len()));
    let unit = unit.trim_start();
    let unit = unit.strip_suffix('B').unwrap_or(unit);
    let unit = unit
        .strip_suffix('I')
        .filter(|rest| !rest.is_empty())
        .unwrap_or(unit);
    let shift = 10 * UNITS.iter().position(|known| *known == unit)?;
    let (whole, fraction) = match number.split_once('.') {
        Some(_) if shift == 0 => return None,
        Some((whole, fraction)) => (whole, &fraction[..fraction.len().min(9)]),
        None => (number, "0"),
    };
    let more =
        (u128::from(fraction.parse::<u64>().ok()?) << shift) / 10_u128.pow(fraction.len() as u32);
    let more = if shift > 20 { more >> 20 << 20 } else { more };
    u64::try_from((u128::from(whole.parse::<u64>().ok()?) << shift) + more).ok()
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
