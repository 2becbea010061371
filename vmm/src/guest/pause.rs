//! Pauses and checkpoints.
//!
//! Both park the vCPUs first and the devices' workers after them. A full pause then waits for the disks' syncs. A light pause
//! does not, and leaves clocks, timers and the phase alone, so that it can be repeated hundreds of times a second.

use std::time::{Duration, Instant};

use super::{Guest, GuestError, Phase, SavedState, restore, save, wrong_state};
use crate::devices::Pause;
use crate::devices::tpm::Tpm;
use crate::locked;

impl Guest {
    /// Starts the guest, or continues it after a pause.
    ///
    /// # Errors
    /// [`GuestError::WrongState`] when the guest is running already.
    pub fn resume(&self) -> Result<(), GuestError> {
        let _turn = self.turn();
        self.resume_in_turn()
    }

    pub(super) fn resume_in_turn(&self) -> Result<(), GuestError> {
        match self.current() {
            Phase::Created | Phase::Paused => {}
            other => return Err(wrong_state("resume", other)),
        }
        self.machine.claim_disks()?;
        if let Some(flash) = &self.machine.flash {
            flash
                .resume()
                .map_err(GuestError::device("UEFI variable writer thread"))?;
        }
        self.machine.power.resume()?;
        if let Some(chipset) = &self.machine.optional.chipset {
            chipset.resume();
        }
        self.machine.serial.resume();
        if let Some(firmware) = &self.machine.firmware {
            firmware.resume()?;
        }
        if self.current() == Phase::Paused {
            // The parked workers end concurrently, and are replaced below.
            self.machine.pci.request_quiesce_all();
        }
        // After a failure, the source of a local migration continues with the same memory, so no vCPU may have run.
        for vcpu in self.machine.vcpus() {
            vcpu.check_alive()?;
        }
        for vcpu in self.machine.vcpus() {
            vcpu.run()?;
        }
        // The guest need not wait for the threads of its devices: a doorbell that it rings meanwhile stays rung.
        self.machine.pci.resume_all();
        self.machine.tpm.iter().for_each(Tpm::resume);
        *self.phase() = Phase::Running;
        let now = Instant::now();
        *locked(&self.resumed) = Some(now);
        locked(&self.started).get_or_insert(now);
        Ok(())
    }

    /// Stops the vCPUs and lets the devices complete the requests that they have begun.
    ///
    /// # Errors
    /// [`GuestError::WrongState`] when the guest is not running.
    pub fn pause(&self) -> Result<(), GuestError> {
        let _turn = self.turn();
        match self.current() {
            Phase::Running => {}
            other => return Err(wrong_state("pause", other)),
        }
        self.pause_in_turn()
    }

    pub(super) fn pause_in_turn(&self) -> Result<(), GuestError> {
        let answers: Vec<_> = self
            .machine
            .vcpus()
            .iter()
            .map(|vcpu| vcpu.pause())
            .collect::<Result<_, _>>()?;
        for answer in answers {
            answer.wait()?;
        }
        self.machine.tpm.iter().for_each(Tpm::pause);
        self.machine.serial.pause();
        self.machine.serial.flush_output();
        if let Some(chipset) = &self.machine.optional.chipset {
            chipset.pause();
        }
        if let Some(firmware) = &self.machine.firmware {
            firmware.pause();
        }
        // No device takes new requests while another waits for its syncs.
        self.machine.pci.park_all(Pause::Light);
        self.machine.pci.park_all(Pause::Full);
        if let Some(flash) = &self.machine.flash {
            flash.pause();
        }
        *self.phase() = Phase::Paused;
        Ok(())
    }

    /// Returns the guest's state for [`Guest::take_checkpoint`], and calls `while_paused` in the same light pause. Meanwhile,
    /// nothing changes memory or disks. A paused guest stays paused.
    ///
    /// # Errors
    /// As [`Guest::save`]. The guest continues then, and `while_paused` may not have been called.
    pub fn checkpoint<T>(
        &self,
        while_paused: impl FnOnce() -> T,
    ) -> Result<(SavedState, T), GuestError> {
        let _turn = self.turn();
        let pause = match self.current() {
            Phase::Running => Some(LightPause::begin(self)?),
            Phase::Paused | Phase::Created => None,
            other => return Err(wrong_state("checkpoint", other)),
        };
        let state = save::state(self)?;
        let variables = self.machine.flash.as_ref().map(|flash| flash.freeze());
        let result = while_paused();
        drop((variables, pause));
        Ok((state, result))
    }

    /// As [`Guest::take_state`], and advances the guest's clocks by the `age` of the state.
    ///
    /// # Errors
    /// As [`Guest::take_state`].
    pub fn take_checkpoint(&self, state: &[u8], age: Duration) -> Result<(), GuestError> {
        let _turn = self.turn();
        match self.current() {
            Phase::Waiting => restore::take_state(self, state, age),
            other => Err(wrong_state("load state into", other)),
        }
    }
}

/// Lasts until it is dropped. The caller has the guest's turn.
///
/// The keyboard and the RTC keep running: a restore repeats their interrupts.
struct LightPause<'a>(&'a Guest);

impl<'a> LightPause<'a> {
    fn begin(guest: &'a Guest) -> Result<Self, GuestError> {
        let (pause, machine) = (Self(guest), &guest.machine);
        let answers: Vec<_> = machine.vcpus().iter().map(|vcpu| vcpu.park()).collect();
        for answer in answers {
            answer?.wait()?;
        }
        machine.tpm.iter().for_each(Tpm::pause);
        machine.serial.pause();
        if let Some(chipset) = &machine.optional.chipset {
            chipset.set_parked(true);
        }
        machine.pci.park_all(Pause::Light);
        Ok(pause)
    }
}

impl Drop for LightPause<'_> {
    fn drop(&mut self) {
        let machine = &self.0.machine;
        if let Some(chipset) = &machine.optional.chipset {
            chipset.set_parked(false);
        }
        machine.serial.resume();
        machine.tpm.iter().for_each(Tpm::resume);
        machine.pci.unpark_all();
        machine.vcpus().iter().for_each(|vcpu| vcpu.unpark());
    }
}
