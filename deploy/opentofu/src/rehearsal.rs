//! Tries the creations and updates of a plan on a copy of the cluster.
//!
//! OpenTofu may apply them in another order, so none may rely on what another resource releases.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use godwit_client::ErrorCode;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::godwit::local;
use crate::ledger::TWO_APPLIES;
use crate::manifest::manifest;
use crate::restored::{self, is_called};
use crate::schema::{DEVICES, Kind};
use crate::value::{is_known, items, text, unknown};
use crate::view::{self, pair, parse_size};
use crate::{change, devices, obstacles};

const SECTOR_BYTES: u64 = 512;
const LATER: &str = "The plan cannot be sure of this, so the apply checks it again.";
/// The errors that depend on which volume a VM gets.
const PLACEMENT: [ErrorCode; 4] = [
    ErrorCode::Unschedulable,
    ErrorCode::NoRoomForNodeLoss,
    ErrorCode::Denied,
    ErrorCode::QuotaExceeded,
];

/// A creation, an update or a replacement.
pub(crate) struct Step {
    pub(crate) kind: Kind,
    /// The state before an update, or null.
    pub(crate) prior: Value,
    /// The object that is updated or replaced, or null.
    pub(crate) old: Value,
    pub(crate) config: Value,
}

/// Which errors may be caused by a stand-in for an unknown value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Doubt {
    None,
    Placement,
    All,
}

#[derive(Default)]
pub(crate) struct Rehearsal {
    /// The sizes of the new images, which a copy cannot have.
    images: BTreeMap<String, u64>,
    /// The IDs of the new objects in the copy.
    created: BTreeSet<String>,
    /// Those of the volumes that stand in for an unknown one.
    guessed: BTreeSet<String>,
    /// The new bridged networks.
    bridged: Vec<Value>,
    /// Whether the copy lacks a new object.
    is_incomplete: bool,
}

impl Step {
    pub(crate) fn is_replacement(&self) -> bool {
        self.prior.is_null() && !self.old.is_null()
    }
}

impl Rehearsal {
    pub(crate) fn add(
        &mut self,
        real: &Cluster<'_>,
        copy: Option<&Cluster<'_>>,
        mut step: Step,
    ) -> Result<(), Failure> {
        if !is_known(&step.config["name"]) {
            step.config["name"] = format!(
                "known-after-apply-{}",
                self.created.len() + self.images.len()
            )
            .into();
        }
        match step.kind {
            Kind::Image => return self.add_image(real, copy, &step),
            Kind::Vm => check_takeovers(real, &step)?,
            _ => {}
        }
        real.parse(&manifest(step.kind, &step.config, None))?;
        let Some(copy) = copy else {
            return without_copy(real, step);
        };
        let mut doubt = Doubt::None;
        let nics = step.config["networks"].clone();
        let result = self.run(copy, &mut step, &mut doubt);
        let has_run = result.is_ok();
        match result {
            Err(failure)
                if self.is_incomplete
                    || doubt == Doubt::All
                    || (doubt == Doubt::Placement && PLACEMENT.contains(&failure.code))
                    || failure.code == ErrorCode::TimedOut =>
            {
                self.is_incomplete |= step.kind != Kind::Vm && step.prior.is_null();
                real.warnings.add(failure.with_note(LATER));
                Ok(())
            }
            Err(failure)
                if PLACEMENT.contains(&failure.code) && failure.code != ErrorCode::Denied =>
            {
                Err(failure
                    .with_note("What other resources release in this plan does not count; apply those changes first."))
            }
            result => result,
        }?;
        let mut node = step.old["node"].clone();
        if has_run
            && step.kind == Kind::Vm
            && let Some(vm) = copy.find(Kind::Vm, text(&step.config["name"]))?
        {
            node = vm["node"].clone();
        }
        let may_use = |network: &&Value| {
            !is_known(&nics)
                || items(&nics)
                    .iter()
                    .any(|nic| is_called(network, &nic["network"]))
        };
        let mut bridged = self
            .bridged
            .iter()
            .filter(|_| node.is_object())
            .filter(may_use);
        bridged.try_for_each(|network| obstacles::check_bridge(real, network, &node, &step))
    }

