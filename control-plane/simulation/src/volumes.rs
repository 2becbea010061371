//! Local volumes: the daemon's side of [`godwit_control_plane::volumes`], and VMs that write and flush.

use godwit_control_plane::agent::End;
use godwit_control_plane::volumes::{
    self as rules, Direction, FileOp, Handover, TransitName, VolumeFiles,
};
use godwit_proto::cluster::Command;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId, PoolId, VolumeId};

use super::Broken;
use super::host::Key;
use super::pool::File;
use super::process::Timer;
use super::world::World;

/// The only local pool.
pub(super) const POOL: PoolId = PoolId::from_bytes([9; 16]);

impl World {
    /// The local volume of a VM, unless it is replicated. It has at most one.
    pub(super) fn local_volume(&self, guest: GuestId) -> Option<VolumeId> {
        let attachment = self.truth.guest(guest)?.template.volumes.first()?;
        let volume = self.truth.volume(attachment.volume)?;
        volume
            .node
            .filter(|_| !self.setup.has_standbys)
            .map(|_| volume.id)
    }

    fn files(&self, host: usize, volume: VolumeId) -> VolumeFiles {
        let host = &self.hosts[host];
        host.disk.pool.list(host.id).into_files(volume)
    }

    /// Advances the state that a host decides on to that of its desired state, and then by up to `more` entries.
    pub(super) fn advance_view(&mut self, host: usize, more: usize) {
        let host = &mut self.hosts[host];
        let desired = host
            .daemon
            .as_ref()
            .and_then(|daemon| daemon.agent.desired());
        let wanted = desired.map(|desired| desired.revision).unwrap_or_default();
        let (view, applied) = &mut host.view;
        let at_least = *applied + more;
        while let Some(entry) = self.log.entries.get(*applied)
            && (view.revision() < wanted || *applied < at_least)
        {
            view.apply(entry);
            *applied += 1;
        }
    }

    /// Whether an operation that needs space fails now. It is counted as `what`.
    pub(super) fn lacks_space(&mut self, host: usize, what: &'static str) -> bool {
        let is_full = self.hosts[host].pool_full_until > self.now;
        if is_full {
            self.count(what);
        }
        is_full
    }

    /// Carries out `ops`. Returns `false` if they were interrupted, as by a crash or an I/O error.
    fn change_files(&mut self, host: usize, ops: &[FileOp], may_fail: bool) -> bool {
        for op in ops {
            if may_fail && !self.healing && self.random.one_in(30) {
                self.count("interrupted file operations");
                return false;
            }
            let needs_space = !matches!(op, FileOp::Remove { .. } | FileOp::Truncate { .. });
            if may_fail && needs_space && self.lacks_space(host, "file operations without space") {
                return false;
            }
            self.note(|| format!("host {host}: {op:?}"));
            self.hosts[host].disk.pool.carry_out(op);
            self.check_flushed_writes_exist();
        }
        true
    }

    /// One pass of the reconciler, on a state that may lag.
    pub(super) fn reconcile_pool(&mut self, host: usize) {
        let more = self.random.below(20) as usize;
        self.advance_view(host, more);
        let found = &self.hosts[host];
        for volume in found.disk.pool.list(found.id).volumes.into_keys() {
            self.reconcile_volume(host, volume, true);
        }
    }

    fn reconcile_volume(&mut self, host: usize, volume: VolumeId, may_fail: bool) -> bool {
        let found = &self.hosts[host];
        let plan = rules::reconcile(&found.view.0, found.id, POOL, &self.files(host, volume));
        self.change_files(host, &plan.ops, may_fail)
    }

    /// Prepares and opens the local volume of a VM that boots, or arrives by a migration. Returns its inode.
    pub(super) fn open_volume(
        &mut self,
        host: usize,
        (guest, epoch): Key,
        migration: Option<MigrationId>,
    ) -> Result<Option<usize>, CodedError> {
        let Some(volume) = self.local_volume(guest) else {
            return Ok(None);
        };
        self.advance_view(host, 0);
        let interrupted = || CodedError::new(ErrorCode::Disk, "I/O error");
        if migration.is_none() && !self.reconcile_volume(host, volume, true) {
            return Err(interrupted());
        }
        let (files, node) = (self.files(host, volume), self.hosts[host].id);
        let state = &self.hosts[host].view.0;
        let record = state
            .volume(volume)
            .expect("volumes are never deleted here");
        let (ops, name) = match migration {
            None => {
                let ops = rules::before_boot(record, node, epoch, &files);
                (ops, volume.to_string())
            }
            Some(migration) => {
                let copy = TransitName {
                    volume,
                    direction: Direction::Arriving,
                    migration,
                    node,
                };
                let ops = rules::before_arrival(state, node, migration, &files, false);
                (ops, copy.to_string())
            }
        };
        let ops = ops.map_err(|error| error.coded(record, "pool"))?;
        match self.change_files(host, &ops, true) {
            true => Ok(Some(self.hosts[host].disk.pool.names[&name])),
            false => Err(interrupted()),
        }
    }

