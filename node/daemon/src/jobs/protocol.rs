//! The messages between the daemon and a worker, each a line of JSON. Both are the same binary.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use godwit_backup::{Id, Location, MasterKey};
use godwit_guest::guest_process::changes::Changes;
use godwit_guest::guest_process::client::ClientError;
use godwit_proto::api::{Failure, FileSearch, JobProgress, VmDefinition};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::VolumeId;
use godwit_storage::VolumeFile;
use serde::{Deserialize, Serialize};

/// From this amount of data on, the user learns why it was copied and not shared.
pub(super) const SLOW_COPY_BYTES: u64 = 32 << 20;

/// The first message to a worker.
#[derive(Serialize, Deserialize)]
pub(super) enum Order {
    /// Open or create a repository. The result is its ID and its key.
    Connect(Location, String),
    /// Only open a repository.
    Check(Access),
    /// The result is a `BackupList`.
    List(Access),
    /// The result is a `VmDefinition`.
    Describe(Access, Id),
    /// Write files to standard output. The result is an `Option` of the `Failure` of the file system reader.
    Files(Access, Id, FileSearch),
    Forget(Access, Id),
    /// With the password.
    RepairKeys(Access, String),
    /// The result of this and the following orders is an [`Outcome`].
    Backup(Access, Disks, Box<BackupOrder>),
    /// With the file of each output, and whether to continue past damage.
    Restore(Access, Id, Vec<(String, Output)>, bool),
    /// Serve a file of a backup on the FUSE device that is standard output, until its last user has closed it. The result comes
    /// first, and the worker outlives the daemon.
    Present {
        /// Or why there is none. All reads fail then.
        access: Result<Access, String>,
        backup: Id,
        file: String,
        size_bytes: u64,
        status_path: std::path::PathBuf,
    },
    Verify {
        access: Access,
        vm: Option<String>,
        backup: Option<Id>,
    },
    Prune {
        access: Access,
        is_forced: bool,
    },
    Repair {
        access: Access,
        /// The repository's ID.
        id: Id,
        accepts_loss: bool,
    },
    /// Copy each disk to an output, and the memory to one more if there is one.
    Copy {
        disks: Disks,
        outputs: Vec<Output>,
        identity: Option<Identity>,
        purpose: CopyPurpose,
    },
    /// Write the disk with this index to standard output.
    Export(Disks, usize),
    /// Copy the disk with this index to the file of an image, and inspect that.
    Template(Disks, usize, VolumeFile),
}

/// What the outputs of an [`Order::Copy`] are for.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CopyPurpose {
    /// No VM reads them, so shared blocks are verified only when they are copied again.
    Snapshot,
    /// They replace the disks of a VM, which may free space.
    Rollback,
    Clone,
}

/// How to open a repository.
#[derive(Serialize, Deserialize)]
pub(super) struct Access {
    pub(super) location: Location,
    pub(super) key: MasterKey,
    /// Whether every node knows the catalog (BAK-33).
    pub(super) writes_catalog: bool,
}

/// The disks of a VM or a snapshot.
#[derive(Serialize, Deserialize)]
pub(super) struct Disks {
    /// The socket of the VM's process, if it has one.
    pub(super) socket: Option<PathBuf>,
    /// The ID and the file of each disk.
    pub(super) files: Vec<(String, VolumeFile)>,
    /// A directory on this node for the scratch files of disks that are not in a local pool.
    pub(super) scratch: PathBuf,
}

/// A volume to fill.
#[derive(Serialize, Deserialize)]
pub(super) struct Output {
    pub(super) file: VolumeFile,
    /// The space that it needs, if that is known.
    pub(super) data_bytes: u64,
}

/// What makes a clone a new machine to cloud-init.
#[derive(Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) instance_id: String,
    pub(super) hostname: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct BackupOrder {
    pub(super) vm_id: String,
    pub(super) project_id: Option<String>,
    pub(super) cluster: godwit_proto::api::Named,
    /// The revision at which the attempt began.
    pub(super) sequence: u64,
    /// Without the sizes of the disks.
    pub(super) definition: VmDefinition,
    /// The chain of the backups that can be the parent.
    pub(super) chain: Option<String>,
    pub(super) full: bool,
    pub(super) schedule: Option<Retain>,
}

/// The schedule of a backup.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Retain {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) keep: [u32; 6],
    pub(super) time_zone: String,
}

/// A message from a worker.
#[derive(Serialize, Deserialize)]
pub(super) enum Report {
    Progress(JobProgress),
    Question(Question),
    Done(serde_json::Value),
    Failed(JobError),
}