    fn run(
        &mut self,
        copy: &Cluster<'_>,
        step: &mut Step,
        doubt: &mut Doubt,
    ) -> Result<(), Failure> {
        let kind = step.kind;
        if step.is_replacement() {
            change::delete(copy, kind, &step.old)?;
        }
        match kind {
            Kind::Vm => {
                *doubt = self
                    .choose_volumes(copy, step)?
                    .max(self.choose_networks(copy, step)?);
            }
            Kind::Volume if step.prior.is_null() => self.choose_content(&mut step.config)?,
            _ => {}
        }
        for (_, value) in step.config.as_object_mut().into_iter().flatten() {
            if !is_known(value) {
                (*value, *doubt) = (Value::Null, Doubt::All);
            }
        }
        let object = if step.prior.is_null() {
            let created = change::create(copy, kind, &step.config)?;
            self.created.insert(text(&created["id"]).into());
            if kind == Kind::Vm {
                change::start(copy, &step.config, &created)?;
            }
            copy.existing(kind, &created)?
        } else {
            change::update(copy, kind, &step.prior, &step.config)?;
            copy.existing(kind, &step.prior)?
        };
        let is_filtered = |vm: &Value| !items(&vm["security_groups"]).is_empty();
        if step.is_replacement() && is_filtered(&step.old) && !is_filtered(&object) {
            // OpenTofu does not show the warnings about a replacement.
            return Err(Failure::new(
                format!(
                    "the new VM {} has no security group, and would accept all traffic",
                    local(&object["name"])
                ),
                "configure the labels by which the groups select the old one, or take it out of its groups first",
            ));
        }
        reserve(copy, kind, &step.old, &object);
        if kind == Kind::Network && object["subnet"].is_null() {
            self.bridged.push(object);
        }
        Ok(())
    }

    fn add_image(
        &mut self,
        real: &Cluster<'_>,
        copy: Option<&Cluster<'_>>,
        step: &Step,
    ) -> Result<(), Failure> {
        let name = text(&step.config["name"]);
        godwit_control_plane::state::check_image_name(name)?;
        let inspected = match step.config["source"].as_str() {
            // Another resource may download it.
            Some(file) if !Path::new(file).exists() && !step.is_replacement() => {
                real.warnings.add(
                    Failure::new(
                        format!("there is no file {file}"),
                        "check the image's source",
                    )
                    .with_note(LATER),
                );
                None
            }
            Some(file) => real.godwit.image(&["inspect"], file)?["disk_bytes"].as_u64(),
            None => None,
        };
        let size = inspected.unwrap_or(1).next_multiple_of(SECTOR_BYTES);
        if self.images.insert(name.into(), size).is_some() {
            return Err(change::taken(Kind::Image, name));
        }
        let Some(copy) = copy else { return Ok(()) };
        if step.is_replacement() {
            change::delete(copy, Kind::Image, &step.old)?;
        }
        // An image counts against the quota as a volume does.
        let volume = json!({"name": format!("size-of-new-image-{}", self.images.len()), "size": size.to_string()});
        match copy.apply(Kind::Volume, &volume, None) {
            Err(failure) if failure.code == ErrorCode::QuotaExceeded => Err(Failure {
                message: format!("cannot import image {name}"),
                ..failure
            }),
            _ => Ok(()),
        }
    }

    /// An empty volume stands in for one from a new image.
    fn choose_content(&self, config: &mut Value) -> Result<(), Failure> {
        if !is_known(&config["seed"]) {
            config["seed"] = json!({"hostname": "unknown"});
        }
        let least = match is_known(&config["image"]) {
            true => self.images.get(local(&config["image"])),
            false => self.images.values().min().or(Some(&SECTOR_BYTES)),
        };
        let Some(&least) = least else { return Ok(()) };
        if parse_size(text(&config["size"])).is_some_and(|size| size < least) {
            let message = format!(
                "volume {} would be smaller than its image",
                text(&config["name"])
            );
            return Err(Failure::new(message, "increase or omit the size"));
        }
        config["image"] = Value::Null;
        if !config["size"].is_string() {
            config["size"] = least.to_string().into();
        }
        Ok(())
    }

    /// OpenTofu does not say where an unknown ID will come from. It is taken for that of a new volume.
    fn choose_volumes(&mut self, copy: &Cluster<'_>, step: &mut Step) -> Result<Doubt, Failure> {
        let volumes = copy.list(Kind::Volume)?;
        let new: Vec<_> = volumes
            .iter()
            .filter(|one| self.created.contains(text(&one["id"])))
            .collect();
        let are_alike = new.windows(2).all(|two| {
            ["node", "pool"]
                .iter()
                .all(|key| two[0][key] == two[1][key])
        });
        let mut doubt = Doubt::None;
        for disk in step.config["disks"].as_array_mut().into_iter().flatten() {
            // An earlier guess was wrong, and has left another volume free.
            if restored::volume(&volumes, &disk["volume"])
                .is_some_and(|one| self.guessed.remove(text(&one["id"])))
            {
                disk["volume"] = unknown();
            }
        }
        for at in 0..items(&step.config["disks"]).len() {
            if is_known(&step.config["disks"][at]["volume"]) {
                continue;
            }
            let home = devices::home(&step.config, &step.old, &volumes);
            let is_listed = |one: &Value| {
                items(&step.config["disks"])
                    .iter()
                    .any(|disk| is_called(one, &disk["volume"]))
            };
            let free = new
                .iter()
                .filter(|one| one["attached"].is_null() && !is_listed(one));
            let chosen = free
                .max_by_key(|one| is_called(&one["node"], home))
                .map(|one| one["id"].clone());
            if let Some(id) = chosen {
                self.guessed.insert(text(&id).into());
                step.config["disks"][at]["volume"] = id;
                doubt = if are_alike {
                    Doubt::None
                } else {
                    Doubt::Placement
                };
            }
        }
        Ok(doubt)
    }

