//! Warns about input that has no effect. Rejecting it would break files that earlier releases have applied.

use std::collections::BTreeSet;

use godwit_proto::api::{Intent, PoolKind};
use godwit_proto::cluster::project_name;
use godwit_proto::device::Queues;

use crate::current::Current;
use crate::manifest::{Kind, Object, Spec, VmSpec, VolumeSpec};
use crate::plan_volume;
use crate::relabel::{Membership, selects};
use crate::yaml::{Content, Node};

/// The most names in a warning.
const MAX_NAMED: usize = 5;

/// A field that sets nothing.
pub(crate) struct Unused {
    pub(crate) path: String,
    /// Otherwise it is a setting without a value.
    pub(crate) is_status: bool,
}

/// What the status fields of an object say about its configuration.
#[derive(Default)]
pub(crate) struct Status {
    /// Whether the object was printed by Godwit, and so has status fields that nobody means to set.
    pub(crate) is_export: bool,
    /// A volume's `replication.wanted`.
    pub(crate) replicas: Option<u8>,
    security_groups: Option<Vec<String>>,
    unused: Vec<Unused>,
    is_paused: bool,
}

impl Status {
    pub(crate) fn of(node: &Node, mut unused: Vec<Unused>) -> Self {
        let text = |key| node.field(key).and_then(Node::text);
        let is_export = node.field("revision").or(node.field("created")).is_some();
        unused.retain(|field| match field.path.as_str() {
            // Compared with the groups that select the VM.
            "security_groups" => false,
            _ if !is_export => true,
            // Signs of an edit. Only a VM with a node has an epoch.
            "state" => matches!(
                (text("state"), text("intent"), text("epoch")),
                (Some("stopped"), Some("running"), Some(_))
                    | (Some("running"), Some("stopped"), None)
            ),
            "protection" | "backup" | "replication" | "stop" => {
                node.field(&field.path).and_then(Node::text).is_some()
            }
            _ => !field.is_status,
        });
        let name = |node: &Node| node.text().unwrap_or("?").to_owned();
        Self {
            is_export,
            replicas: node
                .field("replication")
                .filter(|_| is_export)
                .and_then(|found| found.field("wanted")?.text()?.parse().ok()),
            security_groups: node
                .field("security_groups")
                .map(|groups| match &groups.content {
                    Content::List(items) => items.iter().map(name).collect(),
                    _ => vec![name(groups)],
                }),
            unused,
            is_paused: is_export && text("pause_requested") == Some("true"),
        }
    }
}

pub(crate) fn warnings(objects: &[Object], current: &Current) -> Vec<String> {
    let membership = Membership::new(objects, current);
    let (mut warnings, mut filled) = (Vec::new(), Vec::new());
    for object in objects {
        let mut warn = |field: &str, text: &str| {
            warnings.push(object.remark(field, &format!("{field} {text}")));
        };
        for Unused { path, is_status } in &object.status.unused {
            match is_status {
                true => warn(
                    path,
                    &format!("is a status field, and is ignored; {}", instead(path)),
                ),
                false => warn(path, "has no value, and is ignored"),
            }
        }
        match &object.spec {
            Spec::Vm(spec) => {
                of_groups(&membership, object, &mut warn);
                of_vm(current, object, spec, &mut warn);
            }
            Spec::Volume(spec) => {
                of_volume(current, object, spec, &mut warn);
                if (spec.image.is_some() || spec.seed.is_some())
                    && current.volumes.named(&object.name).is_some()
                {
                    filled.push(object.name.as_str());
                }
            }
            Spec::Skipped => warn(
                "name",
                "is ignored: a volume with `holder` or `deleting` is not applied",
            ),
            _ => {}
        }
    }
    if !filled.is_empty() {
        warnings.push(format!(
            "image and seed apply only to new volumes; the content of {} stays as it is",
            list(&filled)
        ));
    }
    let copies: Vec<_> = membership.needed_copies().collect();
    warnings.extend(copies.iter().map(|copy| {
        format!(
            "security group {} is left from an interrupted apply, and is kept because a VM has no other group",
            copy.name
        )
    }));
    let filtered = current
        .vms
        .items()
        .iter()
        .filter(|vm| !vm.security_groups.is_empty());
    let opened = filtered.filter(|vm| {
        membership.groups_of(&vm.name).is_empty()
            && !copies.iter().any(|copy| {
                vm.security_groups.contains(&copy.name) && selects(&copy.guests, &vm.labels)
            })
    });
    let opened: Vec<_> = opened.map(|vm| vm.name.as_str()).collect();
    if !opened.is_empty() {
        warnings.push(format!(
            "these VMs lose their last security group, and will accept all traffic: {}",
            list(&opened)
        ));
    }
    warnings
}

/// Whether the objects need the cluster's security groups, even if no VM has one yet.
pub(crate) fn mentions_groups(objects: &[Object]) -> bool {
    objects
        .iter()
        .any(|object| object.kind == Kind::SecurityGroup || object.status.security_groups.is_some())
}

fn instead(path: &str) -> &'static str {
    match path.rsplit('.').next().unwrap_or(path) {
        "state" | "stop" => "use `intent: running` or `intent: stopped`",
        "protection" => "use `delete_protection` or `failover`",
        "backup" => "use `godwit backup schedule`",
        "replication" => "use the volume's `replicas`",
        "attached" => "list the volume in the VM's `disks`",
        "processor" => "use `cpu` or `vcpus`",
        "pause_requested" => "use `godwit vm pause`",
        _ => "remove it",
    }
}

