//! `godwit backup target`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use godwit_backup::{Location, Retries, S3Credentials};
use godwit_proto::api::{BackupTarget, CreateBackupTarget, SetTargetCredentials};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::args::{absolute, read_value};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Listed, list};
use crate::cli::common::session::Session;
use crate::cli::common::text::age;

const MAX_PASSWORD_BYTES: u64 = 4096;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a target with a new or an existing repository, or replace the location and credentials of a target
    ///
    /// Keep the password outside the cluster: without it, nobody can read the backups once the cluster is gone.
    Create {
        /// Target name: a-z, 0-9 and dashes
        name: String,
        #[command(flatten)]
        repository: RepositoryArgs,
    },
    /// Replace the S3 credentials of a target with $AWS_ACCESS_KEY_ID, $AWS_SECRET_ACCESS_KEY and $AWS_SESSION_TOKEN
    ///
    /// This does not need the password. Running jobs continue with the new credentials.
    SetCredentials {
        /// Target name or ID
        target: String,
    },
    /// List targets
    #[command(visible_alias = "ls")]
    List,
    /// Delete a target; its repository and backups are kept
    #[command(visible_alias = "rm")]
    Delete {
        /// Target name or ID
        target: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

/// Where a repository is, and how to open it.
#[derive(Args, Debug)]
pub(in super::super) struct RepositoryArgs {
    /// s3://BUCKET/PATH, with credentials from $AWS_ACCESS_KEY_ID, $AWS_SECRET_ACCESS_KEY and $AWS_SESSION_TOKEN; or a
    /// directory, which for a target must be the same on every node
    location: String,
    /// File with the password of the repository, or - for stdin
    #[arg(long, value_name = "FILE")]
    password_file: PathBuf,
    /// URL of an S3 server other than AWS [default: $AWS_ENDPOINT_URL]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// S3 region [default: $AWS_REGION, $AWS_DEFAULT_REGION or us-east-1]
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
}

#[derive(Args, Debug)]
pub(super) struct Choice {
    /// Backup target (name or ID) [default: the only one]
    #[arg(long, value_name = "TARGET")]
    target: Option<String>,
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        match self {
            Self::Create { name, repository } => {
                let location = repository.location()?;
                let credentials = location.credentials;
                let session_token = credentials.clone().and_then(|keys| keys.session_token);
                let (access_key, secret_key) = credentials
                    .map(|keys| (keys.access_key, keys.secret_key))
                    .unzip();
                let request = CreateBackupTarget {
                    name: name.clone(),
                    location: location.url,
                    endpoint: location.endpoint,
                    region: location.region,
                    password: repository.password()?,
                    access_key,
                    secret_key,
                    session_token,
                };
                let call = session.client.create(&request);
                let line =
                    format!("created backup target {name}; keep its password outside the cluster");
                session.submit(call, &line)
            }
            Self::SetCredentials { target } => {
                let keys = credentials()?.ok_or_else(incomplete_credentials)?;
                let request = SetTargetCredentials {
                    access_key: keys.access_key,
                    secret_key: keys.secret_key,
                    session_token: keys.session_token,
                };
                let target = session.find::<BackupTarget>(target, Purpose::Use)?;
                let call = session
                    .client
                    .set_backup_target_credentials(&target, &request);
                let line = format!("replaced the credentials of backup target {target}");
                session.submit(call, &line)
            }
            Self::List => list(session, session.client.list::<BackupTarget>()),
            Self::Delete { target, confirm } => {
                let target = session.find::<BackupTarget>(target, Purpose::End)?;
                confirm.ask(&format!(
                    "Delete backup target {target}? Its backups can then be read only with its password."
                ))?;
                let call = session.client.delete::<BackupTarget>(&target);
                let line = format!("deleted backup target {target}; its backups are kept");
                session.submit(call, &line)
            }
        }
    }
}

impl Listed for BackupTarget {
    const COLUMNS: &[&str] = &["NAME", "LOCATION", "ENDPOINT", "AGE", "DAMAGE"];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.location.clone(),
            self.endpoint.clone().unwrap_or_default(),
            age(self.created),
            self.damage.as_ref().map_or_else(String::new, |damage| {
                format!("found {} ago", age(damage.since))
            }),
        ]
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The S3 credentials in the environment; `None` for anonymous access.
fn credentials() -> Result<Option<S3Credentials>, CodedError> {
    let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(variable);
    match (keys, variable("AWS_SESSION_TOKEN")) {
        ([Some(access_key), Some(secret_key)], session_token) => Ok(Some(S3Credentials {
            access_key,
            secret_key,
            session_token,
        })),
        ([None, None], None) => Ok(None),
        _ => Err(incomplete_credentials()),
    }
}

fn incomplete_credentials() -> CodedError {
    usage(
        "the S3 credentials are missing or incomplete",
        "set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    )
}

impl RepositoryArgs {
    pub(in super::super) fn location(&self) -> Result<Location, CodedError> {
        let url = &self.location;
        if url.starts_with("s3://") {
            let region = self.region.clone().or_else(|| variable("AWS_REGION"));
            let endpoint = self.endpoint.clone();
            return Ok(Location {
                url: url.clone(),
                endpoint: endpoint.or_else(|| variable("AWS_ENDPOINT_URL")),
                region: region.or_else(|| variable("AWS_DEFAULT_REGION")),
                credentials: credentials()?,
                retries: Retries::default(),
            });
        }
        // restic's locations, such as `sftp:host:/path`, must not become local directories.
        let first = url.split('/').next().unwrap_or_default();
        if first.contains(':') || self.endpoint.is_some() || self.region.is_some() {
            return Err(usage(
                format!("unsupported backup location {url:?}"),
                "use a directory, or s3://BUCKET/PATH with --endpoint for servers other than AWS",
            ));
        }
        Ok(Location::directory(absolute(url)?))
    }

    pub(in super::super) fn password(&self) -> Result<String, CodedError> {
        read_password(&self.password_file)
    }
}

/// Like restic, ignores a byte-order mark and white space at both ends.
pub(super) fn read_password(file: &Path) -> Result<String, CodedError> {
    read_value(file, MAX_PASSWORD_BYTES).map_err(|error| {
        let text = format!("cannot read a password from {}: {error}", file.display());
        usage(text, "use a text file that has only the password")
    })
}

impl Choice {
    pub(super) fn find(&self, session: &Session) -> Result<String, CodedError> {
        if let Some(target) = &self.target {
            return session.find::<BackupTarget>(target, Purpose::Use);
        }
        match &session.client.list::<BackupTarget>().wait()?.items[..] {
            [only] => Ok(only.id.clone()),
            [] => Err(
                CodedError::new(ErrorCode::NotFound, "the cluster has no backup target")
                    .with_fix("create one with `godwit backup target create`"),
            ),
            all => {
                let names = Vec::from_iter(all.iter().map(|target| &*target.name)).join(", ");
                let text = format!("there are several backup targets: {names}");
                Err(usage(text, "choose one with --target"))
            }
        }
    }
}
