//! Plans each resource. A change that cannot be made in place is an error, unless the user asks for a replacement.

use godwit_client::api::Node;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::forecast::Forecast;
use crate::godwit::{Godwit, local};
use crate::invocation::Invocation;
use crate::ledger::{Fate, Ledger};
use crate::manifest::configured;
use crate::private::Private;
use crate::rehearsal::Step;
use crate::schema::{Attribute, Kind, Rule, is_size, vm_settings};
use crate::value::{is_known, items, text, unknown};
use crate::view::{self, parse_size};
use crate::{change, devices, obstacles, restored, workspace};

/// What the resources of one run share.
pub(crate) struct Planner {
    pub(crate) ledger: Ledger,
    /// A destroy refreshes in one process, and then plans in another, in the order of its deletions.
    pub(crate) has_refreshed: bool,
    invocation: Invocation,
    forecast: Option<Forecast>,
    is_finished: bool,
}

/// One resource. `prior` is null for a new or a tainted one, and `config` for one that is destroyed.
pub(crate) struct Resource<'a> {
    pub(crate) godwit: &'static Godwit,
    pub(crate) cluster: &'a Cluster<'a>,
    pub(crate) kind: Kind,
    pub(crate) prior: &'a Value,
    pub(crate) config: &'a Value,
}

impl Resource<'_> {
    /// That of the existing object.
    fn title(&self) -> String {
        self.kind.title(text(&self.prior["name"]))
    }

    fn warn(&self, text: &str, fix: &str) {
        self.cluster
            .warnings
            .add(Failure::new(format!("{} {text}", self.title()), fix));
    }
}

impl Default for Planner {
    fn default() -> Self {
        Self {
            ledger: Ledger::default(),
            invocation: Invocation::of_parent(),
            has_refreshed: false,
            forecast: None,
            is_finished: false,
        }
    }
}

impl Planner {
    /// Ends the validation. An apply plans each resource again, but a copy of the cluster would be out of date by then.
    pub(crate) fn finish(&mut self) {
        self.is_finished = true;
        if let Some(forecast) = self.forecast.take() {
            forecast.close();
        }
    }

    /// The planned state. An unknown ID for an existing object means that it is replaced.
    pub(crate) fn plan(
        &mut self,
        resource: &Resource<'_>,
        private: &mut Private,
    ) -> Result<Value, Failure> {
        let Resource {
            kind,
            prior,
            config,
            ..
        } = *resource;
        if config.is_null() {
            private.may_defer = !self.invocation.is_destroy();
            return self.deletion(resource, private).map(|()| Value::Null);
        }
        let mut planned = proposal(kind, prior, config);
        // The plan that precedes a destroy is discarded.
        if self.invocation.is_destroy() {
            return Ok(planned);
        }
        check(config)?;
        if prior.is_null() {
            let updated = std::mem::take(private).updated;
            if !self.is_finished {
                private.may_defer = self.creation(resource, updated.as_deref())?;
            }
        } else {
            tolerate_drift(resource, private, &mut planned)?;
            planned = self.update(resource, planned, private)?;
            if self.invocation.replacements(kind) > 0 || !is_known(&planned["id"]) {
                obstacles::warn_of_replacement(resource, prior, &self.invocation);
            }
            private.updated = Some(text(&prior["id"]).into());
        }
        private.size = parse_size(text(&config["size"]));
        private.node = config["node"].as_str().map(String::from);
        Ok(planned)
    }

    /// It has a separate dry run, so that no other resource can rely on it.
    fn deletion(&mut self, resource: &Resource<'_>, private: &mut Private) -> Result<(), Failure> {
        let Resource {
            cluster,
            kind,
            prior,
            ..
        } = *resource;
        if prior.is_null() || self.is_finished {
            return Ok(());
        }
        let Some(object) = cluster.tracked(kind, prior)? else {
            return Ok(());
        };
        self.ledger.decide(kind, &object, Fate::Deleted)?;
        let is_last = self.invocation.is_destroy() && !self.has_refreshed;
        private.may_defer |=
            obstacles::check_holders(resource, &object, &self.ledger, &self.invocation, is_last)?
                && kind == Kind::Volume;
        cluster.with_copy(|copy| copy.map_or(Ok(()), |copy| change::delete(copy, kind, &object)))
    }

