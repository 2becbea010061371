//! `godwit rbd-helper`, the only process that runs Ceph's client.

mod ancestry;
mod class;
mod clones;
mod confine;
mod connect;
mod fence;
#[allow(unsafe_code)]
mod ffi;
mod file;
mod images;
mod intent;
mod removal;
mod volume;

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use godwit_proto::codes::CodedError;
use rustix::process::{DumpableBehavior, geteuid, set_dumpable_behavior, setsid};
use rustix::thread::{
    Gid, Uid, set_name, set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};
use serde_json::{Value, json};

use self::volume::Volume;
use crate::protocol::{self, Operation, Response};
use crate::{Connection, disk_error};

/// The user and group of the process. Neither Debian nor systemd assigns this ID, and no VM process has it.
const USER: u32 = 65533;
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Executes one request and exits. The process must have only one thread.
pub fn main() -> ! {
    match run() {
        Ok(()) => ffi::exit(0),
        Err(error) => abort(&error.to_string()),
    }
}

fn run() -> io::Result<()> {
    let input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let socket = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    let (connection, operation): (Connection, Operation) = protocol::receive(&socket)?;
    let respond = |result: Result<Value, CodedError>| {
        let response: Response<Value> = result.map_err(|error| (error.message, error.fix));
        protocol::send(&socket, &response)
    };
    if let Err(error) = drop_privileges() {
        return respond(Err(disk_error(format!(
            "the Ceph client process cannot switch to user {USER}: {error}"
        ))));
    }
    // The library may be installed anywhere, so it is loaded before file access is limited.
    let api = match connect::load(connect::LIBRARY) {
        Ok(api) => api,
        Err(error) => return respond(Err(error)),
    };
    if let Err(error) = confine::restrict() {
        return respond(Err(disk_error(format!(
            "cannot confine the Ceph client process with Landlock: {error}"
        ))));
    }
    exit_when_abandoned(&operation, socket.try_clone()?)?;
    let pool = match connect::connect(api, &connection) {
        Ok(pool) => pool,
        Err(error) => return respond(Err(error)),
    };
    let done = match operation {
        Operation::Status => {
            return respond(connect::status(pool, &connection.pool).map(|status| json!(status)));
        }
        Operation::List { prefix } => {
            return respond(images::list(pool, &prefix).map(|names| json!(names)));
        }
        Operation::CloneImage {
            source,
            image,
            max_ancestors,
        } => {
            let cloned = clones::create(pool, &source, &image, max_ancestors);
            return respond(cloned.map(|obstacle| json!(obstacle)));
        }
        Operation::ListMarks { prefix } => {
            let marks = class::metadata_keys(pool, &prefix)
                .map_err(cannot("read", "the RBD pool's metadata"));
            return respond(marks.map(|marks| json!(marks)));
        }
        Operation::Mark { key, is_set } => {
            pool.try_when_full();
            let written = match is_set {
                true => class::set_metadata(pool, &key, ""),
                false => class::remove_metadata(pool, &key),
            };
            written.map_err(cannot("write", "the RBD pool's metadata"))
        }
        Operation::Check { image } => images::check(pool, &image),
        Operation::Import { image } => images::import(pool, &image, &input).map(drop),
        Operation::Clone {
            base,
            image,
            size_bytes,
        } => images::clone_base(pool, &base, &input, &image, size_bytes),
        Operation::Rename { image, to } => images::rename(pool, &image, &to),
        Operation::Remove { image } => removal::remove(pool, &image),
        Operation::FinishRemoval { image } => removal::finish(pool, &image),
        Operation::RemoveBase { base } => images::remove_base(pool, &base),
        Operation::Attach(options) => match Volume::open(pool, options) {
            Ok(volume) => {
                // When the host shuts down, the guest needs its disk until it has powered off.
                ffi::ignore_termination();
                respond(Ok(Value::Null))?;
                return file::serve(volume, input.into());
            }
            Err(error) => Err(error),
        },
    };
    respond(done.map(|()| Value::Null))
}

/// Precedes loading librbd, because an API client chooses the servers that it talks to.
fn drop_privileges() -> io::Result<()> {
    setsid()?;
    set_name(c"godwit-rbd")?;
    if geteuid().is_root() {
        let (user, group) = (Uid::from_raw(USER), Gid::from_raw(USER));
        set_thread_groups(&[])?;
        set_thread_res_gid(group, group, group)?;
        set_thread_res_uid(user, user, user)?;
    }
    set_no_new_privs(true)?;
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Ends the process when its result is no longer needed, even while Ceph is down.
fn exit_when_abandoned(operation: &Operation, mut socket: UnixStream) -> io::Result<()> {
    let is_attachment = matches!(operation, Operation::Attach(_));
    let watch = move || {
        if is_attachment {
            // See `force_detach`.
            while !rustix::fs::fstat(io::stderr()).is_ok_and(|log| log.st_nlink == 0) {
                thread::sleep(WATCH_INTERVAL);
            }
            // Leaves time to release the lock, which saves a blocklist entry.
            thread::sleep(WATCH_INTERVAL);
        } else {
            // Returns when the daemon exits.
            let _ = socket.read_exact(&mut [0]);
        }
        ffi::exit(1);
    };
    thread::Builder::new().spawn(watch).map(drop)
}

fn log(line: &str) {
    // The disk may be full.
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

fn abort(reason: &str) -> ! {
    log(reason);
    ffi::exit(1)
}

/// Describes the failure of `action`.
fn cannot(action: &str, name: &str) -> impl Fn(io::Error) -> CodedError + use<> {
    let text = format!("cannot {action} {name}");
    move |error| {
        let fix = match error.raw_os_error() {
            Some(libc::EPERM | libc::EACCES) => {
                "give the Ceph user the capabilities mon 'profile rbd' and osd 'profile rbd pool=POOL'"
            }
            Some(libc::ENOENT) => "check that it exists in Ceph",
            Some(libc::ENOSPC | libc::EDQUOT) => "free up space in Ceph, or raise the pool's quota",
            Some(libc::EBUSY) => "close the clients that `rbd status` lists",
            Some(libc::ENOTEMPTY) => "remove its snapshots with `rbd snap purge`",
            Some(libc::ENOSYS) => {
                "remove an rbd_plugins override with `rbd config image remove`, or upgrade librbd"
            }
            None if error.kind() == io::ErrorKind::Unsupported => {
                "if you started the migration, finish it with `rbd migration execute` and `rbd migration commit`"
            }
            _ => "check `ceph status`",
        };
        disk_error(format!("{text}: {error}")).with_fix(fix)
    }
}
