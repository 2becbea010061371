//! Compares the files with the cluster, and orders the changes. Nothing here does I/O.

use std::collections::{BTreeMap, HashMap};

use godwit_network::{BRIDGE, Range};
use godwit_proto::api::{
    CreateProject, CreateRule, CreateSecurityGroup, NewNetwork, SetSecurityGroup,
};
use godwit_proto::cluster::{NatOptions, Quota, project_name};
use godwit_proto::codes::CodedError;

use crate::change::{Change, Step};
use crate::current::Current;
use crate::manifest::{Kind, NetworkSpec, Object, ProjectSpec, RuleSpec, SecurityGroupSpec, Spec};
use crate::relabel::Membership;
use crate::{plan_pool, plan_vm, plan_volume};

/// What exists, and what the files describe.
pub(crate) struct Context<'a> {
    pub(crate) current: &'a Current,
    declared: BTreeMap<(Kind, String), &'a Object>,
}

/// The changes, each after those that it refers to. `confined` is the only project that the caller's requests can name.
pub(crate) fn plan<'a>(
    objects: &'a [Object],
    current: &Current,
    confined: Option<&str>,
) -> Result<Vec<Change<'a>>, CodedError> {
    let context = Context::new(objects, current)?;
    let mut changes = Vec::new();
    let membership = Membership::new(objects, current);
    let mut owners = HashMap::new();
    for (position, object) in (1..).zip(objects) {
        context.check_project(object, confined)?;
        changes.push(match &object.spec {
            Spec::Project(spec) => (0, project(current, object, spec)?),
            Spec::Network(spec) => (0, network(current, object, spec)?),
            Spec::SecurityGroup(spec) => {
                let mut change = security_group(current, object, spec)?;
                membership.protect(&mut change);
                (0, change)
            }
            Spec::Rule(spec) => (0, rule(current, object, spec)?),
            Spec::Pool(spec) => (0, plan_pool::plan(current, object, spec)?),
            Spec::Volume(_) | Spec::Skipped => continue,
            Spec::Vm(spec) => (
                position,
                plan_vm::plan(&context, object, spec, position, &mut owners)?,
            ),
        });
    }
    for object in objects {
        if let Spec::Volume(spec) = &object.spec {
            // Right before its VM, so that the scheduler has seen the earlier VMs when it places the volume.
            let owner = owners.get(&object.name);
            let position = owner.map_or(0, |owner| owner.position);
            changes.push((position, plan_volume::plan(&context, object, spec, owner)?));
        }
    }
    changes.retain(|(_, change)| !change.steps.is_empty());
    changes.sort_by_key(|(position, change)| (*position, change.object.kind));
    Ok(changes
        .into_iter()
        .map(|(position, change)| Change { position, ..change })
        .collect())
}

impl<'a> Context<'a> {
    fn new(objects: &'a [Object], current: &'a Current) -> Result<Self, CodedError> {
        let mut declared = BTreeMap::new();
        for object in objects {
            if let Some(first) = declared.insert((object.kind, object.name.clone()), object) {
                let text = format!("it is also described at {}", first.place("name"));
                return Err(object.error("name", &text, "describe each object once"));
            }
        }
        Ok(Self { current, declared })
    }

    pub(crate) fn declared(&self, kind: Kind, name: &str) -> Option<&'a Object> {
        self.declared.get(&(kind, name.to_owned())).copied()
    }

    /// The name of the node in an object's `node`, if it has one.
    pub(crate) fn node(
        &self,
        object: &Object,
        named: Option<&str>,
    ) -> Result<Option<String>, CodedError> {
        let Some(named) = named else { return Ok(None) };
        let node = self.current.nodes.find(named).ok_or_else(|| {
            let text = format!("there is no node {named:?}");
            object.error("node", &text, "see `godwit node list`")
        })?;
        Ok(Some(node.name.clone()))
    }

    fn check_project(&self, object: &Object, confined: Option<&str>) -> Result<(), CodedError> {
        if !object.kind.is_in_project() {
            return Ok(());
        }
        let project = project_name::project(&object.name);
        // The daemon would take the stored name of an object of `default` for a name in the caller's project.
        if let Some(own) = confined.filter(|own| *own != project) {
            let text =
                format!("it is in project {project}, but the command is confined to project {own}");
            let fix = match object.id {
                Some(_) if project == project_name::DEFAULT => {
                    "apply it with --project default, or remove `id` to use it in the current project"
                }
                _ => "apply it separately, with --project",
            };
            return Err(object.error("name", &text, fix));
        }
        let exists = project == project_name::DEFAULT
            || self.current.projects.named(project).is_some()
            || self.declared(Kind::Project, project).is_some();
        match exists {
            true => Ok(()),
            false => Err(object.error(
                "name",
                &format!("there is no project {project}"),
                "add it to the file",
            )),
        }
    }
}

