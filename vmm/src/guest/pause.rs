//! Checkpoints.

use super::{Guest, GuestError, Phase, save, wrong_state};

impl Guest {
    /// Returns the guest's state for [`Guest::take_state`], and calls `while_paused` in the same pause.
    ///
    /// # Errors
    /// As [`Guest::save`].
    pub fn checkpoint<T>(
        &self,
        while_paused: impl FnOnce() -> T,
    ) -> Result<(Vec<u8>, T), GuestError> {
        let _turn = self.turn();
        let phase = self.current();
        match phase {
            Phase::Running => self.pause_in_turn()?,
            Phase::Paused | Phase::Created => {}
            other => return Err(wrong_state("checkpoint", other)),
        }
        let saved = save::records(self).map(|records| (records, while_paused()));
        if phase == Phase::Running {
            self.resume_in_turn()?;
        }
        let (records, result) = saved?;
        Ok((records.finish()?, result))
    }
}
