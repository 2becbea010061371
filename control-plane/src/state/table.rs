//! Tables of objects of one kind, by id and by name.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use godwit_proto::api::{Image, ImageCatalog, Resource};
use godwit_proto::cluster::{Meta, Object, ObjectRef, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Revision;
use godwit_proto::record::{Kind, RawRecord, RecordError};

use super::refusal::Refusal;
use super::snapshot::{FrozenTable, restore_object};

/// The most characters of a name that an error repeats.
const MAX_QUOTED: usize = 80;

/// The objects of one kind. Copies of the table share the objects that
/// have not changed since.
#[derive(Clone, Debug)]
pub(super) struct Table<T: Object> {
    objects: BTreeMap<T::Id, Arc<T>>,
    /// Empty unless [`Object::UNIQUE_NAMES`].
    names: BTreeMap<String, T::Id>,
    /// The objects whose [`Object::public_id`] is not their ID.
    aliases: BTreeMap<T::Id, T::Id>,
}

impl<T: Object> Table<T> {
    pub(super) const fn new() -> Self {
        Self {
            objects: BTreeMap::new(),
            names: BTreeMap::new(),
            aliases: BTreeMap::new(),
        }
    }

    pub(super) fn find(&self, id: T::Id) -> Option<&T> {
        self.objects.get(&id).map(|object| &**object)
    }

    pub(super) fn find_public(&self, id: T::Id) -> Option<&T> {
        self.find(self.aliases.get(&id).copied().unwrap_or(id))
    }

    pub(super) fn by_name(&self, name: &str) -> Option<&T> {
        if T::UNIQUE_NAMES {
            return self.find(*self.names.get(name)?);
        }
        let named = self.iter().filter(|object| object.meta().name == name);
        named.max_by_key(|object| (object.meta().created, object.meta().revision))
    }

    /// The object, or the refusal for a command that names it.
    pub(super) fn want(&self, id: T::Id) -> Result<&T, Refusal> {
        self.find(id).ok_or(Refusal::NotFound {
            object: T::REFERENCE(id),
        })
    }

    /// Like [`Table::want`], but refuses an object that has changed since revision `expected`.
    pub(super) fn want_at(&self, id: T::Id, expected: Option<Revision>) -> Result<&T, Refusal> {
        let object = self.want(id)?;
        let found = object.meta().revision;
        match expected.filter(|expected| *expected < found) {
            None => Ok(object),
            Some(expected) => Err(Refusal::Conflict {
                object: T::REFERENCE(id),
                expected,
                found,
            }),
        }
    }

    /// Checks whether an object with this id and name can be created.
    pub(super) fn check_new(&self, id: T::Id, name: &str) -> Result<(), Refusal> {
        if self.find_public(id).is_some() {
            return Err(Refusal::Exists {
                object: T::REFERENCE(id),
            });
        }
        if let Some(holder) = self.names.get(name) {
            return Err(Refusal::NameTaken {
                name: name.into(),
                object: T::REFERENCE(*holder),
            });
        }
        super::check::below(self.objects.len(), T::MAX, T::PLURAL)
    }

    /// Stores a new object, or a new version of an existing one.
    pub(super) fn put(&mut self, object: T) {
        let id = object.id();
        let old = self.objects.get(&id).map(|old| &old.meta().name);
        if T::UNIQUE_NAMES && old != Some(&object.meta().name) {
            if let Some(old) = old {
                self.names.remove(old);
            }
            self.names.insert(object.meta().name.clone(), id);
        }
        if object.public_id() != id {
            self.aliases.insert(object.public_id(), id);
        }
        self.objects.insert(id, Arc::new(object));
    }

    pub(super) fn remove(&mut self, id: T::Id) -> Option<Arc<T>> {
        let object = self.objects.remove(&id)?;
        self.names.remove(&object.meta().name);
        self.aliases.remove(&object.public_id());
        Some(object)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &T> + Clone {
        self.objects.values().map(|object| &**object)
    }

    /// The objects of one project, by name. It needs [`Object::UNIQUE_NAMES`].
    pub(super) fn in_project(&self, project: &str) -> impl Iterator<Item = &T> {
        // `0` follows `/`. The names in `default` have no common prefix.
        let names = match project {
            project_name::DEFAULT => self.names.range::<String, _>(..),
            _ => self
                .names
                .range(format!("{project}/")..format!("{project}0")),
        };
        let objects = names.filter_map(|(_, id)| self.find(*id));
        objects.filter(move |object| object.project() == Some(project))
    }

    pub(super) fn len(&self) -> usize {
        self.objects.len()
    }
}

/// The error for a name or an ID that a user has written.
#[must_use]
pub fn not_found<T: Object>(name: &str) -> CodedError {
    let name: String = name.chars().take(MAX_QUOTED).collect();
    let error = CodedError::new(
        ErrorCode::NotFound,
        format!("{} {name:?} not found", T::Document::NOUN),
    );
    match T::Document::KIND == Image::KIND {
        true => error.with_fix(ImageCatalog::suggest(&name)),
        false => error,
    }
}

/// The constants of an [`Object`], for code that handles all kinds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Definition {
    pub(super) record: Kind,
    pub(super) kind: &'static str,
    pub(super) noun: &'static str,
    pub(super) plural: &'static str,
    pub(super) max: usize,
}

/// A [`Table`] of any kind.
pub(super) trait AnyTable: Any + Debug + Send + Sync {
    fn definition(&self) -> Definition;

    fn metas(&self) -> Box<dyn ExactSizeIterator<Item = &Meta> + '_>;

    /// The name of an object, if it is in this table.
    fn name_of(&self, object: ObjectRef) -> Option<&str>;

    /// As [`Object::project`], if the object is in this table.
    fn project_of(&self, object: ObjectRef) -> Option<&str>;

    /// All objects by ID, shared with the table.
    fn freeze(&self) -> Box<dyn FrozenTable>;

    /// As [`restore_object`].
    fn restore(&mut self, record: &RawRecord<'_>) -> Result<bool, RecordError>;

    fn clone_box(&self) -> Box<dyn AnyTable>;
}

impl<T: Object> AnyTable for Table<T> {
    fn definition(&self) -> Definition {
        Definition {
            record: T::KIND,
            kind: T::Document::KIND,
            noun: T::Document::NOUN,
            plural: T::PLURAL,
            max: T::MAX,
        }
    }

    fn metas(&self) -> Box<dyn ExactSizeIterator<Item = &Meta> + '_> {
        Box::new(self.iter().map(T::meta))
    }

    fn name_of(&self, object: ObjectRef) -> Option<&str> {
        Some(&self.find_public(object.id_of::<T>()?)?.meta().name)
    }

    fn project_of(&self, object: ObjectRef) -> Option<&str> {
        self.find_public(object.id_of::<T>()?)?.project()
    }

    fn freeze(&self) -> Box<dyn FrozenTable> {
        Box::new(self.objects.values().cloned().collect::<Vec<_>>())
    }

    fn restore(&mut self, record: &RawRecord<'_>) -> Result<bool, RecordError> {
        restore_object(self, record)
    }

    fn clone_box(&self) -> Box<dyn AnyTable> {
        Box::new(self.clone())
    }
}

impl Clone for Box<dyn AnyTable> {
    fn clone(&self) -> Self {
        self.clone_box()
    }
}
