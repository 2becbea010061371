//! The changes of disks and NICs that `godwit apply` does not make: removing them, and moving a volume to its VM.

use serde_json::{Value, json};

use crate::cluster::{Cluster, QUEUE_TIMEOUT};
use crate::failure::Failure;
use crate::godwit::local;
use crate::restored::{self, is_called};
use crate::schema::{DEVICES, Kind};
use crate::value::{items, text};
use crate::view::{pair, without_removed};

/// Waits until a VM is not starting, stopping, migrating or changing.
pub(crate) fn settle(cluster: &Cluster<'_>, vm: &Value) -> Result<(), Failure> {
    cluster.wait(Kind::Vm, vm, QUEUE_TIMEOUT, |vm| {
        vm["state"] == "starting"
            || vm["rebooting"] == true
            || vm["moving"].is_object()
            || vm["memory_from"].is_object()
            || vm["pending"]["status"] == "applying"
            || (vm["intent"] == "stopped" && vm["node"].is_object())
    })
}

/// Removes the devices that are in the state and not in the configuration, which are those that the plan has shown.
pub(crate) fn remove(
    cluster: &Cluster<'_>,
    state: &Value,
    config: &Value,
    vm: &Value,
) -> Result<(), Failure> {
    let (id, name) = (text(&vm["id"]), local(&vm["name"]));
    let (mut kept, mut recorded) = (Vec::new(), Vec::new());
    for (list, _) in DEVICES
        .into_iter()
        .filter(|(list, _)| !config[list].is_null())
    {
        kept.extend(ids(list, config, vm));
        recorded.extend(ids(list, state, &without_removed(vm)));
    }
    let pending = items(&vm["pending"]["remove"]);
    if pending.iter().any(|device| kept.contains(device)) {
        cluster.client.cancel_guest_change(id).raw().wait()?;
        cluster.warnings.say(&format!(
            "VM {name} keeps a device that was being removed, which cancels pending settings that are not configured"
        ));
        recorded.retain(|device| !pending.contains(device));
        recorded.extend_from_slice(pending);
    }
    for device in recorded
        .iter()
        .filter(|device| !kept.contains(device))
        .map(text)
    {
        // For the boot disk. The firmware's variables are more likely to be forgotten in the list than unwanted.
        let force =
            config["intent"] == "stopped" && device != "uefi-variables" && device != "tpm-state";
        settle(cluster, vm)?;
        let removed = cluster
            .client
            .remove_guest_device(id, device)
            .force(force)
            .raw()
            .wait();
        removed.map_err(|error| {
            Failure::from(error).with_note("To remove a boot disk, set `intent = \"stopped\"`.")
        })?;
        settle(cluster, vm)?;
        let pending = &cluster.existing(Kind::Vm, vm)?["pending"];
        if items(&pending["remove"]).iter().any(|left| left == device) {
            let message = format!(
                "{device} of VM {name} is not removed yet: {}",
                text(&pending["reason"])
            );
            let failure = Failure::new(message, "release it in the guest, or restart the VM");
            if pending["status"] == "failed" {
                return Err(failure);
            }
            cluster.warnings.add(failure);
        }
    }
    Ok(())
}

fn ids(list: &str, written: &Value, vm: &Value) -> Vec<Value> {
    let paired = pair(list, &written[list], vm).into_iter().flatten();
    paired.map(|at| vm[list][at]["id"].clone()).collect()
}

/// `config` with the ID of each volume that exists.
pub(crate) fn resolve(config: &Value, volumes: &[Value]) -> Value {
    let mut config = config.clone();
    for disk in config["disks"].as_array_mut().into_iter().flatten() {
        if let Some(volume) = restored::volume(volumes, &disk["volume"]) {
            disk["volume"] = volume["id"].clone();
        }
    }
    config
}

/// The name or ID of the node on which a VM will need its local volumes, or null. `vm` is null for a new one.
pub(crate) fn home<'a>(config: &'a Value, vm: &'a Value, volumes: &'a [Value]) -> &'a Value {
    let on_nodes = listed(config, volumes).filter(|volume| volume["node"].is_object());
    let anchor = on_nodes.max_by_key(|volume| {
        (
            volume["attached"].is_object(),
            volume["size_bytes"].as_u64(),
        )
    });
    let anchor = anchor.map(|volume| &volume["node"]["name"]);
    let mut nodes = [&config["node"], &vm["node"]["name"]]
        .into_iter()
        .chain(anchor);
    nodes.find(|node| node.is_string()).unwrap_or(&Value::Null)
}

/// Moves the local volumes that a VM is about to get to its node, which a migration or a failover may have changed.
pub(crate) fn gather(cluster: &Cluster<'_>, config: &Value, vm: &Value) -> Result<(), Failure> {
    let volumes = cluster.list(Kind::Volume)?;
    let home = home(config, vm, &volumes);
    for volume in
        listed(config, &volumes).filter(|volume| volume["node"].is_object() && is_free(volume))
    {
        if !is_called(&volume["node"], home) || volume["attached"].is_object() {
            carry(cluster, volume, home).map_err(|failure| {
                failure.with_note(&format!(
                    "Volume {} has to move to the node of its VM. To create a volume there, give it `node = {home}`.",
                    local(&volume["name"])
                ))
            })?;
        }
    }
    Ok(())
}

/// Whether a device of `vm` uses this volume or network.
pub(crate) fn has(vm: &Value, kind: Kind, object: &Value) -> bool {
    let mut devices = DEVICES.iter().flat_map(|(list, _)| items(&vm[list]));
    devices.any(|device| device[kind.command()]["id"] == object["id"])
}

/// Whether no VM has the volume, except one that an interrupted move has left.
pub(crate) fn is_free(volume: &Value) -> bool {
    volume["attached"].is_null() || local(&volume["attached"]["name"]) == carrier(volume)
}

pub(crate) fn listed<'a>(
    config: &'a Value,
    volumes: &'a [Value],
) -> impl Iterator<Item = &'a Value> {
    items(&config["disks"])
        .iter()
        .filter_map(move |disk| restored::volume(volumes, &disk["volume"]))
}

fn carrier(volume: &Value) -> String {
    format!("move-{}", text(&volume["id"]))
}

/// A volume changes its node only with a VM, so it gets one that never starts.
fn carry(cluster: &Cluster<'_>, volume: &Value, node: &Value) -> Result<(), Failure> {
    let name = carrier(volume);
    if volume["attached"].is_null() {
        let vm = json!({"name": name, "intent": "stopped", "memory": "64M", "disks": [{"volume": volume["id"]}]});
        cluster.apply(Kind::Vm, &vm, None)?;
    }
    let Some(vm) = cluster.find(Kind::Vm, &name)? else {
        return Ok(());
    };
    let moved = cluster.apply(Kind::Vm, &json!({"node": node}), Some(&vm));
    moved.and(cluster.delete(Kind::Vm, &vm))
}
