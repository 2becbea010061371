//! Which roles allow a command. What is not listed here needs the administrator of the cluster.

use godwit_proto::cluster::AccessRole::{self, Admin, Operator};
use godwit_proto::cluster::{
    AccessCommand, AddressRange, BackupCommand, ClusterCommand, Command, Credential, Grant, Guest,
    GuestCommand, GuestControl, GuestDetails, GuestOptions, GuestTemplate, GuestTuning, Identity,
    ImageCommand, Labels, MigrationCommand, Network, NetworkAttachment, NewGuest, NicFilter,
    NodeCommand, ObjectRef, PublishedPort, RebalanceCommand, ReplicaChange, ResourceCommand,
    ResourceLimits, RetentionChange, Roll, RollChange, RollCommand, RuleKind, SecurityGroupCommand,
    Task, project_name,
};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::Kernel;
use godwit_proto::id::GuestId;

use crate::state::{Refusal, State};

const THIS: &str = "this request";
const RESERVE: &str = "using the capacity that is reserved for failover";

/// The refusal of an `action` that needs `role` in `project`, or in the cluster.
#[must_use]
pub fn denied(action: &'static str, role: AccessRole, project: Option<&str>) -> Refusal {
    let needed = match project {
        Some(project) => format!(
            "{} in project {}",
            role.name(),
            project.chars().take(80).collect::<String>()
        ),
        None => format!("{} in the cluster", role.name()),
    };
    Refusal::Denied { action, needed }
}

/// The roles of a command's author.
pub(super) struct Author<'a> {
    pub(super) state: &'a State,
    pub(super) grants: &'a [Grant],
}

impl State {
    /// Checks that `grants` allow a command.
    ///
    /// # Errors
    /// [`Refusal::Denied`], or [`Refusal::Busy`] if a member would delay maintenance.
    pub fn authorize(&self, grants: &[Grant], command: &Command) -> Result<(), Refusal> {
        self.check_roles(grants, command)?;
        for step in command.steps().iter().flatten() {
            self.authorize(grants, step)?;
        }
        match Grant::role_in(grants, None) >= Some(Operator) {
            true => Ok(()),
            false => self.check_effects(command),
        }
    }

    pub(super) fn check_roles(&self, grants: &[Grant], command: &Command) -> Result<(), Refusal> {
        let author = Author {
            state: self,
            grants,
        };
        match command {
            Command::Guest(command) => author.guest(command),
            Command::Backup(command) => author.backup(command),
            Command::Access(command) => author.access(command),
            Command::Resource(ResourceCommand::CreateBackupVolume(new)) => {
                author.creates(&new.name)
            }
            Command::Resource(ResourceCommand::CreateVolume { name, .. })
            | Command::Image(ImageCommand::Create { name, .. }) => author.creates(name),
            Command::Resource(
                ResourceCommand::EraseVolume { id }
                | ResourceCommand::GrowVolume { id, .. }
                | ResourceCommand::BeginGrowth { id, .. }
                | ResourceCommand::CancelGrowth { id, .. },
            ) => author.operates(ObjectRef::Volume(*id)),
            Command::Image(ImageCommand::Delete { id } | ImageCommand::SetStartup { id, .. }) => {
                author.operates(ObjectRef::Image(*id))
            }
            Command::SecurityGroup(SecurityGroupCommand::ConfirmOpen(vms)) => vms
                .iter()
                .try_for_each(|vm| author.operates(ObjectRef::Guest(*vm))),
            Command::SecurityGroup(SecurityGroupCommand::Create { name, .. }) => {
                author.creates(name)
            }
            Command::SecurityGroup(
                SecurityGroupCommand::Update { id, .. } | SecurityGroupCommand::Delete(id),
            ) => author.operates(ObjectRef::SecurityGroup(*id)),
            Command::Resource(ResourceCommand::ChangeRetained(id, change)) => match **change {
                RetentionChange::Restore(..) | RetentionChange::Delete => {
                    author.operates(ObjectRef::RetainedCopy(*id))
                }
                _ => author.needs(THIS, Admin, None),
            },
            Command::Replica(command) => match command.change {
                ReplicaChange::SetWanted(_) => author.operates(ObjectRef::Volume(command.volume)),
                ReplicaChange::MovePool(_)
                | ReplicaChange::Scrub
                | ReplicaChange::CancelScrub
                | ReplicaChange::ClearDamage
                | ReplicaChange::Add(_)
                | ReplicaChange::Retire(_) => author.needs(THIS, Operator, None),
                _ => author.needs(THIS, Admin, None),
            },
            // The file would stay in the pool, and no longer count against the quota.
            Command::Resource(ResourceCommand::DeleteVolume { .. }) => {
                author.needs("keeping the file of a deleted volume", Operator, None)
            }
            Command::Resource(
                ResourceCommand::CreateRule { .. } | ResourceCommand::DeleteRule { .. },
            )
            | Command::Migration(
                MigrationCommand::Prepare { .. }
                | MigrationCommand::PrepareWithVolumes { .. }
                | MigrationCommand::PrepareOffline { .. }
                | MigrationCommand::PrepareWithSize { .. }
                | MigrationCommand::PrepareInPlace { .. },
            )
            | Command::Node(
                NodeCommand::Cordon { .. }
                | NodeCommand::OwnCordon { .. }
                | NodeCommand::Uncordon { .. }
                | NodeCommand::Drain { .. }
                | NodeCommand::PrepareDrain { .. },
            )
            | Command::Cluster(
                ClusterCommand::PauseOperation { .. }
                | ClusterCommand::ResumeOperation { .. }
                | ClusterCommand::AbortOperation { .. },
            )
            | Command::Rebalance(
                RebalanceCommand::Start { .. }
                | RebalanceCommand::Pause(_)
                | RebalanceCommand::Resume(_)
                | RebalanceCommand::Abort(_),
            ) => author.needs(THIS, Operator, None),
            Command::Roll(command) if self.has_level_5() && self.upgrades_only_vms(command) => {
                author.needs(THIS, Operator, None)
            }
            _ => author.needs(THIS, Admin, None),
        }
    }

