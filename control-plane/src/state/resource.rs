//! Commands that concern pools, volumes, networks and placement rules.

use godwit_proto::cluster::{
    BackupSchedule, BackupTarget, Identity, Job, Labels, Meta, Network, Node, Object, ObjectRef,
    PlacementRule, Pool, PoolKind, Project, Rebalance, Replication, ResourceCommand, Resources,
    RuleKind, SecurityGroup, Strength, VmSnapshot, Volume, VolumeOrigin,
};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{GuestId, NodeId, PoolId, RuleId, VolumeId};

use super::table::{AnyTable, Table};
use super::{Context, Refusal, State, check};

/// An empty table for each kind that has no field in [`State`]. A new kind goes last, which is its place in a snapshot.
pub(super) fn other_tables() -> Vec<Box<dyn AnyTable>> {
    vec![
        Box::new(Table::<PlacementRule>::new()),
        Box::new(Table::<Rebalance>::new()),
        Box::new(Table::<BackupTarget>::new()),
        Box::new(Table::<BackupSchedule>::new()),
        Box::new(Table::<VmSnapshot>::new()),
        Box::new(Table::<Job>::new()),
        Box::new(Table::<Project>::new()),
        Box::new(Table::<Identity>::new()),
        Box::new(Table::<SecurityGroup>::new()),
        Box::new(Table::<godwit_proto::cluster::OperationRecord>::new()),
        Box::new(Table::<godwit_proto::cluster::Roll>::new()),
        Box::new(Table::<godwit_proto::cluster::RetainedCopy>::new()),
        Box::new(Table::<godwit_proto::cluster::Receiver>::new()),
    ]
}

/// Checks whether a name is valid for a volume, before much work is done for it.
///
/// # Errors
/// A name that every cluster would refuse.
pub fn check_volume_name(name: &str) -> Result<(), CodedError> {
    check::name_in_project("volume name", name).map_err(|refusal| refusal.to_coded_error())
}

