//! The methods for the requests of released versions that have a successor.

use godwit_proto::api::{
    BackupFileQuery, BackupTarget, CreateSnapshot, Guest, Job, Pool, ReadBackupFiles,
    RestoreBackup, SetPool, Written,
};

use crate::export::Export;
use crate::{Call, Client, Error};

impl Client {
    /// As [`Client::configure_pool`].
    pub fn set_pool_options(&self, pool: &str, request: &SetPool) -> Call<Written<Pool>> {
        self.put::<Pool, _>(pool, "options", request)
    }

    /// As [`Client::take_snapshot`].
    pub fn create_snapshot(&self, guest: &str, request: &CreateSnapshot) -> Call<Written<Job>> {
        self.post::<Guest, _>(guest, "snapshots", request)
    }

    /// As [`Client::restore_from_backup`].
    pub fn restore_backup(&self, target: &str, request: &RestoreBackup) -> Call<Written<Job>> {
        self.post::<BackupTarget, _>(target, "restore", request)
    }

    /// As [`Client::query_backup_files`].
    ///
    /// # Errors
    /// The backup does not exist, or its target fails.
    pub async fn read_backup_files(
        &self,
        target: &str,
        query: &ReadBackupFiles,
    ) -> Result<Export, Error> {
        let query = BackupFileQuery {
            backup: query.backup.clone(),
            path: query.path.clone(),
            disk: query.disk.clone(),
            partition: query.partition,
            content: query.content,
            lost: false,
        };
        self.query_backup_files(target, &query).await
    }
}
