//! Captures the VM for snapshots and backups, records its writes for the next backup, and talks to its guest agent.

use std::cell::Cell;
use std::fs::File;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use godwit_proto::api::{Consistency, GuestAgent};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::GuestSpec;
use godwit_proto::process::AgentReply;
use godwit_system::write_behind::WriteBehind;
use godwit_vmm::guest::{AgentChannel, DiskContent, Guest, PointInTime};

use super::GuestSlot;
use crate::guest_process::agent::{Agent, Frozen};
use crate::guest_process::capture::{Captured, CapturedDisk};
use crate::guest_process::changes::ChangeRecord;
use crate::guest_process::thaw::{self, Thaw};
use crate::locked;

/// How long the replicas may take to confirm the writes before a capture.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a capture or a reply of the guest agent waits for the standby. The end of the VM may wait as long.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// After a pause this long, a command no longer waits for the guest agent.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// What captures need besides the VM.
#[derive(Default)]
pub(super) struct Captures {
    /// Held during a conversation with the guest agent. It has a value while a thread repeats the thaw.
    agent: Mutex<Option<Frozen>>,
    /// The file for the [`ChangeRecord`], until that is written.
    record: Mutex<Option<File>>,
}

/// Waits until no takeover can undo what was read from the VM.
fn wait_released(guest: &Guest) -> Result<(), CodedError> {
    if guest.output().wait_released(RELEASE_TIMEOUT) {
        return Ok(());
    }
    Err(CodedError::new(
        ErrorCode::Busy,
        "the VM's standby has not acknowledged a checkpoint in time",
    )
    .with_fix("check the standby with `godwit vm show`, and try again"))
}

impl Thaw for GuestSlot {
    fn pending_thaw(&self) -> MutexGuard<'_, Option<Frozen>> {
        locked(&self.captures.agent)
    }

    fn try_thaw(&self, frozen: Frozen) -> bool {
        let Ok(guest) = self.lease() else {
            return true;
        };
        guest.is_running() && Agent::thaw(guest.agent(), frozen)
    }
}

impl GuestSlot {
    /// The number of scratch files that a capture needs.
    ///
    /// # Errors
    /// There is no VM.
    pub fn disk_count(&self) -> Result<usize, CodedError> {
        Ok(self.lease()?.spec().disks.len())
    }

    /// See [`Guest::capture`]. The file systems are frozen meanwhile, unless the memory is included.
    ///
    /// # Errors
    /// The VM is migrating, or the VMM's error.
    pub fn capture(
        self: &Arc<Self>,
        scratch: Vec<File>,
        memory: Option<&File>,
    ) -> Result<(Vec<PointInTime>, Captured), CodedError> {
        self.options.mirrors.check_local()?;
        let (capture, frozen) = self.change_as(|guest| {
            if memory.is_some() {
                self.drop_standby()?;
            }
            let agent = locked(&self.captures.agent);
            let had_agent = guest.agent().is_some_and(AgentChannel::is_open);
            let (capture, frozen) = match memory {
                Some(_) => (guest.capture(scratch, memory), Ok(true)),
                None => Agent::frozen(guest.agent(), || guest.capture(scratch, None)),
            };
            drop(agent);
            if let Some(left) = Frozen::after(&frozen, had_agent) {
                self.ensure_thawed(left);
            }
            Ok((capture.map_err(|error| error.coded())?, frozen))
        })?;
        let guest = self.lease()?;
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let mut disks = Vec::new();
        let spec = guest.spec();
        for (disk, point) in spec.disks.iter().zip(&capture.disks) {
            // The next backup reuses what this one reads, so a power cut must not undo a write from before the capture.
            if let Some(content) = guest.disk_content(&disk.id).filter(|_| !disk.read_only) {
                self.flush_disk(&disk.id, &content, deadline)?;
            }
            let (size_bytes, stamp) = (point.history().size_bytes(), point.history().file_stamp());
            disks.push(CapturedDisk {
                id: disk.id.clone(),
                size_bytes,
                inode: stamp.map(|(inode, _)| inode),
            });
        }
        self.options.mirrors.check_local()?;
        wait_released(&guest)?;
        let captured = Captured {
            number: capture.disks.first().map_or(0, PointInTime::number),
            disks,
            pause_us: capture.pause.as_micros() as u64,
            consistency: match (memory, &frozen) {
                (Some(_), _) => Consistency::Memory,
                (None, Ok(_)) => Consistency::FileSystem,
                (None, Err(_)) => Consistency::Crash,
            },
            may_be_frozen: frozen == Ok(false),
            lists_saved: true,
            unfrozen: frozen.err(),
        };
        Ok((capture.disks, captured))
    }

    /// Repeats the thaw in the background, until the agent confirms it or the VM has left this process (BAK-09).
    pub(super) fn ensure_thawed(self: &Arc<Self>, frozen: Frozen) {
        if self.lease().is_ok_and(|guest| guest.agent().is_some()) {
            thaw::repeat(self, frozen);
        }
    }

