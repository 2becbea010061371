//! Plans the creation or the change of a volume.

use godwit_proto::api::{CreateGuest, CreateVolume, MAX_BODY_BYTES, Pool, PoolKind, Seed, Volume};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::CodedError;
use serde_json::json;

use crate::change::{Change, Placement, Step};
use crate::manifest::{Kind, Object, Spec, VolumeSpec};
use crate::plan::Context;
use crate::unused::exported_replicas;

/// The pool that a new cluster has.
pub(crate) const DEFAULT: &str = "default";
const SECTOR_BYTES: u64 = 512;

/// The VM that a file gives a volume to.
pub(crate) struct Owner {
    /// The VM's position in the files.
    pub(crate) position: usize,
    /// The name of the node that has the VM's local disks, or will. Otherwise the scheduler is asked about `request`.
    pub(crate) node: Option<String>,
    pub(crate) request: CreateGuest,
}

pub(crate) fn plan<'a>(
    context: &Context<'_>,
    object: &'a Object,
    spec: &VolumeSpec,
    owner: Option<&Owner>,
) -> Result<Change<'a>, CodedError> {
    if spec
        .size_bytes
        .is_some_and(|size| size == 0 || !size.is_multiple_of(SECTOR_BYTES))
    {
        let text = "its size must be a nonzero multiple of 512 bytes";
        return Err(object.error("size_bytes", text, "add a unit, as in 20G"));
    }
    match context.current.volumes.existing(object)? {
        Some(volume) => update(object, spec, volume),
        None => create(context, object, spec, owner),
    }
}

/// `image`, `seed` and `node` apply only to a new volume: its guest changes the content, and migrations change the node.
fn update<'a>(
    object: &'a Object,
    spec: &VolumeSpec,
    volume: &Volume,
) -> Result<Change<'a>, CodedError> {
    if volume.deleting {
        return Err(object.error("name", "it is being deleted", "wait until it is gone"));
    }
    let replication = volume.replication.as_ref();
    let moving_to = replication.and_then(|replication| replication.moving_to.as_ref());
    let mut pools = moving_to.into_iter().chain([&volume.pool]);
    if let Some(wanted) = &spec.pool
        && !pools.any(|pool| pool.name == *wanted || pool.id == *wanted)
    {
        let text = format!(
            "pool cannot be changed from {} to {wanted}",
            volume.pool.name
        );
        return Err(object.error("pool", &text, "move it with `godwit volume move` first"));
    }
    let mut change = Change::update(object, &volume.id);
    if let Some(size) = change.compare("size_bytes", spec.size_bytes, &volume.size_bytes) {
        if size < volume.size_bytes {
            let text = format!(
                "it cannot shrink from {} to {size} bytes",
                volume.size_bytes
            );
            return Err(object.error("size_bytes", &text, "use the current size, or omit it"));
        }
        let vm = volume.attached.as_ref().map(|vm| vm.id.clone());
        change.steps.push(Step::Grow(size, vm));
    }
    let now = replication.map_or(1, |replication| replication.wanted);
    if let Some(replicas) = change.compare("replicas", spec.replicas, &now) {
        if volume.node.is_none() {
            return Err(only_local(object, "replicas"));
        }
        change.steps.push(Step::SetReplicas(replicas));
    }
    Ok(change)
}

