//! What the resources of one plan do to existing objects. OpenTofu plans them in any order, so each conflict is found in both.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::failure::Failure;
use crate::godwit::local;
use crate::restored;
use crate::schema::{ADOPTION_PENDING, DEVICES, Kind};
use crate::value::{is_known, items, text};

pub(crate) const TWO_APPLIES: &str = "release it in one apply, and use it in the next. If only a resource's address has changed, add a `moved` block";

/// By ID, or by name without the project.
type Reference = (Kind, String);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fate {
    Kept,
    Replaced,
    Deleted,
}

#[derive(Default)]
pub(crate) struct Ledger {
    /// The IDs in the state. OpenTofu shows a tainted object before it plans the replacement as a creation.
    managed: BTreeSet<String>,
    /// Those of the restored objects that no apply has adopted.
    unadopted: BTreeSet<String>,
    /// The objects that are replaced or have to be, by ID. The latter have the reason.
    replacements: BTreeMap<Reference, Option<String>>,
    fates: BTreeMap<Reference, Fate>,
    /// What an object needs after the apply, and that object's title.
    needed: BTreeMap<Reference, String>,
    /// What a VM that is not replaced has before the apply.
    held: BTreeMap<Reference, String>,
}

impl Ledger {
    pub(crate) fn manage(&mut self, state: &Value) {
        self.managed.insert(text(&state["id"]).into());
        if state[ADOPTION_PENDING] == true {
            self.unadopted.insert(text(&state["id"]).into());
        }
    }

    /// Fails if an object has to be replaced, and the `named` addresses of `-replace` may all mean others.
    pub(crate) fn count_replacement(
        &mut self,
        kind: Kind,
        object: &Value,
        reason: Option<String>,
        named: usize,
    ) -> Result<(), Failure> {
        self.replacements
            .entry((kind, text(&object["id"]).into()))
            .or_insert(reason);
        let own = self.replacements.iter().filter(|(key, _)| key.0 == kind);
        let reasons: Vec<_> = own.clone().filter_map(|(_, why)| why.as_deref()).collect();
        if reasons.is_empty() || own.count() <= named {
            return Ok(());
        }
        Err(Failure::new(
            reasons.join("; "),
            &format!(
                "use the current value, or name every {} that is to be replaced in `-replace`",
                kind.resource()
            ),
        ))
    }

    pub(crate) fn is_managed(&self, object: &Value) -> bool {
        self.managed.contains(text(&object["id"]))
    }

    pub(crate) fn fate(&self, kind: Kind, reference: &Value) -> Option<Fate> {
        self.fates.get(&(kind, local(reference).into())).copied()
    }

    /// A replacement is planned as an update first.
    pub(crate) fn reconsider(&mut self, kind: Kind, object: &Value) {
        self.fates.remove(&(kind, text(&object["id"]).into()));
    }

    pub(crate) fn decide(&mut self, kind: Kind, object: &Value, fate: Fate) -> Result<(), Failure> {
        let title = kind.title(local(&object["name"]));
        if fate != Fate::Kept && self.unadopted.contains(text(&object["id"])) {
            return Err(restored::unadopted(&title));
        }
        if self
            .fate(kind, &object["id"])
            .is_some_and(|other| other != fate || fate == Fate::Replaced)
        {
            return Err(Failure::new(
                format!(
                    "{title} already exists, and another resource needs its name or one of its disks"
                ),
                TWO_APPLIES,
            ));
        }
        for name in [
            &object["id"],
            &object["name"],
            &object["restored_from"]["name"],
        ] {
            if name.is_string() {
                let reference = (kind, local(name).to_owned());
                self.fates.insert(reference.clone(), fate);
                self.check(&reference)?;
            }
        }
        Ok(())
    }

    /// Records what an object refers to after the apply, and before it.
    pub(crate) fn refer(
        &mut self,
        title: &str,
        planned: &Value,
        prior: &Value,
    ) -> Result<(), Failure> {
        let image = planned["image"].is_string() && prior.is_null();
        let image = image.then(|| (Kind::Image, local(&planned["image"]).to_owned()));
        for reference in references(planned).chain(image) {
            self.needed.insert(reference.clone(), title.into());
            self.check(&reference)?;
        }
        for reference in references(prior) {
            self.held.insert(reference.clone(), title.into());
            self.check(&reference)?;
        }
        Ok(())
    }