impl State {
    pub(super) fn apply_resource(
        &mut self,
        context: &Context<'_>,
        command: &ResourceCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            ResourceCommand::CreatePool {
                id,
                name,
                kind,
                path,
            } => self.create_pool(context, *id, name, *kind, path),
            ResourceCommand::ChangePool(id, change) => self.change_pool(context, *id, change),
            ResourceCommand::DeletePool { id } => self.delete_pool(context, *id),
            ResourceCommand::CreateRbdPool { id, name, rbd } => {
                self.create_rbd_pool(context, *id, name, rbd)
            }
            ResourceCommand::UpdateRbdPool { id, rbd } => self.update_rbd_pool(context, *id, rbd),
            ResourceCommand::GrowVolume { id, size_bytes } => {
                self.grow_volume(context, *id, *size_bytes)
            }
            ResourceCommand::BeginGrowth { id, size_bytes } => {
                self.begin_growth(context, *id, *size_bytes)
            }
            ResourceCommand::CancelGrowth { id, began } => self.cancel_growth(context, *id, *began),
            ResourceCommand::ChangeNetwork(id, settings) => {
                self.change_network(context, *id, &settings.0, settings.1)
            }
            ResourceCommand::CreateBackupVolume(new) => self.create_backup_volume(context, new),
            ResourceCommand::EndGrowth(report) => self.end_growth(context, report),
            ResourceCommand::CreateVolume {
                id,
                name,
                pool,
                node,
                size_bytes,
                content,
                replicas,
                image,
            } => {
                if *replicas > 0 {
                    self.check_replica_count(*pool, *replicas)?;
                }
                let meta = new_meta(context, name);
                let mut replication = node.filter(|_| *replicas > 0).map(|node| Replication {
                    origin: image.map(VolumeOrigin::Image),
                    ..Replication::new(node, *pool, *replicas, context.now)
                });
                // A single replica needs a writer to keep the digests of its image (DIG-02).
                if let Some(found) = replication
                    .as_mut()
                    .filter(|found| found.is_single() && image.is_some() && self.has_level_5())
                {
                    found.add_metadata();
                }
                let volume = Volume {
                    id: *id,
                    meta,
                    pool: *pool,
                    node: *node,
                    size_bytes: *size_bytes,
                    attached: None,
                    growth: None,
                    erasing: false,
                    content: *content,
                    replication: replication.map(Box::new),
                    holder: None,
                    inherited_id: None,
                    restored_from: None,
                    backup: None,
                    sharing: Vec::new(),
                };
                self.create_volume(context, volume)
            }
            ResourceCommand::EraseVolume { id } => self.erase_volume(context, *id),
            ResourceCommand::DeleteVolume { id } => self.delete_volume(context, *id),
            ResourceCommand::CreateNetwork {
                id,
                name,
                bridge,
                subnet,
                vlan,
                nat,
            } => {
                let network = Network {
                    id: *id,
                    meta: new_meta(context, name),
                    bridge: bridge.clone(),
                    subnet: subnet.clone(),
                    vlan: *vlan,
                    nat: *nat,
                };
                self.create_network(context, network)
            }
            ResourceCommand::SetNetworkMtu(id, mtu) => self.set_network_mtu(context, *id, *mtu),
            ResourceCommand::LimitAddresses(id, limit) => {
                self.change_limits(context, *id, |project| project.address_limit = *limit)
            }
            ResourceCommand::DeleteNetwork { id } => self.delete_network(context, *id),
            ResourceCommand::CreateRule {
                id,
                name,
                guests,
                kind,
                strength,
            } => {
                let meta = new_meta(context, name);
                let rule = PlacementRule {
                    id: *id,
                    meta,
                    guests: guests.clone(),
                    kind: kind.clone(),
                    strength: *strength,
                };
                self.create_rule(context, &rule)
            }
            ResourceCommand::ChangeRetained(id, change) => {
                self.change_retained(context, *id, change)
            }
            ResourceCommand::DeleteRule { id } => self.delete_rule(context, *id),
        }
    }

    fn create_pool(
        &mut self,
        context: &Context<'_>,
        id: PoolId,
        name: &str,
        kind: PoolKind,
        path: &str,
    ) -> Result<ObjectRef, Refusal> {
        check::name("pool name", name)?;
        check::filled("path", path)?;
        if kind == PoolKind::Rbd {
            return Err(Refusal::invalid("kind", "requires a Ceph configuration"));
        }
        let pool = Pool {
            id,
            meta: new_meta(context, name),
            kind,
            path: path.into(),
            rbd: None,
            options: Default::default(),
        };
        self.create_object(context, pool)
    }

    fn delete_pool(&mut self, context: &Context<'_>, id: PoolId) -> Result<ObjectRef, Refusal> {
        self.pools.want(id)?;
        let object = ObjectRef::Pool(id);
        let uses = |volume: &&Volume| {
            let mut replicas = volume
                .replication
                .iter()
                .flat_map(|found| found.replicas.iter().chain(&found.removed));
            volume.pool == id
                || replicas.any(|replica| replica.pool == id)
                || volume.mirrored().is_some_and(|found| found.pool == id)
        };
        if let Some(volume) = self.volumes.iter().find(uses) {
            return Err(self.in_use(object, format!("volume {}", volume.meta.name)));
        }
        self.strip_nodes(context, |node| {
            let before = node.pools.len() + node.pool_reports.len();
            node.pools.retain(|pool| *pool != id);
            node.pool_reports.retain(|(pool, _)| *pool != id);
            node.pools.len() + node.pool_reports.len() != before
        });
        self.abandon_retained(context, |copy| copy.pool == id);
        self.delete_object::<Pool>(context, id)
    }

    /// Checks whether a volume could be created now, before its content is made.
    ///
    /// # Errors
    /// The refusal of [`ResourceCommand::CreateVolume`].
    pub fn check_new_volume(&self, volume: &Volume) -> Result<(), Refusal> {
        let name = &volume.meta.name;
        check::name_in_project("volume name", name)?;
        self.volumes.check_new(volume.id, name)?;
        self.check_quota(name, Resources::disk(volume.size_bytes))?;
        check::volume_size(volume.size_bytes)?;
        let pool = self.pools.want(volume.pool)?;
        match (pool.kind, volume.node) {
            (PoolKind::Shared, None) => {}
            (PoolKind::Rbd, None) => super::rbd::check_size(volume.size_bytes)?,
            (PoolKind::Shared | PoolKind::Rbd, Some(_)) => {
                let problem = format!("must not be specified: pool {} is shared", pool.meta.name);
                return Err(Refusal::invalid("node", problem));
            }
            (PoolKind::Local, None) => {
                let problem = format!("must be specified: pool {} is local", pool.meta.name);
                return Err(Refusal::invalid("node", problem));
            }
            (PoolKind::Local, Some(node)) => {
                self.check_not_witness(node)?;
                let node = self.nodes.want(node)?;
                if !node.pools.contains(&pool.id) {
                    let (node, pool) = (&node.meta.name, &pool.meta.name);
                    let problem = format!("{node} has no access to pool {pool}");
                    return Err(Refusal::invalid("node", problem));
                }
            }
        }
        Ok(())
    }

    fn create_volume(
        &mut self,
        context: &Context<'_>,
        volume: Volume,
    ) -> Result<ObjectRef, Refusal> {
        self.check_new_volume(&volume)?;
        self.create_object(context, volume)
    }

    pub(super) fn erase_volume(
        &mut self,
        context: &Context<'_>,
        id: VolumeId,
    ) -> Result<ObjectRef, Refusal> {
        let mut volume = self.want_free(id)?;
        let object = ObjectRef::Volume(id);
        if !volume.erasing {
            self.delete_retained(context, |copy| copy.volume == volume.public_id());
            volume.erasing = true;
            volume.meta.revision = context.revision;
            volume.meta.generation = volume.meta.generation.next();
            let message = format!("deleting the file of volume {}", volume.meta.name);
            let replication = volume.mirrored().cloned();
            self.volumes.put(volume);
            match replication {
                Some(replication) => self.put_replication(context, id, replication),
                None => self.changed(context, object),
            }
            self.updated(context, object, message);
        }
        Ok(object)
    }

    pub(super) fn delete_volume(
        &mut self,
        context: &Context<'_>,
        id: VolumeId,
    ) -> Result<ObjectRef, Refusal> {
        let volume = self.want_free(id)?;
        let replicas = volume
            .mirrored()
            .into_iter()
            .flat_map(|found| found.replicas.iter().chain(&found.removed));
        let nodes: Vec<NodeId> = replicas
            .map(|replica| replica.node)
            .chain(volume.node)
            .filter(|node| self.node(*node).is_some())
            .collect();
        self.delete_leftovers(context, &volume);
        let object = self.delete_object::<Volume>(context, id)?;
        for node in &nodes {
            self.index.tell(*node, context.revision);
        }
        self.end_drains(context, &nodes);
        Ok(object)
    }

    /// A volume that no VM, snapshot or job uses.
    fn want_free(&self, id: VolumeId) -> Result<Volume, Refusal> {
        let volume = self.volumes.want(id)?;
        match volume.attached.map(ObjectRef::Guest).or(volume.holder) {
            None => Ok(volume.clone()),
            Some(user) => Err(self.in_use(ObjectRef::Volume(id), self.called(user))),
        }
    }

    /// Records which guest a volume is attached to.
    pub(super) fn set_attached(
        &mut self,
        context: &Context<'_>,
        id: VolumeId,
        guest: Option<GuestId>,
    ) {
        if let Some(mut volume) = self.volumes.find(id).cloned() {
            volume.attached = guest;
            volume.meta.revision = context.revision;
            volume.meta.generation = volume.meta.generation.next();
            self.changed(context, ObjectRef::Volume(id));
            self.volumes.put(volume);
        }
    }

    /// Applies `strip` to all nodes, and stores those for which it returns true.
    pub(super) fn strip_nodes(&mut self, context: &Context<'_>, strip: impl Fn(&mut Node) -> bool) {
        let nodes: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        for id in nodes {
            if let Some(mut node) = self.nodes.find(id).cloned()
                && strip(&mut node)
            {
                self.put_node(context, node);
            }
        }
    }

    fn create_rule(
        &mut self,
        context: &Context<'_>,
        rule: &PlacementRule,
    ) -> Result<ObjectRef, Refusal> {
        check::name("rule name", &rule.meta.name)?;
        check_selector("guests", &rule.guests)?;
        if let RuleKind::NodeAffinity { nodes } = &rule.kind {
            check_selector("nodes", nodes)?;
        }
        if let Strength::Preferred { weight } = rule.strength
            && !(1..=100).contains(&weight)
        {
            return Err(Refusal::invalid("weight", "must be 1 to 100"));
        }
        let object = self.create_object(context, rule.clone())?;
        let inventory = &mut self.index.inventory;
        inventory.add_rule(rule, self.guests.iter());
        Ok(object)
    }

    fn delete_rule(&mut self, context: &Context<'_>, id: RuleId) -> Result<ObjectRef, Refusal> {
        let object = self.delete_object::<PlacementRule>(context, id)?;
        self.index.inventory.remove_rule(id);
        Ok(object)
    }
}

fn check_selector(field: &str, selector: &Labels) -> Result<(), Refusal> {
    match selector.is_empty() {
        true => Err(Refusal::invalid(
            field,
            "must be selected by at least one label",
        )),
        false => check::labels(field, selector),
    }
}

pub(super) fn new_meta(context: &Context<'_>, name: &str) -> Meta {
    Meta {
        name: name.into(),
        revision: context.revision,
        generation: godwit_proto::id::Generation::new(1),
        created: context.now,
        ..Meta::default()
    }
}