    /// Whether a command starts or aborts an upgrade that restarts no daemon. An operator may upgrade each VM anyway.
    fn upgrades_only_vms(&self, command: &RollCommand) -> bool {
        match &command.change {
            RollChange::Start(options, batches) => options.is_upgrade && batches.is_empty(),
            RollChange::Abort => self
                .object::<Roll>(command.roll)
                .is_some_and(|roll| roll.options.is_upgrade && roll.nodes.is_empty()),
            _ => false,
        }
    }
}

impl Author<'_> {
    fn needs(
        &self,
        action: &'static str,
        role: AccessRole,
        project: Option<&str>,
    ) -> Result<(), Refusal> {
        match Grant::role_in(self.grants, project) >= Some(role) {
            true => Ok(()),
            false => Err(denied(action, role, project)),
        }
    }

    /// What reaches beyond a project is for the operators of the cluster.
    fn shared(&self, is_used: bool, action: &'static str) -> Result<(), Refusal> {
        if is_used {
            self.needs(action, Operator, None)
        } else {
            Ok(())
        }
    }

    fn operates(&self, object: ObjectRef) -> Result<(), Refusal> {
        self.needs(THIS, Operator, self.state.project_of(object))
    }

    fn creates(&self, name: &str) -> Result<(), Refusal> {
        self.needs(THIS, Operator, Some(project_name::project(name)))
    }

    fn guest(&self, command: &GuestCommand) -> Result<(), Refusal> {
        let operates = |guest: &GuestId| self.operates(ObjectRef::Guest(*guest));
        match command {
            GuestCommand::Create(new) => self.new_guest(new, None),
            GuestCommand::Update {
                guest, template, ..
            } => operates(guest).and_then(|()| self.edit(*guest, template)),
            GuestCommand::SetPolicy {
                guest,
                labels,
                options,
                ..
            } => {
                operates(guest)?;
                let known: Vec<_> = self
                    .state
                    .guest(*guest)
                    .into_iter()
                    .flat_map(Guest::published_ports)
                    .collect();
                self.ports(labels, options, &known)?;
                self.rules(labels, options, self.state.guest(*guest))
            }
            GuestCommand::Start {
                guest, use_reserve, ..
            } => operates(guest).and_then(|()| self.shared(*use_reserve, RESERVE)),
            GuestCommand::Stop { guest, .. }
            | GuestCommand::StopWithin { guest, .. }
            | GuestCommand::Delete { guest, .. } => operates(guest),
            // The standby is part of the failover policy, and counts against the quota.
            GuestCommand::Tune { guest, tuning, .. }
                if self.state.guest(*guest).is_some_and(|vm| {
                    let wants_standby = !vm.tuning.wants_standby;
                    **tuning
                        == GuestTuning {
                            wants_standby,
                            ..vm.tuning
                        }
                }) =>
            {
                operates(guest)
            }
            GuestCommand::Tune { .. } => self.needs(THIS, Operator, None),
            // Each step is checked too.
            GuestCommand::Configure { guest, .. } => operates(guest),
            GuestCommand::Control { guest, control, .. } => match &**control {
                GuestControl::Pause
                | GuestControl::Resume
                | GuestControl::Reboot
                | GuestControl::Rename(_)
                | GuestControl::Rescue(_)
                | GuestControl::Protect(_) => operates(guest),
                GuestControl::Describe(details) => {
                    operates(guest)?;
                    self.details(details, self.state.guest(*guest).map(|vm| &vm.details))
                }
                GuestControl::Change {
                    wanted,
                    use_reserve,
                } => {
                    operates(guest)?;
                    let grows = self.templates(*guest).all(|now| wanted.vcpus > now.vcpus)
                        || self
                            .templates(*guest)
                            .all(|now| wanted.memory_bytes > now.memory_bytes);
                    self.shared(*use_reserve && grows, RESERVE)?;
                    self.edit(*guest, wanted)
                }
                GuestControl::Report(_)
                | GuestControl::Progress(..)
                | GuestControl::Park(_)
                | GuestControl::Standby(_)
                | GuestControl::UseVolume(..) => self.needs(THIS, Admin, None),
            },
            GuestCommand::Report(_)
            | GuestCommand::FailOver { .. }
            | GuestCommand::Release { .. } => self.needs(THIS, Admin, None),
        }
    }

    /// A VM's configuration, and its pending one.
    fn templates(&self, guest: GuestId) -> impl Iterator<Item = &GuestTemplate> {
        self.state.guest(guest).into_iter().flat_map(|guest| {
            let pending = guest
                .controls
                .change
                .iter()
                .map(|change| -> &GuestTemplate { &change.wanted });
            std::iter::once(&guest.template).chain(pending)
        })
    }

    fn edit(&self, guest: GuestId, wanted: &GuestTemplate) -> Result<(), Refusal> {
        self.template(wanted, &self.templates(guest).collect::<Vec<_>>())
    }

    /// A clone may boot from the same host files as its `original`.
    pub(super) fn new_guest(
        &self,
        new: &NewGuest,
        original: Option<GuestId>,
    ) -> Result<(), Refusal> {
        self.creates(&new.name)?;
        let GuestTuning {
            pinned,
            start_priority,
            limits,
            wants_standby: _,
        } = new.tuning;
        self.shared(
            pinned || start_priority.is_some(),
            "pinning a VM or setting its start priority",
        )?;
        self.ports(&new.labels, &new.options, &[])?;
        self.details(&new.details, None)?;
        self.rules(&new.labels, &new.options, None)?;
        self.shared(
            limits.cpu_weight > ResourceLimits::DEFAULT_CPU_WEIGHT,
            "raising a VM's CPU weight",
        )?;
        let original = original
            .and_then(|id| self.state.guest(id))
            .filter(|_| self.state.has_level_4());
        let given = original.map(|vm| GuestTemplate {
            networks: Vec::new(),
            ..vm.template.clone()
        });
        self.template(&new.template, given.as_ref().as_slice())
    }

    fn details(&self, wanted: &GuestDetails, known: Option<&GuestDetails>) -> Result<(), Refusal> {
        let is_known = |port| known.is_some_and(|known| known.ports.contains(port));
        self.shared(
            !wanted.ports.iter().all(is_known),
            "publishing a port of the host",
        )?;
        let is_new =
            wanted.address.is_some() && wanted.address != known.and_then(|known| known.address);
        let range = self.state.settings().address_range.parse::<AddressRange>();
        self.shared(
            is_new && range.unwrap_or_default().is_empty(),
            "assigning a LAN address while the cluster has no address range",
        )
    }

    fn ports(
        &self,
        labels: &Labels,
        options: &GuestOptions,
        known: &[PublishedPort],
    ) -> Result<(), Refusal> {
        let spelled = labels
            .iter()
            .filter_map(|(key, value)| PublishedPort::from_label(key, value));
        let mut ports = options.ports.iter().copied().chain(spelled);
        self.shared(
            ports.any(|port| !known.contains(&port)),
            "publishing a port of the host",
        )
    }

    /// A rule selects VMs of all projects, so joining one can keep the VMs of others from starting.
    fn rules(
        &self,
        labels: &Labels,
        options: &GuestOptions,
        before: Option<&Guest>,
    ) -> Result<(), Refusal> {
        let labels = options.with_labels(labels);
        let mut joined = self.state.rules().filter(|rule| {
            labels.matches(&rule.guests)
                && !before.is_some_and(|guest| guest.labels().matches(&rule.guests))
        });
        self.shared(
            joined.any(|rule| !matches!(rule.kind, RuleKind::NodeAffinity { .. })),
            "using the labels of an affinity rule",
        )
    }

    /// What an operator of the cluster has given to a VM, which is in `known`, may stay.
    fn template(&self, wanted: &GuestTemplate, known: &[&GuestTemplate]) -> Result<(), Refusal> {
        let boot = &wanted.boot;
        let names_file = boot.initrd.is_some()
            || matches!(wanted.firmware, Some(Firmware::File(_)))
            || match &boot.kernel {
                Kernel::BuiltIn => false,
                Kernel::File(path) => path != Kernel::FIRST_DISK,
                _ => true,
            };
        let is_known = known
            .iter()
            .any(|now| (&now.boot, &now.firmware) == (boot, &wanted.firmware));
        self.shared(names_file && !is_known, "using a file of the host")?;
        for nic in &wanted.networks {
            let mut given = known.iter().flat_map(|now| &now.networks);
            if given.any(|old| old == nic || self.state.has_level_4() && is_tightened(old, nic)) {
                continue;
            }
            self.shared(!self.state.is_nat(nic), "using a bridged network")?;
            self.shared(
                nic.mac.starts_with(&Network::HOST_MAC_PREFIX),
                "using the MAC address of a node",
            )?;
            self.shared(
                nic.filter
                    != NicFilter {
                        anti_spoofing: true,
                        host_isolation: true,
                    },
                "turning off a NIC's filter",
            )?;
        }
        Ok(())
    }

    fn backup(&self, command: &BackupCommand) -> Result<(), Refusal> {
        match command {
            BackupCommand::DeleteSnapshot(id) => self.operates(ObjectRef::Snapshot(*id)),
            BackupCommand::AnnounceDeletion { backup, .. } => {
                self.needs(THIS, Admin, Some(project_name::project(&backup.vm)))
            }
            BackupCommand::ChangeLastBackup(change) => self.needs(
                THIS,
                Admin,
                self.state.project_of(ObjectRef::Guest(change.guest)),
            ),
            BackupCommand::CancelJob(id) => self.operates(ObjectRef::Job(*id)),
            BackupCommand::CreateJob(_, task) => {
                task.guest()
                    .map_or(Ok(()), |guest| self.operates(ObjectRef::Guest(guest)))?;
                task.new_guest()
                    .map_or(Ok(()), |new| self.new_guest(new, task.guest()))?;
                match &**task {
                    Task::Template { image, .. } => self.creates(image),
                    Task::Repair { .. }
                    | Task::Prune {
                        is_forced: true, ..
                    } => self.needs(THIS, Admin, None),
                    Task::Verify { .. } | Task::Prune { .. } => self.needs(THIS, Operator, None),
                    // The project of a backup is in its repository, so only the API can check it.
                    Task::Restore { .. } | Task::BootTest(_) => Ok(()),
                    Task::RestoreInPlace { guest, restore } => self.edit(*guest, &restore.template),
                    Task::Snapshot { .. }
                    | Task::Rollback { .. }
                    | Task::Clone { .. }
                    | Task::Backup { .. } => Ok(()),
                }
            }
            _ => self.needs(THIS, Admin, None),
        }
    }

    fn access(&self, command: &AccessCommand) -> Result<(), Refusal> {
        let project = match command {
            // An identity for a client's name would take that client's rights, and one for a provider's user that user's login.
            AccessCommand::CreateIdentity {
                credential: Credential::ClientName(_) | Credential::Oidc(_),
                ..
            } => None,
            AccessCommand::CreateIdentity { name, .. } => Identity::owner_of(name),
            AccessCommand::SetGrants(id, _)
            | AccessCommand::Revoke(id)
            | AccessCommand::DeleteIdentity(id) => self.state.project_of(ObjectRef::Identity(*id)),
            AccessCommand::CreateProject { .. }
            | AccessCommand::SetQuota(..)
            | AccessCommand::DeleteProject(_) => None,
        };
        self.needs(THIS, Admin, project)
    }
}

/// Whether `new` is the NIC `old` with at least its filters.
fn is_tightened(old: &NetworkAttachment, new: &NetworkAttachment) -> bool {
    (&old.id, old.network, old.mac) == (&new.id, new.network, new.mac)
        && (new.filter.anti_spoofing || !old.filter.anti_spoofing)
        && (new.filter.host_isolation || !old.filter.host_isolation)
}