    /// Waits until every replica has the disk's writes. Gives up at `deadline`, or when the VM ends.
    pub(super) fn flush_disk(
        &self,
        id: &str,
        content: &DiskContent,
        deadline: Instant,
    ) -> Result<(), CodedError> {
        let flushed = content.flush(&|| Instant::now() >= deadline || *self.ending.borrow());
        flushed.map_err(|error| {
            let text = format!("cannot flush disk {id}: {error}");
            CodedError::new(ErrorCode::DiskIo, text)
        })
    }

    /// As [`GuestSlot::create`], with the memory and device state that a capture has written to `memory`.
    ///
    /// # Errors
    /// As [`GuestSlot::create`], or the file is damaged or belongs to another machine.
    pub fn create_from_memory(
        self: &Arc<Self>,
        spec: &GuestSpec,
        memory: &File,
    ) -> Result<(), CodedError> {
        self.build(|| {
            self.options.mirrors.wait_open()?;
            let (ends, attachments) = self.open_ends(spec)?;
            Ok((
                Guest::build_from_memory(spec, attachments, memory)
                    .map_err(|error| error.coded())?,
                ends,
            ))
        })?;
        self.holder().built();
        self.ensure_thawed(Frozen::Possibly);
        Ok(())
    }

    /// Presses the power button, and asks the guest agent to shut the guest down.
    ///
    /// # Errors
    /// There is no guest, or the VMM's error.
    pub fn press_power_button(&self) -> Result<(), CodedError> {
        // A paused guest could not shut down.
        self.hold(false);
        self.with_guest(|guest| {
            // During a conversation the file systems may be frozen. The daemon presses the button again.
            if let (Some(channel), Ok(_agent)) = (guest.agent(), self.captures.agent.try_lock()) {
                Agent::shut_down(channel);
            }
            guest.press_power_button()
        })
    }

    /// The PCI slots of the mounted disks, with their mount points. `None` if the guest runs no agent.
    pub(super) fn mounts(&self, guest: &Guest) -> Option<Result<Vec<(u8, String)>, String>> {
        let _agent = locked(&self.captures.agent);
        guest
            .agent()
            .filter(|channel| channel.is_open())
            .map(Agent::mounts)
    }

    pub(super) fn describe_agent(&self) -> Result<GuestAgent, CodedError> {
        let guest = self.lease()?;
        let busy = || {
            CodedError::new(ErrorCode::Busy, "the guest agent is busy")
                .with_fix("try again in a moment")
        };
        // The check for frozen file systems after a migration takes a moment.
        let deadline = Instant::now() + Duration::from_secs(1);
        let _agent = loop {
            match self.captures.agent.try_lock() {
                Ok(agent) => break agent,
                Err(_) if Instant::now() >= deadline => return Err(busy()),
                Err(_) => std::thread::sleep(Duration::from_millis(20)),
            }
        };
        let described = Agent::describe(guest.agent());
        wait_released(&guest).map(|()| described)
    }

    /// Passes an administrator's command to the guest agent.
    pub(super) fn agent_command(&self, command: &str) -> AgentReply {
        let (Ok(guest), Ok(_agent)) = (self.lease(), self.captures.agent.try_lock()) else {
            return AgentReply::NotSent;
        };
        let Some(channel) = guest.agent() else {
            return AgentReply::Absent;
        };
        let Some(commands) = channel.lock_commands(Duration::ZERO) else {
            return AgentReply::NotSent;
        };
        // A checkpoint or a snapshot pauses the VM only for a moment.
        let ran = Cell::new(guest.is_running().then(Instant::now));
        let is_present = || {
            ran.update(|at| {
                at.map(|at| {
                    if guest.is_running() {
                        Instant::now()
                    } else {
                        at
                    }
                })
            });
            !*self.ending.borrow() && ran.get().is_some_and(|at| at.elapsed() < MAX_PAUSE)
        };
        let reply = Agent::relay(channel, command, &is_present);
        drop(commands);
        match reply {
            AgentReply::Returned(_) if wait_released(&guest).is_err() => AgentReply::Lost,
            reply => reply,
        }
    }

    /// Sets the file in which the VM's writes are recorded once it can write no more.
    pub fn record_changes_in(&self, file: File) {
        *locked(&self.captures.record) = Some(file);
    }

    /// The VM must never run in this process again.
    pub(super) fn record_changes(&self, guest: &Guest) {
        let Some(file) = locked(&self.captures.record).take() else {
            return;
        };
        // Its disks may still be taking requests.
        if guest.is_running() && guest.pause().is_err() {
            return;
        }
        let record = super::json(&ChangeRecord::of(&guest.disk_histories()));
        if let Err(error) = WriteBehind::write_once(file, record.as_bytes()) {
            tracing::warn!(%error, "cannot record which blocks have changed; the next backup will read all of them");
        }
    }
}
