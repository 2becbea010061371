//! Starts, finds and stops the processes that serve replicas. Like VM processes, they outlive the daemon.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use godwit_guest::guest_process::assignment::FIRST_USER;
use godwit_mirror::control;
use godwit_proto::cluster::ReplicaId;
use godwit_proto::id::VolumeId;
use godwit_system::{process_ids, unix_path};
use rustix::process::{Signal, kill_process};

use super::Replicas;
use crate::host::server;

const LOG: &str = "replica.log";

pub(super) struct ServerProcess {
    pub(super) dir: PathBuf,
    child: Option<Child>,
}

impl ServerProcess {
    const fn inherited(dir: PathBuf) -> Self {
        Self { dir, child: None }
    }

    /// The servers that earlier daemons have started in `dir`. They may have exited.
    pub(super) fn find_all(dir: &Path) -> BTreeMap<VolumeId, BTreeMap<ReplicaId, Self>> {
        let mut found = BTreeMap::<_, BTreeMap<_, _>>::new();
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if let Some((volume, replica)) = entry.file_name().to_string_lossy().split_once('.')
                && let (Ok(volume), Ok(replica)) = (volume.parse(), replica.parse())
            {
                let server = Self::inherited(entry.path());
                found.entry(volume).or_default().insert(replica, server);
            }
        }
        found
    }

    /// Starts a server, and waits until it listens.
    pub(super) fn start(node: &Replicas, volume: VolumeId, replica: ReplicaId) -> io::Result<Self> {
        let dir = node.dir.join(format!("{volume}.{replica}"));
        Self::inherited(dir.clone()).stop();
        fs::create_dir_all(&dir)?;
        let mut command = Command::new(&node.program.path);
        command.args(["replica", "--dir"]).arg(&dir);
        command.args(["--id", &replica.to_string()]);
        command.args(["--address", &node.guests.address().to_string()]);
        let [.., a, b, c] = *volume.as_bytes();
        let user = FIRST_USER + u32::from_le_bytes([a, b, c, 0]);
        let user = node.program.jail.then_some(user);
        let socket = dir.join(control::SOCKET);
        let child = server::start(&mut command, &dir.join(LOG), user, &socket)?;
        let process = Self {
            dir,
            child: Some(child),
        };
        if socket.exists() {
            return Ok(process);
        }
        let log = fs::read_to_string(process.dir.join(LOG)).unwrap_or_default();
        process.stop();
        Err(io::Error::other(
            log.lines().next().unwrap_or("it does not respond"),
        ))
    }

    /// Kills the server. That is as safe as a crash, which the protocol must survive anyway.
    pub(super) fn stop(self) {
        // Errors mean that it has exited. It also exits by itself once its directory is gone.
        match self.child {
            Some(mut child) => drop(child.kill().and_then(|()| child.wait())),
            None => {
                let stream = unix_path::connect_at_once(&self.dir.join(control::SOCKET));
                drop(stream.and_then(|stream| {
                    Ok(kill_process(process_ids::peer(&stream)?, Signal::KILL)?)
                }));
            }
        }
        if let Err(error) = fs::remove_dir_all(&self.dir)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot remove the directory of a replica server");
        }
    }
}
