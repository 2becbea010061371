//! The API operations on snapshots and backups. Most of them queue a [`Job`], whose `state` shows when it has finished.

use godwit_proto::api::{
    BackupId, BackupList, BackupTarget, BootBackup, CloneGuest, ClusterDump, CreateBackup,
    CreateBackupVolume, CreateTemplate, DataUsageList, Guest, GuestAgent, Job, NewSnapshot,
    RepairBackups, RestoreFromBackup, RestoreRetainedCopy, RetainedCopy, Rollback, SetGuestAgent,
    SetTargetCredentials, Snapshot, VerifyBackups, Volume, Written,
};
use hyper::Method;

use crate::{Call, Client};

/// Snapshots, clones and the guest agent.
impl Client {
    /// Takes a snapshot of a VM.
    pub fn take_snapshot(&self, guest: &str, request: &NewSnapshot) -> Call<Written<Job>> {
        self.post::<Guest, _>(guest, "snapshots", request)
    }

    /// Turns a retained copy into the new volume `name`, which is ready once it has no `holder`.
    pub fn restore_retained_copy(&self, copy: &str, name: &str) -> Call<Written<Volume>> {
        self.post::<RetainedCopy, _>(copy, "restore", &RestoreRetainedCopy { name: name.into() })
    }

    /// Returns a VM to a snapshot, given by ID or as `VM.NAME`.
    pub fn roll_back(&self, snapshot: &str, request: &Rollback) -> Call<Written<Job>> {
        self.post::<Snapshot, _>(snapshot, "rollback", request)
    }

    /// Creates a copy of a VM or of one of its snapshots.
    pub fn clone_guest(&self, guest: &str, request: &CloneGuest) -> Call<Written<Job>> {
        self.post::<Guest, _>(guest, "clone", request)
    }

    /// Creates a disk image from a disk of a VM.
    pub fn create_template(&self, guest: &str, request: &CreateTemplate) -> Call<Written<Job>> {
        self.post::<Guest, _>(guest, "template", request)
    }

    /// Queries a VM's guest agent.
    pub fn guest_agent(&self, guest: &str) -> Call<GuestAgent> {
        self.action::<Guest, _>(Method::GET, guest, "agent")
    }

    /// Adds or removes the guest agent channel of a VM.
    pub fn set_guest_agent(&self, guest: &str, enabled: bool) -> Call<Written<Guest>> {
        self.put::<Guest, _>(guest, "agent", &SetGuestAgent { enabled })
    }

    /// Cancels a job.
    pub fn cancel_job(&self, job: &str) -> Call<Written<Job>> {
        self.action::<Job, _>(Method::POST, job, "cancel")
    }
}

/// Backups. The calls that read a repository may need a longer [timeout](Client::with_timeout).
impl Client {
    /// Backs up a VM.
    pub fn create_backup(&self, guest: &str, request: &CreateBackup) -> Call<Written<Job>> {
        self.post::<Guest, _>(guest, "backups", request)
    }

    /// Replaces the S3 credentials of a target.
    pub fn set_backup_target_credentials(
        &self,
        target: &str,
        request: &SetTargetCredentials,
    ) -> Call<Written<BackupTarget>> {
        self.put::<BackupTarget, _>(target, "credentials", request)
    }

    /// Lists the backups in a target.
    pub fn list_backups(&self, target: &str) -> Call<BackupList> {
        self.action::<BackupTarget, _>(Method::GET, target, "backups")
    }

    /// Deletes a backup. A prune frees its space.
    pub fn delete_backup(&self, target: &str, backup: &str) -> Call<BackupId> {
        self.post::<BackupTarget, _>(
            target,
            "forget",
            &BackupId {
                backup: backup.into(),
            },
        )
    }

    /// Creates a VM from a backup, or restores one in place.
    pub fn restore_from_backup(
        &self,
        target: &str,
        request: &RestoreFromBackup,
    ) -> Call<Written<Job>> {
        self.post::<BackupTarget, _>(target, "restore", request)
    }

    /// Creates a read-only volume that presents a disk of a backup.
    pub fn create_backup_volume(
        &self,
        target: &str,
        request: &CreateBackupVolume,
    ) -> Call<Written<Volume>> {
        self.post::<BackupTarget, _>(target, "volumes", request)
    }

    /// Measures what deleting a snapshot would free.
    pub fn snapshot_usage(&self, snapshot: &str) -> Call<DataUsageList> {
        self.action::<Snapshot, _>(Method::GET, snapshot, "usage")
    }

    /// Reads the data of backups back.
    pub fn verify_backups(&self, target: &str, request: &VerifyBackups) -> Call<Written<Job>> {
        self.post::<BackupTarget, _>(target, "verify", request)
    }

    /// Verifies a target, and rebuilds its missing or damaged files.
    pub fn repair_backups(&self, target: &str, request: &RepairBackups) -> Call<Written<Job>> {
        self.post::<BackupTarget, _>(target, "repair", request)
    }

    /// Boots a backup as a temporary VM without a network.
    pub fn boot_backup(&self, target: &str, request: &BootBackup) -> Call<Written<Job>> {
        self.post::<BackupTarget, _>(target, "boot-test", request)
    }

    /// Frees the space of deleted backups.
    pub fn prune_backups(&self, target: &str) -> Call<Written<Job>> {
        self.action::<BackupTarget, _>(Method::POST, target, "prune")
    }

    /// Dumps the cluster state. This works only on a node's local socket.
    pub fn dump_cluster(&self) -> Call<ClusterDump> {
        self.call(Method::GET, &["cluster", "state"])
    }
}