    fn choose_networks(&self, copy: &Cluster<'_>, step: &mut Step) -> Result<Doubt, Failure> {
        let (networks, is_replacement) = (copy.list(Kind::Network)?, step.is_replacement());
        let new: Vec<_> = networks
            .iter()
            .filter(|one| self.created.contains(text(&one["id"])))
            .collect();
        let Some(nics) = step.config["networks"].as_array_mut() else {
            return Ok(Doubt::None);
        };
        let mut doubt = Doubt::None;
        nics.retain_mut(|nic| {
            let mut known = networks.iter().chain(
                items(&step.old["networks"])
                    .iter()
                    .map(|nic| &nic["network"]),
            );
            match (nic["network"].as_str(), &new[..]) {
                (None, [only]) => nic["network"] = only["id"].clone(),
                (None, _) => {
                    doubt = Doubt::Placement;
                    return false;
                }
                // Projects share networks, so another provider block may create it.
                (Some(name), _)
                    if !is_replacement && !known.any(|one| is_called(one, &nic["network"])) =>
                {
                    copy.warnings.add(
                        Failure::new(format!("there is no network {name:?}"), "check its name")
                            .with_note(LATER),
                    );
                    return false;
                }
                _ => {}
            }
            true
        });
        Ok(doubt)
    }
}

/// Rejects a name, a volume or an address that another VM has now, even if this plan releases it.
fn check_takeovers(real: &Cluster<'_>, step: &Step) -> Result<(), Failure> {
    let taken = |what: String, vm: &Value| {
        Err(Failure::new(
            format!("{what} belongs to VM {}", local(&vm["name"])),
            TWO_APPLIES,
        ))
    };
    for volume in devices::listed(&step.config, &real.list(Kind::Volume)?) {
        if !devices::is_free(volume) && volume["attached"]["id"] != step.old["id"] {
            return taken(
                Kind::Volume.title(local(&volume["name"])),
                &volume["attached"],
            );
        }
    }
    for vm in real
        .list(Kind::Vm)?
        .iter()
        .filter(|vm| vm["id"] != step.old["id"])
    {
        if is_called(vm, &step.config["name"]) {
            return taken("the name".into(), vm);
        }
        for (nic, key) in items(&step.config["networks"])
            .iter()
            .flat_map(|nic| [(nic, "mac"), (nic, "address")])
        {
            let mut others = items(&vm["networks"])
                .iter()
                .filter(|other| is_called(&other["network"], &nic["network"]));
            if let Some(address) = nic[key].as_str()
                && others.any(|other| text(&other[key]).eq_ignore_ascii_case(address))
            {
                return taken(format!("the address {address}"), vm);
            }
        }
    }
    Ok(())
}

/// Takes back in the copy what a change has released, as far as that is possible.
fn reserve(copy: &Cluster<'_>, kind: Kind, old: &Value, new: &Value) {
    if old.is_null() {
        return;
    }
    let [before, after] = [old, new].map(|object| view::state(kind, &Value::Null, object));
    let amount = |value: &Value| {
        value
            .as_u64()
            .or(parse_size(text(value)))
            .unwrap_or(u64::from(value == "running"))
    };
    let warnings = copy.warnings.take();
    for name in ["vcpus", "memory", "intent", "size", "replicas"] {
        if amount(&before[name]) > amount(&after[name]) {
            let _ = copy.apply(kind, &json!({name: before[name]}), Some(new));
        }
    }
    copy.warnings.take();
    warnings.into_iter().for_each(|one| copy.warnings.add(one));
}

/// Checks an update without its new devices, whose volumes and networks may not exist yet.
fn without_copy(real: &Cluster<'_>, step: Step) -> Result<(), Failure> {
    real.warnings.add(Failure::new(
        "references, permissions, quotas and capacity were not validated",
        "plan with the operator role, on an upgraded node that is not a worker",
    ));
    let Step {
        kind,
        prior,
        old,
        mut config,
    } = step;
    if prior.is_null() {
        return Ok(());
    }
    for (list, _) in DEVICES {
        if config[list].is_array() {
            let devices = items(&config[list])
                .iter()
                .zip(pair(list, &config[list], &old));
            let present = devices.filter(|(device, at)| at.is_some() && is_known(device));
            config[list] = present.map(|(device, _)| device.clone()).collect();
        }
    }
    real.validate(&manifest(
        kind,
        &devices::resolve(&config, &real.list(Kind::Volume)?),
        Some(&old),
    ))
}
