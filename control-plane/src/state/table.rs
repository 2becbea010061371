//! Tables of objects of one kind, by id and by name.

use std::collections::BTreeMap;
use std::sync::Arc;

use godwit_proto::cluster::{
    Guest, Image, Meta, Network, Node, ObjectRef, PlacementRule, Pool, Volume, limits,
};
use godwit_proto::id::{GuestId, ImageId, NetworkId, NodeId, PoolId, Revision, RuleId, VolumeId};

use super::refusal::Refusal;

/// An object whose name is unique among its kind.
pub(super) trait Named {
    type Id: Copy + Ord;
    /// The plural name of the kind.
    const WHAT: &'static str;
    /// The maximum number of objects of this kind.
    const MAX: usize;

    fn id(&self) -> Self::Id;
    fn meta(&self) -> &Meta;
    fn reference(id: Self::Id) -> ObjectRef;
}

macro_rules! named {
    ($type:ty, $id:ty, $reference:path, $what:literal, $max:expr) => {
        impl Named for $type {
            type Id = $id;
            const WHAT: &'static str = $what;
            const MAX: usize = $max;

            fn id(&self) -> $id {
                self.id
            }

            fn meta(&self) -> &Meta {
                &self.meta
            }

            fn reference(id: $id) -> ObjectRef {
                $reference(id)
            }
        }
    };
}

named!(Node, NodeId, ObjectRef::Node, "nodes", limits::MAX_NODES);
named!(Guest, GuestId, ObjectRef::Guest, "VMs", limits::MAX_GUESTS);
named!(Pool, PoolId, ObjectRef::Pool, "pools", limits::MAX_POOLS);
named!(
    Volume,
    VolumeId,
    ObjectRef::Volume,
    "volumes",
    limits::MAX_VOLUMES
);
named!(
    Image,
    ImageId,
    ObjectRef::Image,
    "images",
    limits::MAX_IMAGES
);
named!(
    Network,
    NetworkId,
    ObjectRef::Network,
    "networks",
    limits::MAX_NETWORKS
);
named!(
    PlacementRule,
    RuleId,
    ObjectRef::Rule,
    "placement rules",
    limits::MAX_RULES
);

/// The objects of one kind. An object keeps its name. Copies of the table share the objects that
/// have not changed since.
#[derive(Clone, Debug)]
pub(super) struct Table<T: Named> {
    objects: BTreeMap<T::Id, Arc<T>>,
    names: BTreeMap<String, T::Id>,
}

impl<T: Named> Table<T> {
    pub(super) const fn new() -> Self {
        Self {
            objects: BTreeMap::new(),
            names: BTreeMap::new(),
        }
    }

    pub(super) fn find(&self, id: T::Id) -> Option<&T> {
        self.objects.get(&id).map(|object| &**object)
    }

    pub(super) fn by_name(&self, name: &str) -> Option<&T> {
        self.find(*self.names.get(name)?)
    }

    /// The object, or the refusal for a command that names it.
    pub(super) fn want(&self, id: T::Id) -> Result<&T, Refusal> {
        self.find(id).ok_or(Refusal::NotFound {
            object: T::reference(id),
        })
    }

    /// Like [`Table::want`], but refuses an object that has changed since revision `expected`.
    pub(super) fn want_at(&self, id: T::Id, expected: Option<Revision>) -> Result<&T, Refusal> {
        let object = self.want(id)?;
        let found = object.meta().revision;
        match expected.filter(|expected| *expected < found) {
            None => Ok(object),
            Some(expected) => Err(Refusal::Conflict {
                object: T::reference(id),
                expected,
                found,
            }),
        }
    }

    /// Checks whether an object with this id and name can be created.
    pub(super) fn check_new(&self, id: T::Id, name: &str) -> Result<(), Refusal> {
        if self.objects.contains_key(&id) {
            return Err(Refusal::Exists {
                object: T::reference(id),
            });
        }
        if let Some(holder) = self.names.get(name) {
            return Err(Refusal::NameTaken {
                name: name.into(),
                object: T::reference(*holder),
            });
        }
        if self.objects.len() >= T::MAX {
            return Err(Refusal::Limit {
                what: T::WHAT,
                max: T::MAX,
            });
        }
        Ok(())
    }

    /// Stores a new object, or a new version of an existing one.
    pub(super) fn put(&mut self, object: T) {
        let id = object.id();
        if !self.objects.contains_key(&id) {
            self.names.insert(object.meta().name.clone(), id);
        }
        self.objects.insert(id, Arc::new(object));
    }

    pub(super) fn remove(&mut self, id: T::Id) {
        if let Some(object) = self.objects.remove(&id) {
            self.names.remove(&object.meta().name);
        }
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &T> + Clone {
        self.objects.values().map(|object| &**object)
    }

    /// All objects by id, shared with the table.
    pub(super) fn shared(&self) -> Vec<Arc<T>> {
        self.objects.values().cloned().collect()
    }

    pub(super) fn len(&self) -> usize {
        self.objects.len()
    }
}
