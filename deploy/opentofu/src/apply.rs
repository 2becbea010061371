//! Carries out planned changes, which OpenTofu sends in parallel.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use godwit_client::ErrorCode;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::failure::{Failure, Warnings, lock};
use crate::manifest::{configured, manifest};
use crate::schema::{ADOPTION_PENDING, Attribute, DEVICES, Kind};
use crate::value::{is_known, items, text};
use crate::{change, devices, restored, view};

/// A VM takes one change at a time, including those of its volumes.
static TURNS: Mutex<BTreeMap<String, Arc<Mutex<()>>>> = Mutex::new(BTreeMap::new());
/// Destroyed volumes and networks that a VM still has.
///
/// OpenTofu destroys them before it updates that VM. Detaching them would also take them from a VM that the plan does not change.
static DEFERRED: Mutex<Vec<(Kind, Value)>> = Mutex::new(Vec::new());

/// `state` starts as the prior state, and describes what exists afterward, also after a failure or an interruption.
pub(crate) fn write(
    cluster: &Cluster<'_>,
    kind: Kind,
    state: &Mutex<Value>,
    planned: &Value,
    config: &Value,
) -> Result<(), Failure> {
    let (config, mut known) = (&configured(config, planned), lock(state).clone());
    let result = if known.is_null() {
        let created = change::create(cluster, kind, config)?;
        known = view::state(kind, config, &created);
        lock(state).clone_from(&known);
        match kind {
            Kind::Vm => change::start(cluster, config, &created).map_err(|failure| {
                failure.with_note("The next apply creates the VM again and keeps its volumes; `tofu untaint` keeps the VM.")
            }),
            _ => Ok(()),
        }
    } else {
        update(cluster, kind, &known, config)
    };
    let current = cluster.existing(kind, &known);
    if let (Err(_), Ok(current)) = (&result, &current) {
        *lock(state) = view::state(kind, &known, current);
    }
    result?;
    known = view::state(kind, planned, &current?);
    // OpenTofu rejects a result that differs from the plan. What others changed meanwhile is drift in the next plan.
    for Attribute(name, ..) in kind.attributes() {
        if is_known(&planned[name]) {
            known[name] = planned[name].clone();
        }
    }
    *lock(state) = known;
    Ok(())
}

pub(crate) fn delete(
    cluster: &Cluster<'_>,
    kind: Kind,
    state: &Value,
    may_defer: bool,
) -> Result<(), Failure> {
    let Some(object) = cluster.tracked(kind, state)? else {
        return Ok(());
    };
    // A plan does not see every deletion: a tainted object with a new name looks like a creation.
    if state[ADOPTION_PENDING] == true {
        return Err(restored::unadopted(&kind.title(text(&state["name"]))));
    }
    if kind == Kind::Vm {
        // A VM whose deletion is going to be rejected must keep running.
        cluster
            .with_copy(|copy| copy.map_or(Ok(()), |copy| change::delete(copy, kind, &object)))?;
        return change::delete(cluster, kind, &object).and(release(cluster, &object));
    }
    let is_in_vm = kind == Kind::Network || object["attached"].is_object();
    if !(may_defer && is_in_vm) {
        return change::delete(cluster, kind, &object);
    }
    let mut deferred = lock(&DEFERRED);
    match change::delete(cluster, kind, &object) {
        Err(failure) if failure.code == ErrorCode::InUse => {
            let name = text(&object["name"]);
            cluster.warnings.add(Failure::new(
                format!(
                    "{} is in use, so it is deleted when this apply removes it from its VM",
                    kind.title(name)
                ),
                &format!(
                    "none is needed if that happens. Otherwise it is kept: run `godwit {} delete {name}`",
                    kind.command()
                ),
            ));
            deferred.push((kind, object));
            Ok(())
        }
        result => result,
    }
}

fn update(cluster: &Cluster<'_>, kind: Kind, state: &Value, config: &Value) -> Result<(), Failure> {
    let object = cluster.existing(kind, state)?;
    let vm = object["attached"]["id"]
        .as_str()
        .unwrap_or(text(&object["id"]));
    let turn = lock(&TURNS).entry(vm.into()).or_default().clone();
    let _turn = lock(&turn);
    if kind != Kind::Vm {
        return change::update(cluster, kind, state, config);
    }
    let result = rehearse(cluster, state, config, &object)
        .and_then(|()| change::update(cluster, kind, state, config));
    result.and(release(cluster, &object))
}

/// The plan may be old, or have had unknown values. A mistake in a new device must not cost the VM its old one.
fn rehearse(
    cluster: &Cluster<'_>,
    state: &Value,
    config: &Value,
    vm: &Value,
) -> Result<(), Failure> {
    let quiet = Cluster::new(cluster.godwit, &Warnings::default())?;
    quiet.with_copy(
        |copy| match copy.map(|copy| change::update(copy, Kind::Vm, state, config)) {
            Some(result)
                if !result
                    .as_ref()
                    .is_err_and(|failure| failure.code == ErrorCode::TimedOut) =>
            {
                result
            }
            _ => {
                // The other fields of new devices may conflict with devices that are about to be removed.
                let (config, mut references) = (
                    devices::resolve(config, &quiet.list(Kind::Volume)?),
                    json!({}),
                );
                for (list, kind) in DEVICES {
                    let (devices, key) = (items(&config[list]).iter(), kind.command());
                    references[list] = devices.map(|device| json!({key: device[key]})).collect();
                }
                quiet.validate(&manifest(Kind::Vm, &references, Some(vm)))
            }
        },
    )
}

/// Deletes the deferred objects that `vm` had before its change.
fn release(cluster: &Cluster<'_>, vm: &Value) -> Result<(), Failure> {
    let mut result = Ok(());
    lock(&DEFERRED).retain(|(kind, object)| {
        if !devices::has(vm, *kind, object) {
            return true;
        }
        let Err(failure) = change::delete(cluster, *kind, object) else {
            return false;
        };
        // A network may have further VMs.
        if (*kind, failure.code) != (Kind::Network, ErrorCode::InUse) {
            let (command, name) = (kind.command(), text(&object["name"]));
            result = Err(failure.with_note(&format!(
                "It is no longer in the state. Delete it with `godwit {command} delete {name}`."
            )));
        }
        true
    });
    result
}
