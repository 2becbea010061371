//! Plans the creation or the change of a VM.

use std::collections::HashMap;

use godwit_proto::api::{CreateGuest, Guest, Hardware, Intent, LabelMap};
use godwit_proto::codes::CodedError;
use godwit_proto::device::Queues;
use godwit_proto::settings::{self, Effect, Setting, Values};
use serde_json::Value;

use crate::change::{Change, Step};
use crate::manifest::{Kind, Object, Spec, VmSpec};
use crate::plan::Context;
use crate::plan_devices::Devices;
use crate::plan_settings::Settings;
use crate::plan_volume::Owner;

/// Also enters the VM in `owners`, under the name of each of its volumes.
pub(crate) fn plan<'a>(
    context: &Context<'_>,
    object: &'a Object,
    spec: &VmSpec,
    position: usize,
    owners: &mut HashMap<String, Owner>,
) -> Result<Change<'a>, CodedError> {
    let current = context.current;
    let devices = Devices::of(context, object, spec)?;
    let node = context.node(object, spec.node.as_deref())?;
    let existing = current.vms.existing(object)?;
    // Its document shows the rescue system's settings, so a comparison would be wrong.
    if existing.is_some_and(|vm| vm.rescue) {
        let fix = "end that first with `godwit vm rescue VM --end`";
        return Err(object.error("name", "the VM is in a rescue boot", fix));
    }
    let request = match existing {
        Some(vm) => resulting(spec, vm),
        None => new(object, spec, &devices),
    };
    let mut request = request.map_err(|error| object.failed(error))?;
    let home = node
        .clone()
        .or_else(|| Some(existing?.node.as_ref()?.name.clone()))
        .or_else(|| node_of_disks(context, existing?))
        .or_else(|| {
            devices
                .disks
                .iter()
                .find_map(|disk| node_of_volume(context, &disk.volume))
        });
    for (index, disk) in devices.disks.iter().enumerate() {
        let (node, request) = (home.clone(), request.clone());
        if let Some(other) = owners.insert(
            disk.volume.clone(),
            Owner {
                position,
                node,
                request,
            },
        ) {
            let text = format!(
                "volume {} is also a disk of VM {}",
                disk.volume, other.request.name
            );
            return Err(object.error(
                &format!("disks[{index}].volume"),
                &text,
                "give each disk its own volume",
            ));
        }
    }
    let mut change = match existing {
        Some(vm) => update(context, object, Settings { spec, vm }, &devices, node)?,
        None => {
            let start = spec.intent != Some(Intent::Stopped);
            let create = CreateGuest {
                disks: devices.disks,
                start,
                node: node.filter(|_| start),
                ..request.clone()
            };
            let order = spec
                .settings
                .only(|setting| setting.kind == settings::Kind::Order);
            let create = create.with_settings(&order)?;
            let mut change = Change::creation(object, Step::CreateVm(Box::new(create)));
            let is_protected = spec.settings.get("delete_protection") == Some(&true.into());
            change.steps.extend(is_protected.then_some(Step::Protect));
            change
        }
    };
    if request
        .networks
        .iter()
        .any(|nic| current.networks.named(&nic.network).is_none())
    {
        request.networks.clear();
    }
    change.probe = Some(request);
    Ok(change)
}

/// `labels` with the changes in `settings`.
pub(crate) fn merged(mut labels: LabelMap, settings: &Values) -> LabelMap {
    let changes = settings.get("labels").and_then(Value::as_object);
    for (key, value) in changes.into_iter().flatten() {
        match value.as_str() {
            Some(value) => labels.insert(key.clone(), value.into()),
            None => labels.remove(key),
        };
    }
    labels
}

/// A new VM without its disks, whose volumes may not exist yet.
fn new(object: &Object, spec: &VmSpec, devices: &Devices) -> Result<CreateGuest, CodedError> {
    // An export shows automatic queues as their number, and omits a single queue.
    let vcpus = spec.number("vcpus").and_then(|count| count.try_into().ok());
    let automatic = u64::from(Queues::PerVcpu.count(vcpus.unwrap_or(1)));
    let is_export = object.status.is_export;
    let looks_auto = is_export && spec.number("queues").unwrap_or(1) == automatic;
    let is_auto = spec.had_auto_queues.unwrap_or(looks_auto);
    let request = CreateGuest {
        networks: devices.nics.clone(),
        queues: (is_export && !is_auto).then_some(1),
        ..CreateGuest::new(&object.name)
    };
    request.with_settings(&spec.settings.only(|setting| {
        setting.kind != settings::Kind::Order && !(is_auto && setting.name == "queues")
    }))
}