    /// Returns whether its name is free.
    fn creation(
        &mut self,
        resource: &Resource<'_>,
        updated: Option<&str>,
    ) -> Result<bool, Failure> {
        let Resource {
            cluster,
            kind,
            config,
            ..
        } = *resource;
        if kind == Kind::Image && config["source"].is_null() {
            return Err(Failure::new(
                "a new image needs a source",
                "set it to the path of a file",
            ));
        }
        let name = text(&config["name"]);
        let namesake = match kind {
            _ if name.is_empty() => None,
            Kind::Volume => restored::volume(&cluster.list(kind)?, &config["name"]).cloned(),
            _ => cluster.find(kind, name)?,
        };
        let is_free = namesake.is_none();
        let old = match (namesake, updated) {
            (Some(other), _)
                if !self.is_managed(&other) || updated.is_some_and(|id| other["id"] != id) =>
            {
                return Err(change::taken(kind, local(&other["name"])));
            }
            (Some(old), _) => Some(old),
            (None, Some(id)) => cluster.find(kind, id)?,
            (None, None) => self.renamed_vm(resource)?,
        };
        if let Some(old) = &old {
            if updated.is_some() {
                self.ledger.reconsider(kind, old);
            }
            self.ledger.decide(kind, old, Fate::Replaced)?;
            // A tainted resource is not planned as an update first, and needs no `-replace`.
            if updated.is_some() {
                let named = self.invocation.replacements(kind);
                self.ledger.count_replacement(kind, old, None, named)?;
            }
            obstacles::check_holders(resource, old, &self.ledger, &self.invocation, false)?;
            if !is_free {
                obstacles::check_order(resource, old)?;
            }
            obstacles::warn_of_replacement(resource, old, &self.invocation);
        }
        self.ledger.refer(&kind.title(name), config, &Value::Null)?;
        self.rehearse(resource, old.unwrap_or_default(), config.clone())?;
        Ok(is_free)
    }

    /// With `create_before_destroy`, an apply sets the old object aside unseen and plans the new one again. That has to pass,
    /// because OpenTofu puts the old one back only if the creation itself fails.
    fn is_managed(&self, object: &Value) -> bool {
        let may_be_applying = self.invocation.is_command("apply") && !self.has_refreshed;
        self.ledger.is_managed(object)
            || (may_be_applying && workspace::state_with(object).is_some())
    }

    /// A tainted VM with another name is known by its disks. If it is not tainted, the ledger reports a conflict.
    fn renamed_vm(&self, resource: &Resource<'_>) -> Result<Option<Value>, Failure> {
        if resource.kind != Kind::Vm {
            return Ok(None);
        }
        let volumes = resource.cluster.list(Kind::Volume)?;
        let mut owners =
            devices::listed(resource.config, &volumes).map(|volume| &volume["attached"]);
        let owner = owners.find(|vm| vm.is_object() && self.is_managed(vm));
        owner.map_or(Ok(None), |vm| resource.cluster.tracked(Kind::Vm, vm))
    }

