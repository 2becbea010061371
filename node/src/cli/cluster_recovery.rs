//! `godwit cluster backup`, `restore` and `recover`.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
use godwit_backup::{Chunk, Error, Reader, Repository, Snapshot, Source, StoredFile, Writer};
use godwit_daemon::config::DataDir;
use godwit_daemon::jobs::worker::coded;
use godwit_daemon::recovery::{ClusterBackup, Recovery};
use godwit_proto::codes::{CodedError, ErrorCode};
use jiff::Timestamp;
use serde_json::json;

use super::backup::{RepositoryArgs, parse_time};
use super::confirm::MustConfirm;
use super::daemon::DATA_DIR;
use super::output::Output;
use super::session::Reach;

const FILE: &str = "cluster.json";
/// The tag of a cluster backup. Its value is the name of the cluster.
const TAG: &str = "godwit-cluster";
const MAX_BYTES: u64 = 4 << 30;
const DUMP_TIMEOUT: Duration = Duration::from_secs(120);

/// Back up the cluster's state, its CA and its keys, without the disks of VMs
///
/// Run this as root on a voter. The repository may be that of a backup target.
#[derive(Args, Debug)]
pub(super) struct Backup {
    #[command(flatten)]
    repository: RepositoryArgs,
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
pub(super) struct Restore {
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Use the last backup up to this local date or time, such as 2027-01-05 or "2027-01-05 14:30"
    #[arg(long, value_name = "DATE", value_parser = parse_time)]
    at: Option<Timestamp>,
    /// Name of the cluster, if the repository has backups of several
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<String>,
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
pub(super) struct Recover {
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

fn store(repository: &Repository, cluster: &str, content: &[u8]) -> Result<Snapshot, Error> {
    let (writer, size_bytes) = (Writer::begin(repository)?, content.len() as u64);
    let chunks = writer
        .write_disk(
            writer.plan(size_bytes, None, |_| true, true),
            &mut InMemory(content),
            &|_| {},
        )?
        .chunks;
    // No VM can have this name.
    writer.commit(
        &format!("{cluster}.cluster"),
        Timestamp::now(),
        vec![format!("{TAG}={cluster}")],
        &[StoredFile {
            name: FILE.into(),
            size_bytes,
            chunks,
        }],
    )
}

fn load(repository: &Repository, snapshot: &Snapshot) -> Result<ClusterBackup, Error> {
    let (reader, damaged) = (Reader::open(repository, snapshot.id)?, || {
        Error::Damaged(FILE.into())
    });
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
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.run(|session| {
            let (location, password) = (self.repository.location()?, self.repository.password()?);
            let dump = session
                .client
                .with_timeout(DUMP_TIMEOUT)
                .dump_cluster()
                .wait()?;
            let backup = ClusterBackup::new(&DataDir::existing(&self.data_dir)?, dump)?;
            let cluster = backup.cluster_name()?;
            let stored =
                Repository::open_or_create(&location, &password).and_then(|(repository, _)| {
                    store(&repository, &cluster, json!(backup).to_string().as_bytes())
                });
            let id = stored.map_err(|error| coded(&error))?.id;
            session.done(
                &json!({"backup": id, "cluster": cluster}),
                &format!("created backup {} of cluster {cluster}", id.short()),
            )
        })
    }
}

impl Restore {
    pub(super) fn run(&self) -> Result<(), CodedError> {
        let repository =
            Repository::unlock(&self.repository.location()?, &self.repository.password()?)
                .map_err(|error| coded(&error))?;
        let (mut all, _) = repository.snapshots().map_err(|error| coded(&error))?;
        all.retain(|found| {
            found.tag(TAG).is_some_and(|name| {
                self.cluster_name
                    .as_ref()
                    .is_none_or(|wanted| wanted == name)
            }) && self.at.is_none_or(|at| found.time <= at)
        });
        let latest = all.last().ok_or_else(|| {
            CodedError::new(
                ErrorCode::NotFound,
                "the repository has no such cluster backup",
            )
            .with_fix("restore the VMs into a new cluster with `godwit backup restore`")
        })?;
        if all.iter().any(|other| other.tag(TAG) != latest.tag(TAG)) {
            return Err(CodedError::new(
                ErrorCode::Usage,
                "the repository has backups of several clusters",
            )
            .with_fix("choose one with --cluster-name"));
        }
        let backup = load(&repository, latest).map_err(|error| coded(&error))?;
        let (name, time) = (
            backup.cluster_name()?,
            latest.time.strftime("%Y-%m-%d %H:%M:%S UTC"),
        );
        self.confirm.ask(&format!("Are all nodes of cluster {name} and their VMs off, and should it return to its state of {time}?"))?;
        let summary = block_on(backup.restore(&DataDir::open(&self.data_dir)?))?;
        Output::default().say(format!("{}\nrestored cluster {name} as of {time}; start this node's daemon, then join the other hosts as new nodes", summary.join("\n")).trim_start());
        Ok(())
    }
}

impl Recover {
    pub(super) fn run(&self) -> Result<(), CodedError> {
        block_on(async {
            let recovery = Recovery::plan(&DataDir::existing(&self.data_dir)?, &self.lost).await?;
            Output::default().say(&recovery.summary.join("\n"));
            if self.dry_run {
                return Ok(());
            }
            self.confirm.ask(&format!("Are {} powered off? If one still runs, its VMs can run twice and corrupt their disks.", self.lost.join(" and ")))?;
            let previous = recovery.apply().await?;
            Output::default().say(&format!("recovered the cluster; the previous state is kept in {}\nstart this node's daemon; the other surviving nodes will follow it", previous.display()));
            Ok(())
        })
    }
}
