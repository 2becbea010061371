//! Looks up, creates and deletes objects of any kind, by their [definition](Object).

use std::any::Any;

use godwit_proto::api::Resource;
use godwit_proto::cluster::{EventKind, Object, ObjectRef};

use super::table::{AnyTable, Table};
use super::{Context, Refusal, State};

const HAS_TABLE: &str = "every kind of object has a field in `State` or is in `other_tables`";

impl State {
    /// The object with this ID.
    #[must_use]
    pub fn object<T: Object>(&self, id: T::Id) -> Option<&T> {
        self.table::<T>().find(id)
    }

    /// The object that a user means by this ID.
    #[must_use]
    pub fn object_known_as<T: Object>(&self, id: T::Id) -> Option<&T> {
        self.table::<T>().find_public(id)
    }

    /// The same reference with the ID that users see.
    #[must_use]
    pub fn public_reference(&self, object: ObjectRef) -> ObjectRef {
        match object {
            ObjectRef::Volume(id) => {
                ObjectRef::Volume(self.volume(id).map_or(id, Object::public_id))
            }
            _ => object,
        }
    }

    /// The objects of one kind, by ID.
    pub fn objects<T: Object>(&self) -> impl ExactSizeIterator<Item = &T> {
        self.table::<T>().iter()
    }

    /// The object with exactly this stored name.
    #[must_use]
    pub fn object_named<T: Object>(&self, name: &str) -> Option<&T> {
        self.table::<T>().by_name(name)
    }

    /// The name of an object of any kind, if it exists.
    #[must_use]
    pub fn object_name(&self, object: ObjectRef) -> Option<&str> {
        let kind = object.kind();
        self.tables()
            .find(|table| table.definition().kind == kind)?
            .name_of(object)
    }

    /// The project of an object; `None` if it belongs to the cluster, or does not exist.
    #[must_use]
    pub fn project_of(&self, object: ObjectRef) -> Option<&str> {
        let kind = object.kind();
        self.tables()
            .find(|table| table.definition().kind == kind)?
            .project_of(object)
    }

    /// The plural name, the number of objects and the limit of each kind.
    pub(crate) fn table_sizes(&self) -> impl Iterator<Item = (&'static str, usize, usize)> {
        self.tables().map(|table| {
            let definition = table.definition();
            (definition.plural, table.metas().len(), definition.max)
        })
    }

    /// All tables, in the order of a snapshot.
    pub(super) fn tables(&self) -> impl Iterator<Item = &dyn AnyTable> {
        let first: [&dyn AnyTable; _] = [
            &self.pools,
            &self.networks,
            &self.nodes,
            &self.volumes,
            &self.images,
        ];
        let last: [&dyn AnyTable; _] = [&self.guests, &self.migrations, &self.operations];
        let others = self.other_tables.iter().map(|table| &**table);
        first.into_iter().chain(others).chain(last)
    }

    /// All tables, in any order.
    pub(super) fn tables_mut(&mut self) -> impl Iterator<Item = &mut dyn AnyTable> {
        let fields: [&mut dyn AnyTable; _] = [
            &mut self.guests,
            &mut self.volumes,
            &mut self.nodes,
            &mut self.pools,
            &mut self.networks,
            &mut self.images,
            &mut self.migrations,
            &mut self.operations,
        ];
        let others = self.other_tables.iter_mut().map(|table| &mut **table);
        fields.into_iter().chain(others)
    }

    pub(super) fn table<T: Object>(&self) -> &Table<T> {
        let mut tables = self.tables();
        let table = tables.find_map(|table| (table as &dyn Any).downcast_ref());
        table.expect(HAS_TABLE)
    }

    pub(super) fn table_mut<T: Object>(&mut self) -> &mut Table<T> {
        let mut tables = self.tables_mut();
        let table = tables.find_map(|table| (table as &mut dyn Any).downcast_mut());
        table.expect(HAS_TABLE)
    }

    /// Stores a new object and reports it to watchers, unless its ID or name is taken or its table is full.
    pub(super) fn create_object<T: Object>(
        &mut self,
        context: &Context<'_>,
        object: T,
    ) -> Result<ObjectRef, Refusal> {
        let table = self.table_mut::<T>();
        let name = &object.meta().name;
        table.check_new(object.id(), name)?;
        let reference = T::REFERENCE(object.id());
        let message = format!("created {} {name}", T::Document::NOUN);
        table.put(object);
        self.changed(context, reference);
        self.happened(context, reference, EventKind::Created, message);
        Ok(reference)
    }

    /// Stores an object and tells the watchers. The caller updates its revision and the index.
    pub(super) fn put_object<T: Object>(&mut self, context: &Context<'_>, object: T) -> ObjectRef {
        let reference = T::REFERENCE(object.id());
        self.table_mut::<T>().put(object);
        self.changed(context, reference);
        reference
    }

    /// As [`State::put_object`], with an event that describes the change.
    pub(super) fn update_object<T: Object>(
        &mut self,
        context: &Context<'_>,
        object: T,
        message: String,
    ) -> ObjectRef {
        let reference = self.put_object(context, object);
        self.updated(context, reference, message)
    }

    /// Removes an object and reports it to watchers. The caller has checked that nothing refers to it.
    pub(super) fn delete_object<T: Object>(
        &mut self,
        context: &Context<'_>,
        id: T::Id,
    ) -> Result<ObjectRef, Refusal> {
        let table = self.table_mut::<T>();
        let object = table.want(id)?;
        let (name, reference) = (&object.meta().name, T::REFERENCE(object.public_id()));
        let message = format!("deleted {} {name}", T::Document::NOUN);
        table.remove(id);
        // Operations know it by its own ID, and watchers by its public one. Equal changes are merged.
        self.deleted(context, T::REFERENCE(id));
        self.deleted(context, reference);
        self.happened(context, reference, EventKind::Deleted, message);
        Ok(reference)
    }

    /// The kind and name of an object for messages, or its ID if it has no name.
    pub(super) fn called(&self, object: ObjectRef) -> String {
        let named = self.tables().find_map(|table| {
            let name = table.name_of(object)?;
            Some(format!("{} {name}", table.definition().noun))
        });
        named.unwrap_or_else(|| object.to_string())
    }
}
