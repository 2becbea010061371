//! A cluster with the projects `red` and `blue`, for the tests of access control and quotas.

use godwit_proto::cluster::{
    AccessCommand, AccessRole, BackupCommand, Command, CpuChoice, Credential, FailoverPolicy,
    Grant, Guest, GuestCommand, GuestControl, GuestTemplate, Job, Labels, NewGuest, Object,
    ObservedState, Project, Quota, ResourceCommand, Task, Volume, VolumeAttachment,
};
use godwit_proto::id::{
    GuestId, IdentityId, ImageId, JobId, PoolId, ProjectId, Timestamp, VolumeId,
};

use super::replicated::{Cluster, node};
use super::{commands, tasks};
use crate::invariants;
use crate::state::{Refusal, State};

pub(super) const GIB: u64 = 1 << 30;
/// How long identities are valid, in seconds.
pub(super) const VALID_S: u32 = 3600;
const SHARED: PoolId = PoolId::from_bytes([0; 16]);

pub(super) type Outcome = Result<(), Refusal>;

pub(super) fn grant(role: AccessRole, project: &str) -> Grant {
    let project = Some(project.into());
    Grant { role, project }
}

pub(super) struct Teams {
    pub(super) cluster: Cluster,
    /// The author of the next commands.
    pub(super) author: Option<IdentityId>,
    /// The time between two commands, in milliseconds.
    pub(super) step_ms: u64,
}

impl Teams {
    /// One node with a shared pool.
    pub(super) fn new() -> Self {
        let mut cluster = Cluster::new(0);
        cluster.join(1, |report| report.pools = vec![SHARED]);
        cluster.grant(1).unwrap();
        let mut this = Self {
            cluster,
            author: None,
            step_ms: 1,
        };
        for name in ["red", "blue"] {
            this.create_project(name).unwrap();
        }
        this
    }

    pub(super) const fn state(&self) -> &State {
        self.cluster.state()
    }

    pub(super) fn named<T: Object>(&self, name: &str) -> &T {
        self.state().object_named(name).unwrap()
    }

    /// Applies a command. It must keep the invariants, and change nothing if it is rejected.
    pub(super) fn apply(&mut self, command: Command) -> Outcome {
        let before = self.state().clone();
        let now = Timestamp::from_millis(before.now().as_millis() + self.step_ms);
        let mut entry = commands::entry(now, command);
        entry.header.identity = self.author;
        let result = self.cluster.workload.state.try_apply(&entry);
        assert_eq!(invariants::check(self.state()), [], "{entry:?}");
        let is_unchanged = || before.snapshot().unwrap() == self.state().snapshot().unwrap();
        assert!(result.is_ok() || is_unchanged(), "{entry:?}");
        result.map(drop)
    }

    pub(super) fn access(&mut self, command: AccessCommand) -> Outcome {
        self.apply(Command::Access(command))
    }

    pub(super) fn create_project(&mut self, name: &str) -> Outcome {
        self.access(AccessCommand::CreateProject {
            id: ProjectId::from_bytes(self.cluster.new_id()),
            name: name.into(),
            quota: Quota::default(),
        })
    }

    pub(super) fn set_quota(&mut self, project: &str, quota: Quota) -> Outcome {
        let id = self.named::<Project>(project).id;
        self.access(AccessCommand::SetQuota(id, quota))
    }

    /// Creates an identity with a token.
    pub(super) fn identity(&mut self, name: &str, grants: &[Grant]) -> Result<IdentityId, Refusal> {
        let id = self.cluster.new_id();
        let mut digest = [0; 32];
        digest[..16].copy_from_slice(&id);
        let id = IdentityId::from_bytes(id);
        self.access(AccessCommand::CreateIdentity {
            id,
            name: name.into(),
            credential: Credential::Token(digest),
            grants: grants.to_vec(),
            valid_s: VALID_S,
        })?;
        Ok(id)
    }

    pub(super) fn create_volume(&mut self, name: &str, size_bytes: u64) -> Outcome {
        let id = VolumeId::from_bytes(self.cluster.new_id());
        self.apply(commands::create_volume(id, name, SHARED, None, size_bytes))
    }

