//! Creates, updates and deletes objects.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};

use crate::godwit::{Failure, Godwit, split};
use crate::manifest::manifest;
use crate::schema::{Attribute, Kind};
use crate::value::{is_known, items, text};
use crate::view::{self, pair};

/// The names created in this run. Resources are created in parallel, and two may have the same name.
static CLAIMED: Mutex<BTreeSet<(Kind, String)>> = Mutex::new(BTreeSet::new());

/// Carries out a plan. `state` starts as the prior state, and describes what exists afterward, also after a failure.
pub(crate) fn apply(
    godwit: &Godwit,
    kind: Kind,
    state: &mut Value,
    planned: &Value,
    config: &Value,
) -> Result<(), Failure> {
    // The configuration still has the values that `ignore_changes` has kept out of the plan.
    let configured = config
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, value)| !value.is_null());
    let config = &configured
        .map(|(name, _)| (name.as_str(), planned[name].clone()))
        .collect();
    let result = if planned.is_null() {
        delete(godwit, kind, state).map(|()| *state = Value::Null)
    } else if state.is_null() {
        create(godwit, kind, state, config)
    } else {
        update(godwit, kind, state, config)
    };
    if state.is_null() {
        return result;
    }
    let current = godwit.existing(kind, state);
    if let (Err(_), Ok(current)) = (&result, &current) {
        *state = view::state(kind, state, current);
    }
    result?;
    *state = view::state(kind, planned, &current?);
    // OpenTofu rejects a result that differs from the plan. What others changed meanwhile is drift in the next plan.
    for Attribute(name, ..) in kind.attributes() {
        if is_known(&planned[name]) {
            state[name] = planned[name].clone();
        }
    }
    Ok(())
}

fn create(godwit: &Godwit, kind: Kind, state: &mut Value, config: &Value) -> Result<(), Failure> {
    let name = text(&config["name"]);
    let title = kind.title(name);
    let import = format!("`tofu import {}.NAME {name}`", kind.resource());
    let taken = || {
        let fix = format!("use another name, or import it with {import}");
        Failure::new(format!("{title} already exists"), &fix)
    };
    if godwit.find(kind, name)?.is_some() || !claim(kind, name) {
        return Err(taken());
    }
    // An object whose creation was not confirmed may be someone else's. In the state it would be tainted, and then deleted.
    let unconfirmed = |failure: Failure| match godwit.find(kind, name) {
        Ok(None) => failure,
        _ => failure.with_note(&format!(
            "If {title} was created anyway, import it with {import}."
        )),
    };
    let mut reference = name.to_owned();
    if kind == Kind::Image {
        let command = ["image", "import", &format!("--name={name}")];
        let written = godwit.run(&command, &[text(&config["source"])]);
        reference = text(&written.map_err(unconfirmed)?["id"]).into();
    } else {
        let mut first = manifest(kind, config, None);
        if kind == Kind::Vm {
            // A single write, so that the VM is in the state before anything else can fail.
            first["intent"] = "stopped".into();
            first["delete_protection"] = false.into();
        }
        if godwit.apply(&first).map_err(unconfirmed)?["changes"][0]["action"] != "create" {
            return Err(taken().with_note("Someone else created it just now; check its settings."));
        }
    }
    let created = godwit.find(kind, &reference).map_err(unconfirmed)?;
    let created = created
        .ok_or_else(|| Failure::new(format!("{title} was deleted at once"), "apply again"))?;
    *state = view::state(kind, config, &created);
    if kind == Kind::Vm {
        let intent = config["intent"].as_str().unwrap_or("running");
        let start = json!({"intent": intent, "node": config["node"]});
        godwit.apply(&manifest(kind, &start, Some(&created))).map_err(|failure| {
            failure.with_note("The next apply creates the VM again and keeps its volumes; `tofu untaint` keeps the VM.")
        })?;
        // Last, or a VM that has failed to start could not be replaced.
        if config["delete_protection"] == true {
            godwit.apply(&manifest(
                kind,
                &json!({"delete_protection": true}),
                Some(&created),
            ))?;
        }
    }
    Ok(())
}