    fn update(
        &mut self,
        resource: &Resource<'_>,
        mut planned: Value,
        private: &mut Private,
    ) -> Result<Value, Failure> {
        let Resource {
            cluster,
            kind,
            prior,
            config,
            ..
        } = *resource;
        let title = resource.title();
        if let Some(device) = self.ledger.replaced_device(prior, config) {
            cluster
                .warnings
                .say(&format!("{title} is replaced, because its {device} is"));
            return Ok(proposal(kind, &Value::Null, config));
        }
        let mut current = Value::Null;
        if planned != *prior {
            current = cluster.existing(kind, prior)?;
            if let Some(reason) = self.compare(resource, &current, &mut planned) {
                let has_data = match kind {
                    Kind::Volume => prior["seed"].is_null() || config["seed"].is_null(),
                    _ => kind == Kind::Image,
                };
                let named = self.invocation.replacements(kind);
                if !has_data && named > 0 {
                    // Only OpenTofu knows whether the option means this resource. If so, it turns the update into a replacement.
                    let message = format!("{title}: {reason}");
                    self.ledger
                        .count_replacement(kind, prior, Some(message.clone()), named)?;
                    cluster.warnings.add(Failure::new(
                        message.clone(),
                        "none is needed if `-replace` names this resource. Otherwise its update will fail",
                    ));
                    private.refusal = Some(message);
                    return Ok(planned);
                }
                let how = if has_data {
                    "with its data and create it again, run `tofu taint` on it first"
                } else {
                    "and create it again, use `-replace`"
                };
                return Err(Failure::new(
                    format!("{title}: {reason}"),
                    &format!(
                        "use the current value, or add another resource. To delete this one {how}"
                    ),
                ));
            }
        }
        if !self.is_finished {
            self.ledger.decide(kind, prior, Fate::Kept)?;
            self.ledger.refer(&title, &planned, prior)?;
            if planned != *prior && matches!(kind, Kind::Vm | Kind::Volume) {
                self.rehearse(resource, current, configured(config, &planned))?;
            }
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

    /// Drops the changes that are only another spelling. Returns why the others cannot be made in place.
    fn compare(
        &self,
        resource: &Resource<'_>,
        current: &Value,
        planned: &mut Value,
    ) -> Option<String> {
        let Resource {
            cluster,
            kind,
            prior,
            config,
            ..
        } = *resource;
        let as_configured = view::state(kind, config, current);
        let as_recorded = view::state(kind, prior, current);
        let title = resource.title();
        for Attribute(name, _, rule) in kind.attributes() {
            let (old, new) = (&prior[name], &config[name]);
            if new.is_null() || new == old {
                continue;
            }
            let is_met = as_configured[name] == *new;
            let is_new_image =
                *name == "image" && self.ledger.fate(Kind::Image, old) == Some(Fate::Replaced);
            match rule {
                Rule::Content if old.is_null() => resource.warn(
                    &format!("exists, so its {name} is only recorded and its data stays as it is"),
                    "none is needed after an import",
                ),
                Rule::Content if is_known(new) || is_new_image => {
                    return Some(format!("{name} cannot be changed"));
                }
                Rule::Content | Rule::Fixed if !is_known(new) => {
                    cluster.warnings.say(&format!(
                        "{title}: {name} is not known yet, and the apply fails if it changes"
                    ));
                }
                // OpenTofu plans again during the apply, when everything is known.
                _ if !is_known(new) => {}
                Rule::Changeable | Rule::Fixed
                    if is_met && !old.is_null() && as_recorded[name] == *old =>
                {
                    planned[name] = old.clone();
                }
                Rule::Fixed | Rule::Required if !is_met && (kind, *name) != (Kind::Vm, "name") => {
                    return Some(format!("{name} cannot be changed from {old} to {new}"));
                }
                _ => {}
            }
        }
        None
    }

    fn rehearse(
        &mut self,
        resource: &Resource<'_>,
        old: Value,
        config: Value,
    ) -> Result<(), Failure> {
        let forecast = self
            .forecast
            .get_or_insert_with(|| Forecast::open(resource.godwit));
        let (kind, prior) = (resource.kind, resource.prior.clone());
        forecast.add(
            Step {
                kind,
                prior,
                old,
                config,
            },
            &resource.cluster.warnings,
        )
    }
}

/// The configuration, with the prior or an unknown value for what the cluster decides.
fn proposal(kind: Kind, prior: &Value, config: &Value) -> Value {
    let field = |Attribute(name, _, rule): &Attribute| match (rule, &config[name]) {
        (Rule::Marker, _) => (*name, Value::Null),
        (Rule::Optional | Rule::Content, value) => (*name, value.clone()),
        (_, Value::Null) if prior.is_null() => (*name, unknown()),
        (_, Value::Null) => (*name, prior[name].clone()),
        (_, value) => (*name, value.clone()),
    };
    kind.attributes().iter().map(field).collect()
}

/// Drift that cannot be undone must not block every plan.
fn tolerate_drift(
    resource: &Resource<'_>,
    applied: &Private,
    planned: &mut Value,
) -> Result<(), Failure> {
    let (cluster, prior, config) = (resource.cluster, resource.prior, resource.config);
    let [wanted, actual] = [config, prior].map(|one| parse_size(text(&one["size"])));
    if applied.size.is_some() && (applied.size..actual).contains(&wanted) {
        planned["size"] = prior["size"].clone();
        resource.warn(
            "has grown outside OpenTofu, and cannot shrink",
            &format!("set `size = {}`", prior["size"]),
        );
    }
    if let (Kind::Vm, Some(wanted), Some(actual)) = (
        resource.kind,
        config["node"].as_str(),
        prior["node"].as_str(),
    ) && wanted != actual
        && applied.node.as_deref() == Some(wanted)
    {
        let nodes = cluster.client.list::<Node>().raw().wait()?;
        let node = items(&nodes["items"])
            .iter()
            .find(|node| restored::is_called(node, &config["node"]));
        if node.is_some_and(|node| node["state"] != "ready" || node["scheduling"] != "enabled") {
            planned["node"] = prior["node"].clone();
            cluster.warnings.say(&format!(
                "{} stays on node {actual} while node {wanted} is down or cordoned",
                resource.title()
            ));
        }
    }
    Ok(())
}

fn check(config: &Value) -> Result<(), Failure> {
    if text(&config["name"]).contains('/') {
        let message = format!("the name {} includes a project", config["name"]);
        return Err(Failure::new(
            message,
            "set the project in the provider block",
        ));
    }
    let sizes = vm_settings().filter(|(_, setting)| is_size(setting));
    for name in sizes.map(|(name, _)| name).chain(["size"]) {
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
