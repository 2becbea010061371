//! Follows VMs and volumes through a restore, which gives them new IDs. A name or a UUID alone is never evidence.

use serde_json::Value;

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::godwit::split;
use crate::private::Private;
use crate::schema::Kind;
use crate::value::{items, text};

/// What a restore keeps: a VM's UUID, or the ID of a volume's original.
pub(crate) fn lineage(object: &Value) -> &str {
    let kept = object["hardware"]["uuid"]
        .as_str()
        .or(object["restored_from"]["id"].as_str());
    kept.unwrap_or(text(&object["id"]))
}

/// The object of a state, or what a restore has put in its place.
pub(crate) fn follow(
    cluster: &Cluster<'_>,
    kind: Kind,
    state: &Value,
    private: &Private,
) -> Result<Option<Value>, Failure> {
    let tracked = cluster.tracked(kind, state)?;
    let wanted = match (kind, &tracked) {
        (Kind::Vm | Kind::Volume, None) => private.lineage.as_deref().unwrap_or(text(&state["id"])),
        // Deleting a VM keeps its volumes.
        (Kind::Volume, Some(volume)) if volume["attached"].is_null() => lineage(volume),
        _ => return Ok(tracked),
    };
    let all = cluster.list(kind)?;
    let is_new = |found: &&Value| {
        found["id"] != state["id"] && found["id"].as_str() != private.declined.as_deref()
    };
    let Some(found) = latest(&all, wanted).filter(is_new) else {
        return Ok(tracked);
    };
    let (title, name) = (kind.title(text(&state["name"])), text(&found["name"]));
    let vm = if kind == Kind::Vm {
        found
    } else {
        &found["attached"]
    };
    let is_successor = vm.is_object()
        && cluster
            .tracked(Kind::Vm, vm)?
            .is_some_and(|vm| is_restored(&vm, &state["name"]));
    if !is_successor {
        if tracked.is_some() {
            cluster.warnings.add(Failure::new(
                format!("{title} has a restored copy, {name}, which is not managed. A disk that refers to the volume by name gets that copy"),
                "delete the copy, import it instead, or refer to the volume by its `id`",
            ));
        }
        return Ok(tracked);
    }
    cluster.warnings.say(&format!(
        "{title} was restored from a backup; the resource now manages the restored {}, and cannot delete it until an apply has adopted it",
        kind.title(name)
    ));
    if let Some(old) = &tracked {
        cluster.warnings.add(Failure::new(
            format!(
                "the old volume {} is kept, and is no longer managed",
                text(&old["name"])
            ),
            "delete it with `godwit volume delete` when you no longer need it",
        ));
    }
    cluster.tracked(kind, found)
}

/// Why a restored object is not deleted. Its data may be the only copy, and someone else's work.
pub(crate) fn unadopted(title: &str) -> Failure {
    Failure::new(
        format!(
            "{title} was restored from a backup, and cannot be deleted until an apply has adopted it"
        ),
        "first apply a plan that keeps it, after `tofu untaint` if it is tainted. To leave it alone, use `tofu state rm`",
    )
}

/// The current one of the objects that descend from `original`.
pub(crate) fn latest<'a>(all: &'a [Value], original: &str) -> Option<&'a Value> {
    current(
        all.iter()
            .filter(|one| lineage(one) == original && one["id"] != original),
    )
}

/// Any VM can be given a UUID, and an isolated restore keeps it too. Only a restore that replaces a VM marks its volumes.
fn is_restored(vm: &Value, name: &Value) -> bool {
    vm["hardware"]["uuid"].is_string()
        && match items(&vm["disks"]) {
            [] => is_called(vm, name),
            disks => disks
                .iter()
                .any(|disk| disk["volume"]["restored_from"].is_object()),
        }
}

/// The volume that a configuration means by an ID or a name.
pub(crate) fn volume<'a>(all: &'a [Value], reference: &Value) -> Option<&'a Value> {
    current(all.iter().filter(|one| is_called(one, reference)))
}

/// Whether `reference` is the ID, the name or the original name of `object`.
pub(crate) fn is_called(object: &Value, reference: &Value) -> bool {
    let reference = text(reference);
    let names = [&object["name"], &object["restored_from"]["name"]];
    let mut names = names.into_iter().filter_map(Value::as_str).map(split);
    object["id"] == reference
        || names.any(|name| name.1 == reference || Some(name) == reference.split_once('/'))
}

/// The one in use, or else the newest.
fn current<'a>(candidates: impl Iterator<Item = &'a Value>) -> Option<&'a Value> {
    let candidates = candidates.filter(|one| one["deleting"] != true);
    candidates.max_by_key(|&one| (one["attached"].is_object(), text(&one["created"])))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_uuid_or_a_name_alone_is_not_a_restore() {
        let marked = json!([{"volume": {"restored_from": {"id": "1"}}}]);
        let (plain, none) = (json!([{"volume": {}}]), json!([]));
        for (name, uuid, disks, expected) in [
            ("earlier-name", Some("u"), &marked, true),
            ("web", Some("u"), &none, true),
            ("web", Some("u"), &plain, false),
            ("other", Some("u"), &none, false),
            ("web", None, &marked, false),
        ] {
            let vm = json!({"name": name, "hardware": {"uuid": uuid}, "disks": disks});
            assert_eq!(is_restored(&vm, &json!("web")), expected, "{vm}");
        }
    }
}
