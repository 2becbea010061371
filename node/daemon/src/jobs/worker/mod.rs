//! The worker process, which moves the data of one job. Its standard input is a socket to the daemon.

mod backup;
mod copy;
mod damage;
mod disks;
pub mod files;
mod losses;
mod lost;
mod output;
mod present;
mod provenance;
mod repository;
mod restore_space;
mod space;
mod target;
mod template;
mod verifier;

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use godwit_backup::Repository;
use godwit_proto::api::JobProgress;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub use super::protocol::coded;
use super::protocol::{JobError, Order, Question, Report};
use crate::threads::locked;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// How long the work may take to stop and release its lock, once the daemon has hung up.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// VMs get the CPUs first.
const NICENESS: i32 = 10;

/// The connection to the daemon.
struct Daemon {
    socket: Mutex<UnixStream>,
    messages: Mutex<mpsc::Receiver<String>>,
    /// Held from a question until its answer, which another thread could otherwise receive.
    asking: Mutex<()>,
    is_gone: AtomicBool,
    /// Whether the work continues without the daemon.
    is_detached: AtomicBool,
    progress: Mutex<(JobProgress, Instant)>,
}

/// Carries out the order that arrives on standard input.
pub fn main() -> ExitCode {
    // Without the permission, the worker only competes a little more.
    let _ = rustix::process::setpriority_process(None, NICENESS);
    let Ok(daemon) = Daemon::connect() else {
        return ExitCode::FAILURE;
    };
    let result = daemon.receive().and_then(|order| carry_out(&daemon, order));
    daemon.send(&result.map_or_else(Report::Failed, Report::Done));
    ExitCode::SUCCESS
}

fn carry_out(daemon: &Arc<Daemon>, order: Order) -> Result<Value, JobError> {
    let timeout = target::retry_timeout(&order);
    let open = |access| target::open(daemon, access, timeout);
    Ok(match order {
        Order::Connect(location, password) => {
            let (repository, _) = Repository::open_or_create(&location, &password)?;
            json!((repository.id(), repository.key()))
        }
        Order::Check(access) => open(access).map(|_| Value::Null)?,
        Order::List(access) => json!(repository::list(&open(access)?)?),
        Order::Describe(access, backup) => json!(repository::describe(&open(access)?, backup)?),
        Order::Files(access, backup, search) => {
            json!(files::run(daemon, &open(access)?, backup, search)?)
        }
        Order::Forget(access, backup) => json!(repository::forget(&open(access)?, backup)?),
        Order::Backup(access, disks, order) => {
            json!(backup::run(daemon, &open(access)?, &disks, *order)?)
        }
        Order::Restore(access, backup, outputs, skips_damage) => json!(repository::restore(
            daemon,
            &open(access)?,
            backup,
            &outputs,
            skips_damage
        )?),
        Order::Present {
            access,
            backup,
            file,
            size_bytes,
            status_path,
        } => {
            json!(present::run(
                daemon,
                access,
                backup,
                file,
                size_bytes,
                status_path
            )?)
        }
        Order::Verify { access, vm, backup } => json!(damage::verify(
            daemon,
            &open(access)?,
            vm.as_deref(),
            backup
        )?),
        Order::Repair {
            access,
            id,
            accepts_loss,
        } => json!(damage::repair(daemon, open(access)?, id, accepts_loss)?),
        Order::RepairKeys(access, password) => {
            let url = access.location.url.clone();
            json!(open(access)?.repair_keys(&url, &password)?)
        }
        Order::Prune { access, is_forced } => {
            json!(repository::prune(daemon, &open(access)?, is_forced)?)
        }
        Order::Copy {
            disks,
            outputs,
            identity,
            purpose,
        } => json!(copy::run(
            daemon,
            &disks,
            &outputs,
            identity.as_ref(),
            purpose
        )?),
        Order::Export(disks, index) => json!(copy::export(daemon, &disks, index)?),
        Order::Template(disks, index, file) => json!(template::run(daemon, &disks, index, file)?),
    })
}

impl Daemon {
    fn connect() -> io::Result<Arc<Self>> {
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let (reader, (sender, messages)) = (BufReader::new(socket.try_clone()?), mpsc::channel());
        let daemon = Arc::new(Self {
            socket: socket.into(),
            messages: messages.into(),
            asking: Mutex::default(),
            is_gone: AtomicBool::new(false),
            is_detached: AtomicBool::new(false),
            progress: Mutex::new((JobProgress::default(), Instant::now())),
        });
        let own = daemon.clone();
        thread::Builder::new()
            .name("daemon".into())
            .spawn(move || {
                reader
                    .lines()
                    .map_while(Result::ok)
                    .for_each(|line| drop(sender.send(line)));
                own.is_gone.store(true, Ordering::Relaxed);
                drop(sender);
                if !own.is_detached.load(Ordering::SeqCst) {
                    thread::sleep(EXIT_TIMEOUT);
                    std::process::exit(1);
                }
            })?;
        Ok(daemon)
    }

    fn send(&self, report: &Report) {
        // If the daemon is gone, the other thread notices that.
        let _ = locked(&self.socket).write_all(format!("{}\n", json!(report)).as_bytes());
    }

    fn receive<T: DeserializeOwned>(&self) -> Result<T, JobError> {
        let message = locked(&self.messages)
            .recv()
            .ok()
            .and_then(|line| serde_json::from_str(&line).ok());
        Ok(message.ok_or_else(|| CodedError::new(ErrorCode::Cancelled, "the job was canceled"))?)
    }

    fn ask<T: DeserializeOwned>(&self, question: Question) -> Result<T, JobError> {
        let _asking = locked(&self.asking);
        self.send(&Report::Question(question));
        self.receive()
    }

    /// Fails once the job is no longer wanted.
    fn check(&self) -> io::Result<()> {
        match self.is_gone.load(Ordering::Relaxed) {
            true => Err(io::Error::other("the job was canceled")),
            false => Ok(()),
        }
    }

    fn begin_step(&self, step: &str, total_bytes: u64) {
        let progress = JobProgress {
            step: step.into(),
            done_bytes: 0,
            total_bytes,
        };
        *locked(&self.progress) = (progress.clone(), Instant::now());
        self.send(&Report::Progress(progress));
    }

    fn update(&self, change: impl FnOnce(&mut JobProgress)) {
        let (progress, sent) = &mut *locked(&self.progress);
        change(progress);
        if sent.elapsed() >= PROGRESS_INTERVAL {
            *sent = Instant::now();
            self.send(&Report::Progress(progress.clone()));
        }
    }

    fn advance(&self, bytes: u64) {
        self.update(|progress| progress.done_bytes += bytes);
    }

    fn set_progress(&self, done_bytes: u64, total_bytes: u64) {
        self.update(|now| (now.done_bytes, now.total_bytes) = (done_bytes, total_bytes));
    }
}