/// What only the daemon knows.
#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    /// What has changed since the backup with this point? The answer is an `Option` of [`KnownChanges`].
    ChangesSince(String),
    /// The server has rejected the credentials. The answer is an `Option` of the target's current `Location`.
    Location,
    /// The disks are read, from the capture with this number. The answer is an `Option` of the backup's point. There is no
    /// answer if what was read is not valid.
    MayCommit(Option<u32>),
    /// The disks are captured, so the other nodes can clone their replicas. The answer has the indexes of the disks for which
    /// one has done so.
    ShareBlocks,
    /// The disks are captured, so create the RBD image of the output for this one. The answer is `None` if the image is a clone of
    /// the disk, or else the reason why it is blank.
    CloneImage(usize),
    /// Can the RBD pools take this many bytes for each output? The answer is a `bool`. If exact numbers do not fit, the job fails.
    FitsInRbd { needs: Vec<u64>, is_exact: bool },
    /// Record what the job has found in its target. The answer is empty.
    Findings(godwit_proto::cluster::TargetFindings),
    /// Which backups of the job's VM, or of all VMs, should the target have? The answer is an `Option` of a `Vec` of `Expected`.
    ExpectedBackups,
    /// Is any backup in the target reported as lost? The answer is a `bool`.
    HasLost,
    /// Record that these backups are gone. The answer is empty.
    Lost(Vec<godwit_proto::cluster::LostBackup>),
    /// Record that the target has these backups, or that the job is about to delete them. The answer is empty.
    Listed {
        backups: Vec<godwit_proto::api::Backup>,
        are_expired: bool,
    },
    /// Delete retained copies until this much fits. The answer is empty.
    Reclaim { file_system: u64, needed_bytes: u64 },
    /// A region fails its digest. The answer is an `Option` of its content from another replica, in Base64.
    Intact {
        volume: VolumeId,
        region: u64,
        digest: u64,
    },
    /// Record a mismatch, and the size of the regions that no replica has intact. The answer is the volume's name.
    Mismatch {
        volume: VolumeId,
        offset: u64,
        lost_bytes: u64,
    },
}

/// Where to find all writes since a backup.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct KnownChanges {
    /// Those of each process that has exited, by disk ID.
    pub(super) exited: Vec<BTreeMap<String, Changes>>,
    /// The capture after which the writes of the running process count.
    pub(super) since: u32,
}

/// The result of a job.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) result: godwit_proto::cluster::JobResult,
    /// The size of each output.
    pub(super) sizes: Vec<u64>,
    /// What a template has written.
    pub(super) image: Option<godwit_proto::cluster::ImageContent>,
    /// For each disk that was cloned, where a clone may differ from the output, if that is known.
    pub(super) overwritten: BTreeMap<usize, Vec<Range<u64>>>,
    /// The data of the outputs that share blocks with their disks.
    pub(super) shared_bytes: u64,
}

/// Why an attempt has failed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JobError {
    pub(super) error: Failure,
    /// Whether another attempt may succeed.
    pub(super) is_transient: bool,
}

impl JobError {
    pub(super) fn transient(error: CodedError) -> Self {
        Self {
            is_transient: true,
            ..error.into()
        }
    }
}

impl From<CodedError> for JobError {
    fn from(error: CodedError) -> Self {
        Self {
            error: (&error).into(),
            is_transient: false,
        }
    }
}

impl From<JobError> for CodedError {
    fn from(failure: JobError) -> Self {
        failure.error.into()
    }
}

impl From<io::Error> for JobError {
    fn from(error: io::Error) -> Self {
        godwit_backup::Error::Disk(error).into()
    }
}

impl From<godwit_backup::Error> for JobError {
    fn from(error: godwit_backup::Error) -> Self {
        use godwit_backup::Error;
        if let Error::Disk(cause) = &error
            && let Some(coded) = cause
                .get_ref()
                .and_then(|inner| inner.downcast_ref::<CodedError>())
        {
            return coded.clone().into();
        }
        if let Error::Disk(cause) = &error
            && cause.kind() == io::ErrorKind::ConnectionAborted
        {
            return Self::transient(
                CodedError::new(ErrorCode::WrongState, cause.to_string()).with_fix("try again"),
            );
        }
        Self {
            is_transient: matches!(error, Error::Locked(_) | Error::LockLost),
            ..coded(&error).into()
        }
    }
}

impl From<ClientError> for JobError {
    fn from(error: ClientError) -> Self {
        match error.coded() {
            error if error.code() == ErrorCode::PeerProtocol => error
                .causing("the VM's process is too old for this")
                .with_fix("restart the VM, or run `godwit cluster upgrade`")
                .into(),
            error => Self {
                is_transient: matches!(error.code(), ErrorCode::WrongState | ErrorCode::Other),
                ..error.into()
            },
        }
    }
}

/// The error of a repository, for users.
#[must_use]
pub fn coded(error: &godwit_backup::Error) -> CodedError {
    use godwit_backup::Error;
    let code = match error {
        Error::Location(_) | Error::WrongPassword(_) | Error::Incomplete(_) | Error::Version(_) => {
            ErrorCode::RequestInvalid
        }
        Error::Missing(_)
        | Error::Damaged(_)
        | Error::Lost(_)
        | Error::Unreadable(_)
        | Error::KeyLost(_)
        | Error::NeedsRepair(_) => ErrorCode::SnapshotInvalid,
        Error::Locked(_) | Error::LockLost => ErrorCode::InUse,
        Error::NoRepository(_)
        | Error::OtherRepository(_)
        | Error::CannotDelete(_)
        | Error::NotReadBack(_)
        | Error::NotCataloged(_)
        | Error::Io { .. }
        | Error::S3 { .. }
        | Error::Disk(_) => ErrorCode::Disk,
    };
    CodedError::from_error(code, error).with_fix(error.fix())
}