fn project<'a>(
    current: &Current,
    object: &'a Object,
    spec: &ProjectSpec,
) -> Result<Change<'a>, CodedError> {
    let existing = current.projects.existing(object)?;
    let mut quota = existing.map_or_else(Quota::default, |project| project.quota);
    let mut changed = Vec::new();
    for (name, limit) in [
        ("vms", &mut quota.vms),
        ("vcpus", &mut quota.vcpus),
        ("memory_bytes", &mut quota.memory_bytes),
        ("disk_bytes", &mut quota.disk_bytes),
    ] {
        let now = *limit;
        if let Some(wanted) = spec
            .quota
            .get(name)
            .copied()
            .filter(|wanted| *wanted != now)
        {
            changed.push((name, now, wanted));
            *limit = wanted;
        }
    }
    let known = existing.and_then(|project| project.address_limit);
    let limit = spec
        .address_limit
        .map(|limit| limit.0)
        .filter(|limit| *limit != known);
    let Some(existing) = existing else {
        let name = object.name.clone();
        let mut change =
            Change::creation(object, Step::CreateProject(CreateProject { name, quota }));
        change.steps.extend(limit.map(Step::LimitAddresses));
        return Ok(change);
    };
    let mut change = Change::update(object, &existing.id);
    for (name, now, wanted) in changed {
        change.note(&format!("quota.{name}"), &now, &wanted);
    }
    if quota != existing.quota {
        change.steps.push(Step::SetQuota(quota));
    }
    if let Some(limit) = limit {
        change.note("address_limit", &known, &limit);
        change.steps.push(Step::LimitAddresses(limit));
    }
    Ok(change)
}

fn network<'a>(
    current: &Current,
    object: &'a Object,
    spec: &NetworkSpec,
) -> Result<Change<'a>, CodedError> {
    if let Some(existing) = current.networks.existing(object)? {
        let mut change = Change::update(object, &existing.id);
        change.keep("nat", &spec.nat, &(existing.bridge == BRIDGE))?;
        change.keep("bridge", &spec.bridge, &existing.bridge)?;
        change.keep("subnet", &spec.subnet, &existing.subnet)?;
        change.keep("vlan", &spec.vlan, &existing.vlan)?;
        change.keep("private", &spec.private, &existing.private)?;
        let now = existing.mtu.unwrap_or(NatOptions::DEFAULT_MTU);
        if let Some(mtu) = spec.mtu.filter(|mtu| *mtu != now) {
            change.note("mtu", &now, &mtu);
            change.steps.push(Step::SetMtu(mtu));
        }
        return Ok(change);
    }
    let bridge = match (spec.bridge.as_deref(), spec.nat) {
        (None, Some(true)) => BRIDGE,
        (None, None) if spec.private == Some(true) => BRIDGE,
        (Some(bridge), nat) if nat.is_none_or(|nat| nat == (bridge == BRIDGE)) => bridge,
        _ => {
            let text = "a network is either a bridge or a NAT network";
            return Err(object.error("nat", text, "write either `bridge: NAME` or `nat: true`"));
        }
    };
    match spec.subnet.as_deref().map(str::parse::<Range>) {
        Some(_) if bridge != BRIDGE => {
            return Err(object.error("subnet", "only a NAT network has a subnet", "remove it"));
        }
        Some(Err(error)) => {
            return Err(object.error("subnet", &error.to_string(), "use the form 10.86.0.0/16"));
        }
        _ => {}
    }
    if spec.vlan.is_some() && bridge == BRIDGE {
        return Err(object.error("vlan", "only a bridged network has a VLAN", "remove it"));
    }
    let request = NewNetwork {
        name: object.name.clone(),
        bridge: bridge.into(),
        subnet: spec.subnet.clone(),
        vlan: spec.vlan,
        private: spec.private == Some(true),
        mtu: spec.mtu,
    };
    Ok(Change::creation(object, Step::CreateNetwork(request)))
}

/// The list of rules is replaced, because a file could otherwise never revoke one.
fn security_group<'a>(
    current: &Current,
    object: &'a Object,
    spec: &SecurityGroupSpec,
) -> Result<Change<'a>, CodedError> {
    // `null` empties a field.
    let is_given = |field: &str| object.fields.contains_key(field);
    let guests = is_given("guests").then(|| spec.guests.clone().unwrap_or_default());
    let rules = is_given("rules").then(|| spec.rules.clone().unwrap_or_default());
    let Some(existing) = current.security_groups.existing(object)? else {
        let request = CreateSecurityGroup {
            name: object.name.clone(),
            guests: guests.unwrap_or_default(),
            rules: rules.unwrap_or_default(),
        };
        return Ok(Change::creation(object, Step::CreateSecurityGroup(request)));
    };
    let mut change = Change::update(object, &existing.id);
    let request = SetSecurityGroup {
        guests: change.compare("guests", guests, &existing.guests),
        rules: change.compare("rules", rules, &existing.rules),
        revision: None,
    };
    if request != SetSecurityGroup::default() {
        change.steps.push(Step::SetSecurityGroup(request));
    }
    Ok(change)
}

fn rule<'a>(
    current: &Current,
    object: &'a Object,
    spec: &RuleSpec,
) -> Result<Change<'a>, CodedError> {
    if let Some(existing) = current.rules.existing(object)? {
        let change = Change::update(object, &existing.id);
        change.keep("guests", &spec.guests, &existing.guests)?;
        change.keep("rule", &spec.rule, &existing.rule)?;
        change.keep("strength", &spec.strength, &existing.strength)?;
        return Ok(change);
    }
    let (Some(guests), Some(rule)) = (spec.guests.clone(), spec.rule.clone()) else {
        let fix = "add them, as in `guests: {app: db}` and `rule: {anti-affinity: {scope: node}}`";
        return Err(object.error("name", "a new rule needs guests and rule", fix));
    };
    let request = CreateRule {
        name: object.name.clone(),
        guests,
        rule,
        strength: spec.strength.unwrap_or_default(),
    };
    Ok(Change::creation(object, Step::CreateRule(request)))
}