/// A VM without devices that needs as much of a node as `vm` after the change.
fn resulting(spec: &VmSpec, vm: &Guest) -> Result<CreateGuest, CodedError> {
    let (vcpus, memory_bytes) = Settings { spec, vm }.latest_size();
    let request = CreateGuest {
        labels: merged(vm.labels.clone(), &spec.settings),
        vcpus,
        memory_bytes,
        huge_pages: Some(vm.huge_pages),
        cpu: vm.cpu,
        hardware: Hardware {
            balloon: vm.hardware.balloon,
            min_memory_bytes: vm.hardware.min_memory_bytes,
            ..Hardware::default()
        },
        node_selector: vm.node_selector.clone(),
        ..CreateGuest::new(&vm.name)
    };
    // These depend on its disks, or on settings that the file may omit.
    let omitted = ["boot", "firmware", "pc.", "failover", "standby"];
    request.with_settings(
        &spec
            .settings
            .only(|setting| !omitted.iter().any(|start| setting.name.starts_with(start))),
    )
}

fn update<'a>(
    context: &Context<'_>,
    object: &'a Object,
    settings: Settings<'_>,
    devices: &Devices,
    node: Option<String>,
) -> Result<Change<'a>, CodedError> {
    let Settings { spec, vm } = settings;
    let mut change = Change::update(object, &vm.id);
    let intent = change.compare("intent", spec.intent, &vm.intent);
    if intent == Some(Intent::Stopped) {
        change.steps.push(Step::Stop);
    }
    let is_live = vm.node.is_some() && vm.intent == Intent::Running && intent.is_none();

    let changes = settings.changes(&mut change, is_live);
    // An address and ports need their NIC, which may be new.
    let is_known = |network: &str| {
        vm.networks
            .iter()
            .any(|nic| nic.network.name == network || nic.network.id == network)
    };
    let has_new_network = devices.nics.iter().any(|nic| !is_known(&nic.network));
    let effect = |setting: &Setting| match setting.name {
        "address" | "ports" if has_new_network => Effect::Stopped,
        _ => setting.effect,
    };
    let part = |effects: &[Effect]| {
        let values = changes.only(|setting| effects.contains(&effect(setting)));
        Some(values).filter(|values| !values.is_empty())
    };
    // Before a migration, because placement rules select VMs by their labels.
    change
        .steps
        .extend(part(&[Effect::Now]).map(Step::SetPolicy));

    // Before growth, for which only the new node may have the capacity. A stopped VM is where its local disks are.
    let source = match &vm.node {
        Some(source) if is_live || node.as_ref() == Some(&source.name) => Some(source.name.clone()),
        _ => node_of_disks(context, vm),
    };
    if let Some(source) = source {
        let target = change.compare("node", node.clone(), &source);
        change.steps.extend(target.map(Step::Migrate));
    }
    change
        .steps
        .extend(part(&[Effect::HotPlug, Effect::NextStart]).map(Step::SetHardware));
    devices.update(&mut change, spec, vm, is_live)?;
    // The boot order may name a new disk.
    change
        .steps
        .extend(part(&[Effect::Stopped]).map(Step::SetHardware));
    if intent == Some(Intent::Running) {
        change.steps.push(Step::Start(node));
    }
    Ok(change)
}

fn node_of_disks(context: &Context<'_>, vm: &Guest) -> Option<String> {
    vm.disks
        .iter()
        .find_map(|disk| node_of_volume(context, &disk.volume.name))
}

/// The name of the node that has a local volume, or that a file names for a new one.
fn node_of_volume(context: &Context<'_>, name: &str) -> Option<String> {
    let current = context.current;
    let node = match current.volumes.named(name) {
        Some(volume) => volume.node.as_ref(),
        None => match &context.declared(Kind::Volume, name)?.spec {
            Spec::Volume(spec) => current.nodes.find(spec.node.as_deref()?),
            _ => None,
        },
    };
    node.map(|node| node.name.clone())
}