fn of_groups(membership: &Membership<'_>, object: &Object, warn: &mut impl FnMut(&str, &str)) {
    let Some(written) = &object.status.security_groups else {
        return;
    };
    let project = project_name::project(&object.name);
    let written: BTreeSet<_> = written
        .iter()
        .map(|name| project_name::qualify(project, name))
        .collect();
    let actual = membership.groups_of(&object.name);
    if !written
        .iter()
        .map(String::as_str)
        .eq(actual.iter().copied())
    {
        let result = match actual.is_empty() {
            true => "no group, and accept all traffic".into(),
            false => list(&actual),
        };
        warn(
            "security_groups",
            &format!(
                "is ignored, because groups select VMs by their labels; the VM will be in {result}"
            ),
        );
    }
}

fn of_vm(current: &Current, object: &Object, spec: &VmSpec, warn: &mut impl FnMut(&str, &str)) {
    let existing = current.vms.named(&object.name);
    let is_stopped = spec.intent.or(existing.map(|vm| vm.intent)) == Some(Intent::Stopped);
    let present = existing
        .iter()
        .flat_map(|vm| &vm.disks)
        .map(|disk| &disk.volume.id);
    let mut volumes = spec.disks.iter().map(|disk| &disk.volume).chain(present);
    let project = project_name::project(&object.name);
    let is_shared = |name: &String| {
        current
            .volumes
            .find_in(project, name)
            .is_some_and(|volume| volume.node.is_none())
    };
    if is_stopped && spec.node.is_some() && volumes.all(is_shared) {
        warn("node", "has no effect on a stopped VM without local disks");
    }
    for (index, disk) in spec.disks.iter().enumerate() {
        if (disk.cdrom, disk.read_only) == (Some(true), Some(false)) {
            warn(
                &format!("disks[{index}].read_only"),
                "is ignored: a CD-ROM is always read-only",
            );
        }
    }
    if object.status.is_paused && !existing.is_some_and(|vm| vm.pause_requested) {
        warn("pause_requested", "is not applied; use `godwit vm pause`");
    }
    let Some(vm) = existing else {
        if spec.has_pending && object.status.is_export {
            warn(
                "pending",
                "is not applied: the new VM gets the settings from before that change",
            );
        }
        return;
    };
    for (field, is_kept) in [
        ("disks", spec.disks.is_empty() && !vm.disks.is_empty()),
        (
            "networks",
            spec.networks.is_empty() && !vm.networks.is_empty(),
        ),
        (
            "labels",
            !spec.has_labels("labels") && !vm.labels.is_empty(),
        ),
        (
            "node_selector",
            !spec.has_labels("node_selector") && !vm.node_selector.is_empty(),
        ),
    ] {
        if is_kept && object.fields.contains_key(field) {
            warn(field, "is empty, but the VM keeps what the file omits");
        }
    }
    let position = |name: &String| {
        let volume = current.volumes.find_in(project, name);
        volume
            .and_then(|volume| vm.disks.iter().position(|disk| disk.volume.id == volume.id))
            .unwrap_or(usize::MAX)
    };
    if spec.settings.get("boot_order").is_none()
        && !spec
            .disks
            .iter()
            .map(|disk| position(&disk.volume))
            .is_sorted()
    {
        warn(
            "disks",
            "has another order than the VM, whose boot order only `boot_order` changes; new disks come last",
        );
    }
    let has_maxima = vm.hardware.hot_plug == Some(true);
    for (field, is_ignored) in [
        (
            "queues",
            spec.number("queues") == Some(0)
                && vm.queues.unwrap_or(1) != Queues::PerVcpu.count(vm.vcpus),
        ),
        (
            "hardware.max_vcpus",
            has_maxima && spec.number("hardware.max_vcpus") == Some(0),
        ),
        (
            "hardware.max_memory_bytes",
            has_maxima && spec.number("hardware.max_memory_bytes") == Some(0),
        ),
    ] {
        if is_ignored && vm.node.is_some() && !is_stopped {
            warn(field, "is 0, which is applied only while the VM is stopped");
        }
    }
}

fn of_volume(
    current: &Current,
    object: &Object,
    spec: &VolumeSpec,
    warn: &mut impl FnMut(&str, &str),
) {
    let existing = current.volumes.named(&object.name);
    if let (Some(volume), Some(node)) = (existing, &spec.node)
        && !volume
            .node
            .as_ref()
            .is_some_and(|now| now.name == *node || now.id == *node)
    {
        warn(
            "node",
            "applies only to a new volume; an existing one moves with its VM",
        );
    }
    let replicas = match existing {
        Some(volume) => volume.replication.as_ref().map(|found| found.wanted),
        None => exported_replicas(current, object, spec),
    };
    let replicas = replicas.unwrap_or(1);
    if spec.replicas.is_none()
        && object
            .status
            .replicas
            .is_some_and(|wanted| wanted != replicas)
    {
        warn(
            "replication",
            &format!(
                "is not applied: the number of replicas is {replicas}; set `replicas` to change it"
            ),
        );
    }
}

/// The replicas of a volume that is created from an export, as far as this cluster has nodes for them.
pub(crate) fn exported_replicas(
    current: &Current,
    object: &Object,
    spec: &VolumeSpec,
) -> Option<u8> {
    let nodes = match current
        .pools
        .find(spec.pool.as_deref().unwrap_or(plan_volume::DEFAULT))
    {
        Some(pool) if pool.kind != PoolKind::Local => return None,
        Some(pool) => pool.nodes.len(),
        None => current.nodes.items().len(),
    };
    Some(
        object
            .status
            .replicas?
            .min(u8::try_from(nodes).unwrap_or(u8::MAX)),
    )
}

fn list(names: &[&str]) -> String {
    match names.split_at_checked(MAX_NAMED) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}
