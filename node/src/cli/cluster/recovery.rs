//! `godwit cluster backup`, `restore` and `recover`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
use godwit_backup::{
    Chunk, Committed, Error, Reader, Repository, Snapshot, Source, StoredFile, Writer,
};
use godwit_daemon::config::DataDir;
use godwit_daemon::jobs::worker::coded;
use godwit_daemon::recovery::{ClusterBackup, Recovery};
use godwit_peers::identity::Credentials;
use godwit_proto::api::BackupTarget;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::ClusterId;
use jiff::Timestamp;
use serde_json::json;

use crate::cli::backup::{RepositoryArgs, parse_time};
use crate::cli::common::args::DATA_DIR;
use crate::cli::common::confirm::MustConfirm;
use crate::cli::common::error::usage;
use crate::cli::common::output::Output;
use crate::cli::common::session::Reach;

const FILE: &str = "cluster.json";
/// The tag of a cluster backup. Its value is the name of the cluster.
const TAG: &str = "godwit-cluster";
const ID_TAG: &str = "cluster-id";
const MAX_BYTES: u64 = 4 << 30;
const DUMP_TIMEOUT: Duration = Duration::from_secs(120);

/// Back up the cluster's state, its CA and its keys, without the disks of VMs
///
/// Run this as root on a voter. Give it a repository of its own: every host can read that of a backup target, and so
/// would get the CA key.
#[derive(Args, Debug)]
pub(crate) struct Backup {
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Create the repository if there is none. Without this, a directory that is not mounted is an error
    #[arg(long)]
    init: bool,
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    #[command(flatten)]
    reach: Reach,
}

/// Recreate a cluster from `godwit cluster backup`, after all of its nodes have lost their state
///
/// This host becomes the node that took the backup, and the only one. All VMs are stopped.
#[derive(Args, Debug)]
pub(crate) struct Restore {
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Use the last backup up to this local date or time, such as 2027-01-05 or "2027-01-05 14:30"
    #[arg(long, value_name = "DATE", value_parser = parse_time)]
    at: Option<Timestamp>,
    /// Name or ID of the cluster, if the repository has backups of several
    #[arg(long, value_name = "CLUSTER")]
    cluster: Option<String>,
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    #[command(flatten)]
    confirm: MustConfirm,
}

/// Turn the surviving nodes into a working cluster, after a majority of the voters is lost for good
///
/// Power the lost nodes off. Then stop the daemon of one surviving voter, and run this there; the other survivors must be
/// running. The lost nodes are removed, and are locked out if they return.
#[derive(Args, Debug)]
pub(crate) struct Recover {
    /// The nodes that are lost and powered off
    #[arg(
        long,
        value_name = "NODE[,NODE...]",
        value_delimiter = ',',
        required = true
    )]
    lost: Vec<String>,
    /// Show what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    #[command(flatten)]
    confirm: MustConfirm,
}

struct InMemory<'a>(&'a [u8]);

impl Source for InMemory<'_> {
    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<Chunk> {
        buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
        Ok(Chunk::Data)
    }
}

fn store(
    repository: &Repository,
    (cluster, id): (&str, ClusterId),
    content: &[u8],
) -> Result<Committed, Error> {
    let (writer, size_bytes) = (Writer::begin(repository)?, content.len() as u64);
    let plan = writer.plan(size_bytes, None, |_| true, true);
    let disk = writer.write_disk(plan, &mut InMemory(content), &|_| {})?;
    // No VM can have this name.
    writer.commit(
        &format!("{cluster}.cluster"),
        Timestamp::now(),
        vec![format!("{TAG}={cluster}"), format!("{ID_TAG}={id}")],
        &[StoredFile {
            name: FILE.into(),
            size_bytes,
            chunks: disk.chunks,
        }],
    )
}

fn load(repository: &Repository, snapshot: &Snapshot) -> Result<ClusterBackup, Error> {
    let reader = Reader::open(repository, snapshot.id)?;
    let damaged = || Error::Damaged(FILE.into());
    let file = Some(reader.file(FILE)?)
        .filter(|file| file.size_bytes <= MAX_BYTES)
        .ok_or_else(damaged)?;
    let content = Mutex::new(vec![0; file.size_bytes as usize]);
    let write = |offset: u64, bytes: &[u8]| {
        content.lock().unwrap_or_else(PoisonError::into_inner)[offset as usize..][..bytes.len()]
            .copy_from_slice(bytes);
        Ok(())
    };
    reader.restore(file, &write, &|_| {})?;
    serde_json::from_slice(&content.into_inner().unwrap_or_else(PoisonError::into_inner))
        .map_err(|_| damaged())
}

/// A restore does not use such a backup, because restic may have deleted it on purpose.
fn warn_of_missing(repository: &Repository, is_preferred: impl Fn(&Snapshot) -> bool) {
    let found = repository.missing_snapshots().map(|all| {
        all.into_iter()
            .filter(is_preferred)
            .max_by_key(|one| one.time)
    });
    let warning = match found {
        Ok(None) => return,
        Ok(Some(latest)) => format!(
            "the latest backup, {}, is missing; to recover it if its data remains, make the repository \
             a backup target of a temporary cluster, and run `godwit backup repair` there",
            latest.label()
        ),
        Err(error) => format!("cannot check for missing backups: {}", coded(&error)),
    };
    Output::default().warn(&warning);
}