    pub(super) fn grow(&mut self, name: &str, size_bytes: u64) -> Outcome {
        let id = self.named::<Volume>(name).id;
        let grow = ResourceCommand::GrowVolume { id, size_bytes };
        self.apply(Command::Resource(grow))
    }

    pub(super) fn create_image(&mut self, name: &str, size_bytes: u64) -> Outcome {
        let id = ImageId::from_bytes(self.cluster.new_id());
        self.apply(commands::create_image(id, name, size_bytes, node(1)))
    }

    pub(super) fn disk(&self, volume: &str) -> VolumeAttachment {
        VolumeAttachment {
            id: "disk0".into(),
            volume: self.named::<Volume>(volume).id,
            read_only: false,
        }
    }

    /// A VM with 1 vCPU and 1 GiB of memory, and no NIC.
    pub(super) fn new_vm(&mut self, name: &str, volume: Option<&str>) -> Box<NewGuest> {
        let mut new = Box::new(self.cluster.workload.plain_guest(CpuChoice::Host));
        (new.id, new.name) = (GuestId::from_bytes(self.cluster.new_id()), name.into());
        (new.labels, new.failover) = (Labels::none(), FailoverPolicy::Never);
        let template = &mut new.template;
        (template.vcpus, template.memory_bytes) = (1, GIB);
        template.volumes = Vec::from_iter(volume.map(|volume| self.disk(volume)));
        new
    }

    pub(super) fn create_vm(&mut self, name: &str, volume: Option<&str>) -> Outcome {
        let new = self.new_vm(name, volume);
        self.apply(Command::Guest(GuestCommand::Create(new)))
    }

    pub(super) fn vm(&self, name: &str) -> GuestId {
        self.named::<Guest>(name).id
    }

    pub(super) fn delete_vm(&mut self, name: &str) -> Outcome {
        self.apply(commands::delete(self.vm(name)))
    }

    pub(super) fn start(&mut self, name: &str) -> Outcome {
        let guest = self.vm(name);
        self.apply(commands::start(guest, node(1)))?;
        self.observe(name, ObservedState::Running)
    }

    pub(super) fn observe(&mut self, name: &str, state: ObservedState) -> Outcome {
        let guest = self.vm(name);
        self.cluster.workload.report(guest, state).map(drop)
    }

    pub(super) fn control(&mut self, name: &str, control: GuestControl) -> Outcome {
        self.apply(commands::control(self.vm(name), control))
    }

    /// Changes a stopped VM, or requests a change of a running one.
    pub(super) fn edit(&mut self, name: &str, edit: impl FnOnce(&mut GuestTemplate)) -> Outcome {
        let found = self.named::<Guest>(name);
        let (guest, mut template) = (found.id, found.template.clone());
        let is_running = found.ownership.hosts().next().is_some();
        edit(&mut template);
        if is_running {
            let change = GuestControl::Change {
                wanted: Box::new(template),
                use_reserve: false,
            };
            return self.control(name, change);
        }
        self.apply(commands::update(guest, template))
    }

    pub(super) fn snapshot_task(&self, vm: &str, name: &str) -> Task {
        tasks::snapshot(self.vm(vm), name, false)
    }

    pub(super) fn clone_task(&mut self, vm: &str, name: &str) -> Task {
        let mut new = self.new_vm(name, None);
        let source = self.named::<Guest>(vm);
        new.template = source.template.clone();
        Task::Clone {
            guest: source.id,
            snapshot: None,
            new,
        }
    }

    pub(super) fn queue(&mut self, task: Task) -> Result<JobId, Refusal> {
        let id = JobId::from_bytes(self.cluster.new_id());
        self.backup(BackupCommand::CreateJob(id, Box::new(task)))?;
        Ok(id)
    }

    pub(super) fn begin(&mut self, job: JobId) -> Outcome {
        self.backup(BackupCommand::BeginJob(job, node(1)))
    }

    pub(super) fn finish(&mut self, job: JobId) -> Outcome {
        let volumes = self.state().object::<Job>(job).unwrap().volumes.iter();
        let sizes = volumes
            .map(|id| self.state().volume(*id).unwrap().size_bytes)
            .collect();
        self.apply(commands::finish_job(job, sizes))
    }

    pub(super) fn backup(&mut self, command: BackupCommand) -> Outcome {
        self.apply(Command::Backup(command))
    }
}
