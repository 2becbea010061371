//! Follows VMs and volumes through a restore, which gives them new IDs. A name alone is never evidence.

use serde_json::Value;

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::godwit::split;
use crate::schema::Kind;
use crate::value::text;

/// What a restore keeps: a VM's UUID, or the ID of a volume's original.
pub(crate) fn lineage(object: &Value) -> &str {
    let kept = object["hardware"]["uuid"]
        .as_str()
        .or(object["restored_from"]["id"].as_str());
    kept.unwrap_or(text(&object["id"]))
}

/// The object of a state, or what a restore has put in its place. `known` is its lineage at the last refresh.
pub(crate) fn follow(
    cluster: &Cluster<'_>,
    kind: Kind,
    state: &Value,
    known: Option<&str>,
) -> Result<Option<Value>, Failure> {
    let tracked = cluster.tracked(kind, state)?;
    let wanted = match (kind, &tracked) {
        (Kind::Vm | Kind::Volume, None) => known.unwrap_or(text(&state["id"])),
        // Deleting a VM keeps its volumes.
        (Kind::Volume, Some(volume)) if volume["attached"].is_null() => lineage(volume),
        _ => return Ok(tracked),
    };
    let all = cluster.list(kind)?;
    let restored = all
        .iter()
        .filter(|one| lineage(one) == wanted && one["id"] != wanted);
    let Some(found) = current(restored).filter(|found| found["id"] != state["id"]) else {
        return Ok(tracked);
    };
    let (title, name) = (kind.title(text(&state["name"])), text(&found["name"]));
    cluster.warnings.say(&format!(
        "{title} was restored from a backup; the resource now manages the restored {}",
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