fn claim(kind: Kind, name: &str) -> bool {
    let mut claimed = CLAIMED.lock().unwrap_or_else(PoisonError::into_inner);
    claimed.insert((kind, name.into()))
}

fn update(godwit: &Godwit, kind: Kind, state: &Value, config: &Value) -> Result<(), Failure> {
    if matches!(kind, Kind::Image | Kind::Network) {
        return Ok(());
    }
    let mut current = godwit.existing(kind, state)?;
    // A saved plan may be older than a label. Only those that it shows as removed are removed.
    current["labels"] = state["labels"].clone();
    if kind == Kind::Vm {
        check_references(godwit, config, &current)?;
        if config["intent"] == "stopped" {
            stop(godwit, &current)?;
        }
        remove_devices(godwit, state, config, &current)?;
    }
    godwit.apply(&manifest(kind, config, Some(&current)))?;
    if kind == Kind::Vm && config["name"] != split(text(&current["name"])).1 {
        godwit.run(
            &["vm", "rename"],
            &[text(&state["id"]), text(&config["name"])],
        )?;
    }
    Ok(())
}

/// The plan cannot check new devices. Their other fields may conflict with devices that are about to be removed.
fn check_references(godwit: &Godwit, config: &Value, vm: &Value) -> Result<(), Failure> {
    let mut references = json!({});
    for (list, key) in [("disks", "volume"), ("networks", "network")] {
        let devices = items(&config[list]).iter();
        references[list] = devices.map(|device| json!({key: device[key]})).collect();
    }
    godwit
        .validate(&manifest(Kind::Vm, &references, Some(vm)))
        .map(drop)
}

/// Removes the devices that are in the state and not in the configuration, which are those that the plan has shown.
fn remove_devices(
    godwit: &Godwit,
    state: &Value,
    config: &Value,
    vm: &Value,
) -> Result<(), Failure> {
    for (list, command) in [("disks", "disk"), ("networks", "nic")] {
        if config[list].is_null() {
            continue;
        }
        let kept = pair(list, &config[list], vm);
        let recorded = pair(list, &state[list], vm).into_iter().flatten();
        for at in recorded.filter(|at| !kept.contains(&Some(*at))) {
            let device = text(&items(&vm[list])[at]["id"]);
            let mut words = vec!["vm", command, "remove"];
            // For the boot disk. The firmware's variables are more likely to be forgotten in the list than unwanted.
            if list == "disks" && config["intent"] == "stopped" && device != "uefi-variables" {
                words.push("--force");
            }
            godwit.run(&words, &[text(&vm["id"]), device])?;
        }
    }
    Ok(())
}

fn delete(godwit: &Godwit, kind: Kind, state: &Value) -> Result<(), Failure> {
    let Some(current) = godwit.tracked(kind, state)? else {
        return Ok(());
    };
    if kind == Kind::Vm {
        // Before the shutdown, which the protection does not prevent.
        if current["delete_protection"] == true {
            let message = format!(
                "{} is protected against deletion",
                kind.title(text(&state["name"]))
            );
            return Err(Failure::new(
                message,
                "apply `delete_protection = false` first",
            ));
        }
        stop(godwit, &current)?;
    }
    godwit
        .run(&[kind.command(), "delete", "--yes"], &[text(&state["id"])])
        .map(drop)
}

fn stop(godwit: &Godwit, vm: &Value) -> Result<(), Failure> {
    let id = text(&vm["id"]);
    if vm["intent"] == "running" {
        godwit.run(&["vm", "stop"], &[id])?;
    } else if !vm["node"].is_null() {
        // An interrupted apply has begun the shutdown.
        godwit.run(&["vm", "wait", "--for=stopped"], &[id])?;
    }
    Ok(())
}