fn create<'a>(
    context: &Context<'_>,
    object: &'a Object,
    spec: &VolumeSpec,
    owner: Option<&Owner>,
) -> Result<Change<'a>, CodedError> {
    let named = spec.pool.as_deref().unwrap_or(DEFAULT);
    let new = context
        .declared(Kind::Pool, named)
        .filter(|_| context.current.pools.named(named).is_none());
    let (pool, kind, nodes) = match new.map(|pool| &pool.spec) {
        Some(Spec::Pool(new)) => (
            named,
            new.kind.unwrap_or(PoolKind::Local),
            context.current.nodes.items(),
        ),
        _ => pool(context, object, spec).map(|pool| (&*pool.name, pool.kind, &*pool.nodes))?,
    };
    let mut request = CreateVolume {
        image: content(context, object, spec)?,
        seed: spec.seed.clone(),
        replicas: spec
            .replicas
            .or_else(|| exported_replicas(context.current, object, spec))
            .filter(|replicas| *replicas > 1),
        ..CreateVolume::new(&object.name, pool, spec.size_bytes.unwrap_or(0))
    };
    let own_node = context.node(object, spec.node.as_deref())?;
    let vm_node = owner.and_then(|owner| owner.node.clone());
    let placement = match (kind, own_node, vm_node) {
        (PoolKind::Local, Some(own), Some(other)) if own != other => {
            let text = format!("it would be on node {own}, and its VM on node {other}");
            return Err(object.error("node", &text, "omit the volume's node"));
        }
        (PoolKind::Local, None, None) => match owner {
            Some(owner) => Placement::ForVm(Box::new(owner.request.clone()), nodes.to_vec()),
            None => Placement::Here,
        },
        (PoolKind::Local, own, other) => {
            request.node = own.or(other);
            Placement::Given
        }
        (_, Some(_), _) => return Err(only_local(object, "node")),
        _ if request.replicas.is_some() => return Err(only_local(object, "replicas")),
        _ => Placement::Given,
    };
    if json!(request).to_string().len() > MAX_BODY_BYTES {
        let text =
            format!("its seed is larger than the {MAX_BODY_BYTES} bytes that the API accepts");
        return Err(object.error("seed", &text, "have the guest download the user data"));
    }
    Ok(Change::creation(
        object,
        Step::CreateVolume(Box::new(request), placement),
    ))
}

/// The pool that is named, or else the one named `default`, or the only one.
fn pool<'a>(
    context: &Context<'a>,
    object: &Object,
    spec: &VolumeSpec,
) -> Result<&'a Pool, CodedError> {
    let pools = &context.current.pools;
    match (spec.pool.as_deref(), pools.items()) {
        (None, [only]) => Ok(only),
        (named, _) => {
            let name = named.unwrap_or(DEFAULT);
            let fix = "set `pool` to one from `godwit pool list`";
            pools
                .find(name)
                .ok_or_else(|| object.error("pool", &format!("there is no pool {name:?}"), fix))
        }
    }
}

/// Checks what a new volume will contain, and returns the ID of its image.
fn content(
    context: &Context<'_>,
    object: &Object,
    spec: &VolumeSpec,
) -> Result<Option<String>, CodedError> {
    match (&spec.image, &spec.seed, spec.size_bytes) {
        (None, None, Some(_)) => Ok(None),
        (None, None, None) => {
            Err(object.error("name", "a new volume needs size, image or seed", "add one"))
        }
        (None, Some(seed), None) => check_seed(object, seed).map(|()| None),
        (_, Some(_), _) => {
            let text = "a volume with a seed has neither an image nor a size";
            Err(object.error("seed", text, "use a separate volume for the seed"))
        }
        (Some(name), None, size) => {
            let project = project_name::project(&object.name);
            let Some(image) = context.current.images.find_in(project, name) else {
                let text = format!("there is no image {name:?} in project {project}");
                return Err(object.error("image", &text, "import it with `godwit image import`"));
            };
            if size.is_some_and(|size| size < image.size_bytes) {
                let text = format!("it would be smaller than image {}", image.name);
                return Err(object.error("size_bytes", &text, "increase or omit the size"));
            }
            Ok(Some(image.id.clone()))
        }
    }
}

fn check_seed(object: &Object, seed: &Seed) -> Result<(), CodedError> {
    let hostname = seed.hostname.as_deref();
    let content = godwit_image::Seed {
        hostname: hostname.unwrap_or(project_name::local(&object.name)).into(),
        ssh_keys: seed.ssh_keys.clone(),
        password: seed.password.clone(),
        user_data: seed.user_data.clone().map(String::into_bytes),
        network_config: seed.network_config.clone(),
        provisioner: seed.provisioner,
        ..godwit_image::Seed::default()
    };
    content.check().map(drop).map_err(|error| {
        CodedError::from(error).causing(format!("{}: {}", object.place("seed"), object.title()))
    })
}

fn only_local(object: &Object, field: &str) -> CodedError {
    object.error(
        field,
        &format!("only a volume in a local pool has `{field}`"),
        "remove the field",
    )
}
