//! Creates, updates and deletes objects, in the cluster or in a copy of it.

use std::sync::Mutex;
use std::time::Duration;

use godwit_client::ErrorCode;
use serde_json::{Value, json};

use crate::cluster::{Cluster, queue};
use crate::devices;
use crate::failure::{Failure, lock};
use crate::godwit::local;
use crate::schema::Kind;
use crate::value::text;

const ERASE_TIMEOUT: Duration = Duration::from_secs(120);

/// A node accepts one upload from each caller.
static UPLOAD: Mutex<()> = Mutex::new(());

pub(crate) fn taken(kind: Kind, name: &str) -> Failure {
    let fix = format!(
        "use another name, or import it with `tofu import {}.NAME {name}`",
        kind.resource()
    );
    Failure::new(format!("{} already exists", kind.title(name)), &fix)
}

/// Creates an object in a single write, so that it is in the state before anything else can fail. A VM then needs [`start`].
pub(crate) fn create(cluster: &Cluster<'_>, kind: Kind, config: &Value) -> Result<Value, Failure> {
    let name = text(&config["name"]);
    let title = kind.title(name);
    if cluster.find(kind, name)?.is_some() {
        return Err(taken(kind, name)
            .with_note("If this resource replaces it, remove `create_before_destroy` instead."));
    }
    // An object whose creation was not confirmed may be someone else's. In the state it would be tainted, and then deleted.
    let unconfirmed = |failure: Failure| match cluster.find(kind, name) {
        Ok(None) => failure,
        _ => failure.with_note(&format!(
            "If {title} was created anyway, import it with `tofu import {}.NAME {name}`.",
            kind.resource()
        )),
    };
    let mut reference = name.to_owned();
    if kind == Kind::Image {
        let _turn = lock(&UPLOAD);
        let import = || {
            cluster.godwit.image(
                &["import", &format!("--name={name}")],
                text(&config["source"]),
            )
        };
        reference = text(&queue(ErrorCode::Busy, import).map_err(unconfirmed)?["id"]).into();
    } else {
        let mut first = config.clone();
        if kind == Kind::Vm {
            first = devices::resolve(config, &cluster.list(Kind::Volume)?);
            devices::gather(cluster, &first, &Value::Null)?;
            first["intent"] = "stopped".into();
            first["node"] = Value::Null;
            first["delete_protection"] = Value::Null;
        }
        cluster.apply(kind, &first, None).map_err(unconfirmed)?;
    }
    let created = cluster.find(kind, &reference).map_err(unconfirmed)?;
    created.ok_or_else(|| Failure::new(format!("{title} was deleted immediately"), "apply again"))
}

pub(crate) fn start(cluster: &Cluster<'_>, config: &Value, vm: &Value) -> Result<(), Failure> {
    let intent = config["intent"].as_str().unwrap_or("running");
    let started = json!({"intent": intent, "node": config["node"]});
    cluster.apply(Kind::Vm, &started, Some(vm))?;
    // Last, or a VM that has failed to start could not be replaced.
    if config["delete_protection"] == true {
        cluster.apply(Kind::Vm, &json!({"delete_protection": true}), Some(vm))?;
    }
    Ok(())
}

pub(crate) fn update(
    cluster: &Cluster<'_>,
    kind: Kind,
    state: &Value,
    config: &Value,
) -> Result<(), Failure> {
    match kind {
        Kind::Image => Ok(()),
        Kind::Volume | Kind::Network => {
            cluster.apply(kind, config, Some(&cluster.existing(kind, state)?))
        }
        Kind::Vm => update_vm(cluster, state, config),
    }
}

fn update_vm(cluster: &Cluster<'_>, state: &Value, config: &Value) -> Result<(), Failure> {
    let config = &devices::resolve(config, &cluster.list(Kind::Volume)?);
    let mut vm = cluster.existing(Kind::Vm, state)?;
    if config["intent"] == "stopped" {
        stop(cluster, &vm)?;
    }
    devices::settle(cluster, &vm)?;
    vm = cluster.existing(Kind::Vm, state)?;
    devices::gather(cluster, config, &vm)?;
    devices::remove(cluster, state, config, &vm)?;
    // A saved plan may be older than a label. Only those that it shows as removed are removed.
    for labels in ["labels", "node_selector"] {
        vm[labels] = state[labels].clone();
    }
    cluster.apply(Kind::Vm, config, Some(&vm))?;
    if config["name"] != local(&vm["name"]) {
        cluster
            .client
            .rename_guest(text(&vm["id"]), text(&config["name"]))
            .raw()
            .wait()?;
    }
    Ok(())
}

pub(crate) fn delete(cluster: &Cluster<'_>, kind: Kind, object: &Value) -> Result<(), Failure> {
    let id = text(&object["id"]);
    match (kind, cluster.dry_run) {
        // Before the shutdown, which the protection does not prevent.
        (Kind::Vm, _) if object["delete_protection"] == true => {
            let message = format!(
                "VM {} is protected against deletion",
                local(&object["name"])
            );
            return Err(Failure::new(
                message,
                "apply `delete_protection = false` first",
            ));
        }
        (Kind::Vm, _) => stop(cluster, object)?,
        // Its VMs may not be planned yet. The ledger checks that they release it.
        (Kind::Volume, Some(dry_run)) => return Ok(dry_run.delete(godwit_apply::Kind::Volume, id)?),
        (Kind::Network, Some(dry_run)) => {
            return Ok(dry_run.delete(godwit_apply::Kind::Network, id)?);
        }
        _ => {}
    }
    cluster.delete(kind, object)?;
    // Until then, its name is taken.
    cluster.wait(kind, object, ERASE_TIMEOUT, |_| true)
}

fn stop(cluster: &Cluster<'_>, vm: &Value) -> Result<(), Failure> {
    let vm = cluster.existing(Kind::Vm, vm)?;
    cluster.apply(Kind::Vm, &json!({"intent": "stopped"}), Some(&vm))?;
    // An interrupted apply may have begun the shutdown.
    devices::settle(cluster, &vm)
}
