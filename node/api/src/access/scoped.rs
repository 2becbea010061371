//! The state as one request may see it. This is the only way from a name that a client has sent to an object of a project.

use std::ops::Deref;

use godwit_control_plane::state::{State, not_found};
use godwit_proto::cluster::{
    AccessRole, Event, Identity, Network, Object, ObjectRef, project_name,
};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::Access;

/// The state, and the rights of the request that looks at it.
pub(crate) struct Scoped<'a> {
    state: &'a State,
    pub(crate) access: &'a Access,
}

impl Deref for Scoped<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        self.state
    }
}

impl<'a> Scoped<'a> {
    pub(crate) const fn new(state: &'a State, access: &'a Access) -> Self {
        Self { state, access }
    }

    /// The object that a client means by a name or an ID. One that it may not see is not found.
    pub(crate) fn resolve<T: Object>(&self, name: &str) -> Result<&'a T, CodedError> {
        // A name may look like an ID. The ID takes precedence, because it never changes.
        let id = name.parse().ok();
        let by_id = id
            .and_then(|id| self.state.object_known_as::<T>(id))
            .filter(|object| self.sees(*object));
        let found = match (by_id, T::IN_PROJECT) {
            (Some(object), _) => Some(object),
            (None, false) => self.state.object_named(name),
            (None, true) => match self.access.stored_name(self.access.current_project(), name) {
                Ok(stored) => self.state.object_named(&stored),
                Err(_) if id.is_some() => None,
                Err(error) => return Err(error),
            },
        };
        let object = found
            .filter(|object: &&T| self.sees(*object))
            .ok_or_else(|| not_found::<T>(name))?;
        if let Some(project) = object.project() {
            self.access
                .require("this request", self.access.role, Some(project))?;
        }
        self.access.concerns(object.project(), &object.meta().name);
        Ok(object)
    }

    /// The objects of one kind that the request sees, by ID.
    pub(crate) fn visible<T: Object>(&self) -> impl Iterator<Item = &'a T> {
        self.state
            .objects::<T>()
            .filter(|object| self.sees(*object))
    }

    pub(crate) fn sees<T: Object>(&self, object: &T) -> bool {
        self.sees_in(T::REFERENCE(object.id()), object.project())
    }

    /// As [`Scoped::sees`]. Members of projects see no object that has been deleted.
    pub(crate) fn sees_reference(&self, object: ObjectRef) -> bool {
        self.access.sees_all() || self.sees_in(object, self.state.project_of(object))
    }

    /// Members of projects see no events of the cluster, which can name any VM.
    pub(crate) fn sees_event(&self, event: &Event) -> bool {
        self.sees_reference(event.object)
            && (!self.access.is_member() || self.state.project_of(event.object).is_some())
    }

    fn sees_in(&self, object: ObjectRef, project: Option<&str>) -> bool {
        let access = self.access;
        match (object, project) {
            (ObjectRef::Identity(_), _) => {
                access.role_in(project) == Some(AccessRole::Admin)
                    && project.map_or(access.project.is_none(), |project| {
                        access.sees_project(project)
                    })
            }
            (ObjectRef::Project(_), _) => access.role_in(project).is_some(),
            (_, Some(project)) => access.sees_project(project),
            _ if !access.is_member() => true,
            (ObjectRef::Network(id), _) => {
                self
                .state
                .network(id)
                .is_some_and(|network| network.bridge == Network::NAT_BRIDGE)
                // An operator has connected one of the member's VMs to it.
                || self.state.guests().any(|vm| {
                    let pending = vm.controls.change.iter().flat_map(|change| &change.wanted.networks);
                    vm.template.networks.iter().chain(pending).any(|nic| nic.network == id) && self.sees(vm)
                })
            }
            _ => matches!(
                object,
                ObjectRef::Settings
                    | ObjectRef::Node(_)
                    | ObjectRef::Lease(_)
                    | ObjectRef::Pool(_)
                    | ObjectRef::Target(_)
            ),
        }
    }
}

impl Access {
    fn current_project(&self) -> &str {
        self.project.as_deref().unwrap_or(project_name::DEFAULT)
    }

    /// The stored name of a new object.
    pub(crate) fn new_name(&self, name: &str) -> Result<String, CodedError> {
        self.new_name_in(self.current_project(), name)
    }

    /// The same for a copy, or another name, of the object `original`. It stays in that project unless it names one.
    pub(crate) fn new_name_beside(&self, original: &str, name: &str) -> Result<String, CodedError> {
        self.new_name_in(project_name::project(original), name)
    }

    fn new_name_in(&self, project: &str, name: &str) -> Result<String, CodedError> {
        let stored = self.stored_name(project, name)?;
        self.concerns(Some(project_name::project(&stored)), &stored);
        Ok(stored)
    }

    /// The stored name of an identity, which has no project if it belongs to the cluster.
    pub(crate) fn identity_name(&self, name: &str) -> Result<String, CodedError> {
        let stored = match (&self.project, Identity::owner_of(name)) {
            (Some(project), None) => format!("{project}/{name}"),
            _ => name.into(),
        };
        let owner = Identity::owner_of(&stored);
        owner.map_or_else(
            || self.require("this request", AccessRole::Admin, None),
            |owner| self.enter(owner),
        )?;
        self.concerns(owner, &stored);
        Ok(stored)
    }

    fn stored_name(&self, project: &str, name: &str) -> Result<String, CodedError> {
        let stored = project_name::qualify(project, name);
        self.enter(project_name::project(&stored)).map(|()| stored)
    }

    /// Checks that the request may name objects of `project`. The error is the same whether or not that exists.
    pub(crate) fn enter(&self, project: &str) -> Result<(), CodedError> {
        self.require("this request", self.role, Some(project))?;
        match self.project.as_deref().filter(|own| *own != project) {
            None => Ok(()),
            Some(own) => Err(CodedError::new(
                ErrorCode::RequestInvalid,
                format!("the request is confined to project {own}, but names another one"),
            )
            .with_fix("choose that project with --project")),
        }
    }

    /// Checks that the caller has the role that the request needs in the whole cluster.
    pub(crate) fn require_in_cluster(&self, action: &'static str) -> Result<(), CodedError> {
        self.require(action, self.role, None)
    }
}
