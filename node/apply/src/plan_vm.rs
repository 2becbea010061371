//! Plans the creation or the change of a VM.

use std::collections::HashMap;

use godwit_proto::api::{CreateGuest, Guest, Hardware, Intent, LabelMap};
use godwit_proto::codes::CodedError;

use crate::change::{Change, Step};
use crate::manifest::{Kind, LabelChanges, Object, Spec, VmSpec};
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
    let node = context
        .node(object, spec.node.as_deref())?
        .map(|node| node.name.clone());
    let existing = current.vms.existing(object)?;
    let mut request = match existing {
        Some(vm) => resulting(spec, vm),
        None => new(object, spec, &devices),
    };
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
            let mut change = Change::creation(object, Step::CreateVm(Box::new(create)));
            change.steps.extend(
                spec.delete_protection
                    .filter(|is_on| *is_on)
                    .map(Step::Protect),
            );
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

/// `labels` with the changes.
pub(crate) fn merged(mut labels: LabelMap, changes: &LabelChanges) -> LabelMap {
    for (key, value) in changes {
        match value {
            Some(value) => labels.insert(key.clone(), value.clone()),
            None => labels.remove(key),
        };
    }
    labels
}

/// A new VM without its disks, whose volumes may not exist yet.
fn new(object: &Object, spec: &VmSpec, devices: &Devices) -> CreateGuest {
    let defaults = CreateGuest::new(&object.name);
    // An export omits a single queue, but the default is one per vCPU.
    let has_one_queue = object.status.is_export && spec.vcpus > Some(1);
    CreateGuest {
        labels: merged(LabelMap::new(), &spec.labels),
        vcpus: spec.vcpus.unwrap_or(defaults.vcpus),
        memory_bytes: spec.memory_bytes.unwrap_or(defaults.memory_bytes),
        huge_pages: spec.huge_pages,
        cpu: spec.cpu.unwrap_or_default(),
        boot: spec.boot.clone(),
        firmware: spec.firmware.clone(),
        networks: devices.nics.clone(),
        queues: spec.queues.or(has_one_queue.then_some(1)),
        rng: spec.rng.unwrap_or(defaults.rng),
        guest_agent: spec.guest_agent.unwrap_or(defaults.guest_agent),
        hardware: Hardware {
            pc: spec.pc,
            ..spec.hardware.clone()
        },
        node_selector: spec.node_selector.clone(),
        failover: spec.failover.unwrap_or_default(),
        standby: spec.standby.unwrap_or_default(),
        tuning: spec.tuning,
        ..defaults
    }
}

/// A VM without devices that has the settings of `vm` after the change.
fn resulting(spec: &VmSpec, vm: &Guest) -> CreateGuest {
    let (vcpus, memory_bytes) = Settings { spec, vm }.latest_size();
    let (wanted, now) = (&spec.hardware, &vm.hardware);
    CreateGuest {
        labels: merged(vm.labels.clone(), &spec.labels),
        vcpus: spec.vcpus.unwrap_or(vcpus),
        memory_bytes: spec.memory_bytes.unwrap_or(memory_bytes),
        huge_pages: Some(vm.huge_pages),
        cpu: vm.cpu,
        hardware: Hardware {
            balloon: wanted.balloon.or(now.balloon),
            min_memory_bytes: wanted.min_memory_bytes.or(now.min_memory_bytes),
            ..wanted.clone()
        },
        node_selector: vm.node_selector.clone(),
        tuning: spec.tuning,
        ..CreateGuest::new(&vm.name)
    }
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
    check_fixed(&change, spec, vm)?;
    let intent = change.compare("intent", spec.intent, &vm.intent);
    if intent == Some(Intent::Stopped) {
        change.steps.push(Step::Stop);
    }
    let is_live = vm.node.is_some() && vm.intent == Intent::Running && intent.is_none();

    // Before a migration, because placement rules select VMs by their labels.
    let mut labels = spec.labels.clone();
    labels.retain(|key, value| vm.labels.get(key) != value.as_ref());
    for (key, value) in &labels {
        change.note(&format!("labels.{key}"), &vm.labels.get(key), value);
    }
    let failover = change.compare("failover", spec.failover, &vm.failover);
    let standby = change.compare("standby", spec.standby, &vm.standby.is_some());
    if !labels.is_empty() || failover.is_some() || standby.is_some() {
        // The API rejects a file that turns failover off but keeps the standby.
        let standby = standby.or(spec.standby.filter(|is_on| *is_on));
        change
            .steps
            .push(Step::SetPolicy(labels, failover, standby));
    }
    settings.update_tuning(&mut change);
    let protection = change.compare(
        "delete_protection",
        spec.delete_protection,
        &vm.delete_protection,
    );
    change.steps.extend(protection.map(Step::Protect));

    // Before growth, for which only the new node may have the capacity. A stopped VM is where its local disks are.
    let source = match &vm.node {
        Some(source) if is_live || node.as_ref() == Some(&source.name) => Some(source.name.clone()),
        _ => node_of_disks(context, vm),
    };
    if let Some(source) = source {
        let target = change.compare("node", node.clone(), &source);
        change.steps.extend(target.map(Step::Migrate));
    }
    settings.update_hardware(&mut change, is_live);
    devices.update(&mut change, spec, vm, is_live)?;
    if intent == Some(Intent::Running) {
        change.steps.push(Step::Start(node));
    }
    Ok(change)
}

fn check_fixed(change: &Change<'_>, spec: &VmSpec, vm: &Guest) -> Result<(), CodedError> {
    change.keep("huge_pages", &spec.huge_pages, &vm.huge_pages)?;
    change.keep("cpu", &spec.cpu, &vm.cpu)?;
    change.keep("boot.kernel", &spec.boot.kernel, &vm.boot.kernel)?;
    change.keep("boot.initrd", &spec.boot.initrd, &vm.boot.initrd)?;
    change.keep("boot.cmdline", &spec.boot.cmdline, &vm.boot.cmdline)?;
    change.keep("firmware", &spec.firmware, &vm.firmware)?;
    change.keep("rng", &spec.rng, &vm.rng)?;
    // Label by label, because the daemon adds one for firmware.
    for (key, value) in &spec.node_selector {
        change.keep(
            &format!("node_selector.{key}"),
            value,
            &vm.node_selector.get(key),
        )?;
    }
    Ok(())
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
