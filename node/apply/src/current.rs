//! What the cluster has, read with one list for each kind that the files need.

use std::collections::HashMap;

use godwit_proto::api::{
    Guest, Image, Named, Network, Node, Pool, Project, Resource, Rule, SecurityGroup, Volume,
};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::CodedError;

use crate::applier::Applier;
use crate::manifest::{Kind, Object, Spec};
use crate::unused::mentions_groups;

/// The cluster's objects.
#[derive(Default)]
pub(crate) struct Current {
    pub(crate) projects: Index<Project>,
    pub(crate) networks: Index<Network>,
    pub(crate) security_groups: Index<SecurityGroup>,
    pub(crate) rules: Index<Rule>,
    pub(crate) volumes: Index<Volume>,
    pub(crate) vms: Index<Guest>,
    pub(crate) nodes: Index<Named>,
    pub(crate) pools: Index<Pool>,
    pub(crate) images: Index<Image>,
}

/// Objects by name and by ID.
pub(crate) struct Index<T> {
    items: Vec<T>,
    names: HashMap<String, usize>,
    ids: HashMap<String, usize>,
}

/// The ID and the name of an object.
type Keys<T> = fn(&T) -> [&String; 2];

impl Current {
    pub(crate) fn read(applier: &Applier<'_>, objects: &[Object]) -> Result<Self, CodedError> {
        let has = |kind: Kind| objects.iter().any(|object| object.kind == kind);
        let (has_vms, has_volumes) = (has(Kind::Vm), has(Kind::Volume));
        // Daemons from before projects cannot list them.
        let has_projects =
            has(Kind::Project) || objects.iter().any(|object| object.name.contains('/'));
        let has_images = objects
            .iter()
            .any(|object| matches!(&object.spec, Spec::Volume(volume) if volume.image.is_some()));
        let nodes = list::<Node>(applier, has_vms || has_volumes)?.into_iter();
        let nodes = nodes.map(|node| Named {
            id: node.id,
            name: node.name,
        });
        let vms = list::<Guest>(applier, has_vms || has(Kind::SecurityGroup))?;
        let has_groups =
            mentions_groups(objects) || vms.iter().any(|vm| !vm.security_groups.is_empty());
        let projects = list::<Project>(applier, has_projects)?;
        let networks = list::<Network>(applier, has_vms || has(Kind::Network))?;
        let security_groups = list::<SecurityGroup>(applier, has_groups)?;
        let rules = list::<Rule>(applier, has(Kind::Rule))?;
        let volumes = list::<Volume>(applier, has_vms || has_volumes)?;
        let pools = list::<Pool>(applier, has_volumes || has(Kind::Pool))?;
        let images = list::<Image>(applier, has_images)?;
        Ok(Self {
            projects: Index::new(projects, |one| [&one.id, &one.name]),
            networks: Index::new(networks, |one| [&one.id, &one.name]),
            security_groups: Index::new(security_groups, |one| [&one.id, &one.name]),
            rules: Index::new(rules, |one| [&one.id, &one.name]),
            volumes: Index::new(volumes, |one| [&one.id, &one.name]),
            vms: Index::new(vms, |one| [&one.id, &one.name]),
            nodes: Index::new(nodes.collect::<Vec<Named>>(), |one| [&one.id, &one.name]),
            pools: Index::new(pools, |one| [&one.id, &one.name]),
            images: Index::new(images, |one| [&one.id, &one.name]),
        })
    }
}

fn list<T: Resource>(applier: &Applier<'_>, is_needed: bool) -> Result<Vec<T>, CodedError> {
    if !is_needed {
        return Ok(Vec::new());
    }
    let page = applier.fetch(applier.client.list::<T>());
    let page = page.map_err(|error| error.causing(format!("cannot list {}s", T::NOUN)))?;
    Ok(page.items)
}

impl<T> Index<T> {
    pub(crate) fn new(items: Vec<T>, keys: Keys<T>) -> Self {
        let (mut ids, mut names) = (HashMap::new(), HashMap::new());
        for (index, item) in items.iter().enumerate() {
            let [id, name] = keys(item);
            ids.insert(id.clone(), index);
            names.insert(name.clone(), index);
        }
        Self { items, names, ids }
    }

    pub(crate) fn items(&self) -> &[T] {
        &self.items
    }

    pub(crate) fn named(&self, name: &str) -> Option<&T> {
        self.items.get(*self.names.get(name)?)
    }

    /// By ID or by name.
    pub(crate) fn find(&self, reference: &str) -> Option<&T> {
        self.find_in(project_name::DEFAULT, reference)
    }

    /// By ID, or by a name that is in `project` unless it names another.
    pub(crate) fn find_in(&self, project: &str, reference: &str) -> Option<&T> {
        match self.ids.get(reference) {
            Some(index) => self.items.get(*index),
            None => self.named(&project_name::qualify(project, reference)),
        }
    }

    /// The object that a file describes, if it exists.
    pub(crate) fn existing(&self, object: &Object) -> Result<Option<&T>, CodedError> {
        let found = self.named(&object.name);
        // A new name in an exported file could mean either a rename or a copy.
        let by_id = object.id.as_ref().and_then(|id| self.ids.get(id));
        if by_id.is_some_and(|index| Some(index) != self.names.get(&object.name)) {
            let fix = "use its current name, or remove `id` to create another one";
            return Err(object.error("name", "its ID belongs to an object with another name", fix));
        }
        Ok(found)
    }
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        Self {
            items: Vec::new(),
            names: HashMap::new(),
            ids: HashMap::new(),
        }
    }
}
