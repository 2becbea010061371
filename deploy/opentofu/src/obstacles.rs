//! What can stop an apply although its dry run has passed. The plan fails if it can tell, and warns otherwise.

use serde_json::Value;

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::godwit::local;
use crate::invocation::Invocation;
use crate::ledger::Ledger;
use crate::plan::Resource;
use crate::rehearsal::Step;
use crate::schema::Kind;
use crate::value::{items, text};
use crate::{devices, workspace};

/// Checks that the VMs that have a volume or a network can release it. Returns whether all of them are planned already.
///
/// `is_last` says that OpenTofu has planned the resources that refer to the object, as it has in a destroy.
pub(crate) fn check_holders(
    resource: &Resource<'_>,
    object: &Value,
    ledger: &Ledger,
    invocation: &Invocation,
    is_last: bool,
) -> Result<bool, Failure> {
    let (cluster, kind) = (resource.cluster, resource.kind);
    if matches!(kind, Kind::Vm | Kind::Image) {
        return Ok(true);
    }
    let mut holders = cluster.list(Kind::Vm)?;
    holders
        .retain(|vm| devices::has(vm, kind, object) && ledger.fate(Kind::Vm, &vm["id"]).is_none());
    let (title, state) = (
        kind.title(local(&object["name"])),
        workspace::state_with(object),
    );
    for vm in &holders {
        let held = format!("{title} is in use by VM {}", local(&vm["name"]));
        let is_managed = state.as_ref().map(|state| workspace::manages(state, vm));
        match (is_managed, is_last) {
            (Some(false), _) => {
                return Err(Failure::new(
                    format!("{held}, and this plan does not release it first"),
                    "remove it from that VM, delete or import that VM first, or keep it with `tofu state rm`",
                ));
            }
            (Some(true), false) if !invocation.is_partial() => {}
            _ => cluster.warnings.add(Failure::new(
                format!("{held}, and cannot be deleted unless this plan releases it first"),
                "none is needed if the plan changes that VM. Otherwise remove it from the VM before you apply",
            )),
        }
    }
    Ok(holders.is_empty())
}

/// For a replacement that needs the name of `old`.
pub(crate) fn check_order(resource: &Resource<'_>, old: &Value) -> Result<(), Failure> {
    let (kind, name) = (resource.kind, text(&resource.config["name"]));
    let title = kind.title(local(&old["name"]));
    if let Some(file) = workspace::creates_first(kind, name) {
        return Err(Failure::new(
            format!("{title} cannot be replaced under the same name with `create_before_destroy`"),
            &format!(
                "remove that setting from {}, or use another name",
                file.display()
            ),
        ));
    }
    Ok(())
}

/// Names what a plan cannot rule out if `old` is replaced.
///
/// OpenTofu drops the warnings of the second call that plans a replacement, so the first has to give them. They do not name the
/// object, which `-replace` may not mean, and OpenTofu shows equal warnings once.
pub(crate) fn warn_of_replacement(resource: &Resource<'_>, old: &Value, invocation: &Invocation) {
    let (kind, warnings) = (resource.kind, &resource.cluster.warnings);
    warnings.add(Failure::new(
        "a replacement that keeps its name or its disks fails with `create_before_destroy`",
        "none is needed if the plan shows `-/+`. With `+/-`, remove that setting, also from dependent resources",
    ));
    if matches!(kind, Kind::Volume | Kind::Network)
        && (invocation.is_partial() || workspace::state_with(old).is_none())
    {
        let command = kind.command();
        warnings.add(Failure::new(
            format!("replacing a {command} fails if a VM outside this plan has it"),
            "check that the plan also replaces every VM that has it",
        ));
    }
}

/// Checks the bridge of a new network for a VM that runs on `node`.
///
/// Nodes report a bridge only once it has a network. Before that, a dry run knows only the bridges of its own node.
pub(crate) fn check_bridge(
    real: &Cluster<'_>,
    network: &Value,
    node: &Value,
    step: &Step,
) -> Result<(), Failure> {
    let is_on_node = |one: &Value| {
        one["bridge"] == network["bridge"]
            && items(&one["nodes"])
                .iter()
                .any(|other| other["id"] == node["id"])
    };
    if real.list(Kind::Network)?.iter().any(is_on_node)
        || (is_on_node(network)
            && real.client.cluster_status().raw().wait()?["node"]["id"] == node["id"])
    {
        return Ok(());
    }
    let failure = Failure::new(
        format!(
            "VM {} needs the bridge {}, which node {} has not reported",
            text(&step.config["name"]),
            text(&network["bridge"]),
            text(&node["name"])
        ),
        "create a network on that bridge in an earlier apply, so that the plan can check it",
    );
    if step.is_replacement() {
        return Err(failure);
    }
    real.warnings
        .add(failure.with_note("The apply fails if the bridge is missing."));
    Ok(())
}