    /// The title of a volume or a network that is replaced, and whose successor the VM is to have.
    pub(crate) fn replaced_device(&self, prior: &Value, config: &Value) -> Option<String> {
        let is_wanted = |old: &Reference| {
            references(config)
                .any(|new| new.0 == old.0 && self.fates.get(&new) == Some(&Fate::Replaced))
                || DEVICES
                    .iter()
                    .any(|(list, kind)| *kind == old.0 && !is_known(&config[list]))
        };
        let found = references(prior)
            .find(|old| self.fates.get(old) == Some(&Fate::Replaced) && is_wanted(old));
        found.map(|(kind, name)| kind.title(&name))
    }

    fn check(&self, reference: &Reference) -> Result<(), Failure> {
        let title = reference.0.title(&reference.1);
        match (
            self.fates.get(reference),
            self.needed.get(reference),
            self.held.get(reference),
        ) {
            (Some(Fate::Deleted), Some(user), _) => Err(Failure::new(
                format!("{title} would be deleted, but {user} needs it"),
                "keep its resource, or remove the reference too",
            )),
            (Some(Fate::Replaced), _, Some(user)) => Err(Failure::new(
                format!("{title} cannot be replaced while {user} has it"),
                "refer to its resource in the VM, or remove it from the VM in an earlier apply",
            )),
            _ => Ok(()),
        }
    }
}

fn references(vm: &Value) -> impl Iterator<Item = Reference> {
    DEVICES.into_iter().flat_map(move |(list, kind)| {
        let names = items(&vm[list])
            .iter()
            .map(move |device| &device[kind.command()]);
        names
            .filter(|name| name.is_string())
            .map(move |name| (kind, local(name).to_owned()))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restore_is_kept_until_it_is_adopted() {
        for fate in [Fate::Kept, Fate::Replaced, Fate::Deleted] {
            let (mut ledger, vm) = (
                Ledger::default(),
                json!({"id": "1", ADOPTION_PENDING: true}),
            );
            ledger.manage(&vm);
            assert_eq!(
                ledger.decide(Kind::Vm, &vm, fate).is_ok(),
                fate == Fate::Kept
            );
        }
    }

    #[test]
    fn one_address_does_not_replace_two_objects() {
        let changed = Some("changed");
        for (calls, named, is_valid) in [
            ([("a", changed), ("a", None)], 1, true),
            ([("a", changed), ("b", None)], 1, false),
            ([("b", None), ("a", changed)], 1, false),
            ([("b", None), ("a", changed)], 2, true),
            ([("a", None), ("b", None)], 0, true),
        ] {
            let mut ledger = Ledger::default();
            let result = calls.into_iter().try_for_each(|(id, why)| {
                ledger.count_replacement(Kind::Vm, &json!({"id": id}), why.map(String::from), named)
            });
            assert_eq!(result.is_ok(), is_valid, "{calls:?}");
        }
    }

    #[test]
    fn a_conflict_is_found_in_both_orders() {
        let volume = json!({"id": "1", "name": "red/data"});
        for reference in ["1", "data", "red/data"] {
            let (with, without) = (json!({"disks": [{"volume": reference}]}), json!({}));
            for (fate, before, after, is_valid) in [
                (Fate::Kept, &with, &with, true),
                (Fate::Deleted, &with, &without, true),
                (Fate::Deleted, &with, &with, false),
                (Fate::Deleted, &without, &with, false),
                (Fate::Replaced, &with, &without, false),
                (Fate::Replaced, &without, &with, true),
            ] {
                for order in [[true, false], [false, true]] {
                    let mut ledger = Ledger::default();
                    let result = order.into_iter().try_for_each(|is_vm| match is_vm {
                        true => ledger.refer("VM web", after, before),
                        false => ledger.decide(Kind::Volume, &volume, fate),
                    });
                    assert_eq!(result.is_ok(), is_valid, "{fate:?} {before} {after}");
                }
            }
        }
    }
}