    pub(super) fn prepare_departure(
        &mut self,
        host: usize,
        guest: GuestId,
        migration: MigrationId,
    ) {
        if let Some(volume) = self.local_volume(guest) {
            self.advance_view(host, 0);
            self.reconcile_volume(host, volume, false);
            let ops =
                rules::before_departure(self.hosts[host].id, migration, &self.files(host, volume));
            self.change_files(host, &ops, false);
        }
    }

    /// The command that the daemon proposes for one of its agent.
    pub(super) fn amend(&mut self, host: usize, command: Command) -> Option<Command> {
        self.advance_view(host, 0);
        let (state, me) = (&self.hosts[host].view.0, self.hosts[host].id);
        let deciding = rules::deciding_volumes(state, me, &command);
        if deciding.is_empty() {
            return Some(command);
        }
        let handover = Handover::of(
            deciding
                .iter()
                .map(|volume| Some(self.files(host, volume.id))),
        );
        let command = rules::amend(state, command, handover);
        self.count(match handover {
            Handover::Received => "dead targets that had received the VM",
            Handover::NotReceived | Handover::Unknown => {
                "dead targets that had not received the VM"
            }
        });
        command
    }

    /// The file of the local volume that a process has open.
    pub(super) fn open_file(&mut self, host: usize, key: Key) -> Option<&mut File> {
        let host = &mut self.hosts[host];
        let inode = host.processes.get(&key)?.volume?;
        Some(&mut host.disk.pool.files[inode])
    }

    /// The target stores the last blocks of the volume, before it tells the source that it is ready. Returns
    /// whether it could.
    pub(super) fn receive_volume(&mut self, host: usize, key: Key, write: u64) -> bool {
        if self.fails_without_space(host, key, "targets without space") {
            return false;
        }
        let syncs = self.setup.broken != Broken::NoTargetSync;
        if let Some(file) = self.open_file(host, key) {
            file.cached.write = write;
            if syncs {
                file.sync();
            }
        }
        true
    }

    /// Ends a target process that must write to its copy of a volume in a full pool.
    fn fails_without_space(&mut self, host: usize, key: Key, what: &'static str) -> bool {
        let fails = self.open_file(host, key).is_some() && self.lacks_space(host, what);
        if fails {
            let error = CodedError::new(ErrorCode::Disk, "no space left on device");
            self.end(host, key, Some(&End::NeverRan(error)));
        }
        fails
    }

    /// Returns whether the VM may run: it must not write to a copy without the mark.
    pub(super) fn mark_handover(&mut self, host: usize, key: Key) -> bool {
        if self.fails_without_space(host, key, "handover marks without space") {
            return false;
        }
        let marks = self.setup.broken != Broken::NoHandoverMark;
        if let Some(file) = self.open_file(host, key).filter(|_| marks) {
            file.cached.size_bytes += 1;
        }
        true
    }

    /// A VM writes to its local volume if it runs, and flushes every other time.
    pub(super) fn write_volume(&mut self, host: usize, key: Key) {
        if !self
            .process(host, key)
            .is_some_and(|process| process.runs())
        {
            return;
        }
        if self.lacks_space(host, "writes postponed for lack of space") {
            let delay = self.between(300, 3_000);
            return self.timer(host, key, delay, Timer::Write);
        }
        self.checks.writes += 1;
        let (write, flushes) = (self.checks.writes, self.random.one_in(2));
        let Some(file) = self.open_file(host, key) else {
            return;
        };
        file.cached.write = write;
        if flushes {
            file.sync();
            self.checks.flushed.insert(key.0, write);
            self.check_flushed_writes_exist();
        }
        let delay = self.between(300, 3_000);
        self.timer(host, key, delay, Timer::Write);
    }

    /// A host loses power: its daemon and processes die, and each file loses what was not synced, or not.
    pub(super) fn cut_power(&mut self, host: usize) {
        self.kill_daemon(host);
        let keys: Vec<Key> = self.hosts[host].processes.keys().copied().collect();
        for key in keys {
            self.crash(host, key);
        }
        for file in &mut self.hosts[host].disk.pool.files {
            if self.random.one_in(4) {
                file.sync();
            }
            file.cached = file.durable;
        }
        self.count("power cuts");
    }
}