fn block_on<T>(work: impl Future<Output = Result<T, CodedError>>) -> Result<T, CodedError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    runtime
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?
        .block_on(work)
}

impl Backup {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.for_this_host().run(|session| {
            let (location, password) = (self.repository.location()?, self.repository.password()?);
            let patient = session.client.with_timeout(DUMP_TIMEOUT);
            let dump = patient.dump_cluster().wait()?;
            let data = DataDir::existing(&self.data_dir)?;
            let backup = ClusterBackup::new(&data, dump)?;
            let (credentials, _) = Credentials::load(&data.identity()).map_err(|it| it.coded())?;
            let repository = match Repository::unlock(&location, &password) {
                Err(Error::NoRepository(_)) if self.init => {
                    Repository::open_or_create(&location, &password).map(|(new, _)| new)
                }
                Err(error @ Error::NoRepository(_)) => {
                    return Err(coded(&error)
                        .with_fix("check that it is mounted, or create it with --init"));
                }
                opened => opened,
            };
            let repository = repository.map_err(|error| coded(&error))?;
            let cluster = backup.cluster_name()?;
            let targets = session.client.list::<BackupTarget>().wait()?.items;
            let shared = targets
                .iter()
                .filter(|target| target.repository == repository.id().to_string());
            session.warn(&Vec::from_iter(shared.map(|target| {
                format!(
                    "every host has the key of backup target {}, and so can read the CA key there",
                    target.name
                )
            })));
            let (owner, content) = (
                (&*cluster, credentials.cluster()),
                json!(backup).to_string(),
            );
            let committed =
                store(&repository, owner, content.as_bytes()).map_err(|error| coded(&error))?;
            session.warn(committed.warning.as_slice());
            let id = committed.snapshot.id;
            session.done(
                &json!({"backup": id, "cluster": cluster}),
                &format!("created backup {} of cluster {cluster}", id.short()),
            )
        })
    }
}

impl Restore {
    pub(crate) fn run(&self) -> Result<(), CodedError> {
        let repository =
            Repository::unlock(&self.repository.location()?, &self.repository.password()?)
                .map_err(|error| coded(&error))?;
        let (mut all, damaged) = repository.snapshots().map_err(|error| coded(&error))?;
        for id in damaged {
            Output::default().warn(&format!(
                "backup {} is damaged, and may be the latest",
                id.short()
            ));
        }
        let is_wanted = |found: &Snapshot| {
            found.tag(TAG).is_some_and(|name| {
                self.cluster
                    .as_deref()
                    .is_none_or(|wanted| wanted == name || Some(wanted) == found.tag(ID_TAG))
            }) && self.at.is_none_or(|at| found.time <= at)
        };
        all.retain(is_wanted);
        warn_of_missing(&repository, |found| {
            is_wanted(found) && all.last().is_none_or(|last| last.time < found.time)
        });
        let latest = all.last().ok_or_else(|| {
            let text = "the repository has no such cluster backup";
            CodedError::new(ErrorCode::NotFound, text)
                .with_fix("restore the VMs into a new cluster with `godwit backup restore`")
        })?;
        let clusters = BTreeMap::from_iter(
            all.iter()
                .map(|found| (found.tag(ID_TAG).unwrap_or_default(), found)),
        );
        if clusters.len() > 1 {
            let each = clusters
                .iter()
                .map(|(id, last)| format!("{id} ({})", last.label()));
            let text = format!(
                "the repository has backups of several clusters: {}",
                Vec::from_iter(each).join(", ")
            );
            return Err(usage(text, "choose one with --cluster"));
        }
        let backup = load(&repository, latest).map_err(|error| coded(&error))?;
        let name = backup.cluster_name()?;
        let time = latest.time.strftime("%Y-%m-%d %H:%M:%S UTC");
        self.confirm.ask(&format!(
            "Are all nodes of cluster {name} and their VMs off, and should it return to its state of {time}?"
        ))?;
        let summary = block_on(backup.restore(&DataDir::open(&self.data_dir)?))?;
        Output::default().say(
            format!(
                "{}\nrestored cluster {name} as of {time}; start this node's daemon, then join the other hosts as new nodes",
                summary.join("\n")
            )
            .trim_start(),
        );
        Ok(())
    }
}

impl Recover {
    pub(crate) fn run(&self) -> Result<(), CodedError> {
        block_on(async {
            let recovery = Recovery::plan(&DataDir::existing(&self.data_dir)?, &self.lost).await?;
            Output::default().say(&recovery.summary.join("\n"));
            if self.dry_run {
                return Ok(());
            }
            self.confirm.ask(&format!(
                "Are {} powered off? If one still runs, its VMs can run twice and corrupt their disks.",
                self.lost.join(" and ")
            ))?;
            let previous = recovery.apply().await?;
            Output::default().say(&format!(
                "recovered the cluster; the previous state is kept in {}\nstart this node's daemon; the other surviving nodes will follow it",
                previous.display()
            ));
            Ok(())
        })
    }
}
