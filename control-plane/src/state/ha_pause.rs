//! The HA pause. The state only records it: leases are extended by the leader, and expire as always.

use godwit_proto::cluster::{HaPause, HaPausePhase, ObjectRef};
use godwit_proto::id::{Revision, Timestamp};

use super::{Context, Refusal, State};

impl State {
    /// The HA pause, in any phase.
    #[must_use]
    pub const fn ha_pause(&self) -> Option<HaPause> {
        self.settings.ha_pause
    }

    pub(super) fn pause_ha(
        &mut self,
        context: &Context<'_>,
        seconds: u32,
    ) -> Result<ObjectRef, Refusal> {
        if !(HaPause::MIN_SECONDS..=HaPause::MAX_SECONDS).contains(&seconds) {
            return Err(Refusal::invalid(
                "duration of an HA pause",
                "must be between 10 seconds and 4 hours",
            ));
        }
        // A node that never learns of this request still has the lease of the previous one.
        let granted_ms = self.ha_pause().map_or(0, |pause| pause.remaining_ms);
        let remaining_ms = granted_ms.max(seconds * 1000);
        let pause = HaPause {
            request: context.revision,
            phase: HaPausePhase::Starting,
            remaining_ms,
            until: end_time(context, remaining_ms),
        };
        let message = format!("an HA pause of {seconds} s was requested");
        Ok(self.put_ha_pause(context, Some(pause), Some(message)))
    }

    pub(super) fn resume_ha(
        &mut self,
        context: &Context<'_>,
        force: bool,
    ) -> Result<ObjectRef, Refusal> {
        let Some(pause) = self.ha_pause() else {
            return Ok(ObjectRef::Settings);
        };
        let (phase, message) = match force {
            true => (
                HaPausePhase::EndingByForce,
                "HA is resuming, and silent nodes count as powered off",
            ),
            false => (HaPausePhase::Ending, "HA is resuming"),
        };
        // Each new request starts the leader's count again.
        if phase == pause.phase {
            return Ok(ObjectRef::Settings);
        }
        let pause = HaPause {
            request: context.revision,
            phase,
            ..pause
        };
        Ok(self.put_ha_pause(context, Some(pause), Some(message.into())))
    }

    pub(super) fn activate_ha_pause(
        &mut self,
        context: &Context<'_>,
        request: Revision,
    ) -> Result<ObjectRef, Refusal> {
        let mut pause = self.want_ha_pause(request)?;
        if pause.phase != HaPausePhase::Starting {
            return Err(Refusal::invalid("HA pause", "is not starting"));
        }
        pause.phase = HaPausePhase::Active;
        Ok(self.put_ha_pause(context, Some(pause), Some("HA is paused".into())))
    }

    pub(super) fn count_ha_pause(
        &mut self,
        context: &Context<'_>,
        request: Revision,
        remaining_ms: u32,
    ) -> Result<ObjectRef, Refusal> {
        let mut pause = self.want_ha_pause(request)?;
        pause.remaining_ms = pause.remaining_ms.min(remaining_ms);
        pause.until = end_time(context, pause.remaining_ms);
        Ok(self.put_ha_pause(context, Some(pause), None))
    }

    pub(super) fn end_ha_pause(
        &mut self,
        context: &Context<'_>,
        request: Revision,
    ) -> Result<ObjectRef, Refusal> {
        self.want_ha_pause(request)?;
        Ok(self.put_ha_pause(context, None, Some("the HA pause has ended".into())))
    }

    /// The administrator has vouched only for the nodes that were silent at the time.
    pub(super) fn withdraw_force(&mut self, context: &Context<'_>) {
        if let Some(mut pause) = self
            .ha_pause()
            .filter(|pause| pause.phase == HaPausePhase::EndingByForce)
        {
            pause.phase = HaPausePhase::Ending;
            let message = "another node has fallen silent, so HA no longer resumes by force";
            self.put_ha_pause(context, Some(pause), Some(message.into()));
        }
    }

    fn want_ha_pause(&self, request: Revision) -> Result<HaPause, Refusal> {
        self.ha_pause()
            .filter(|pause| pause.request == request)
            .ok_or_else(|| Refusal::invalid("HA pause", "has changed"))
    }

    /// The settings keep their revision, or the countdown would make each edit of them a conflict.
    fn put_ha_pause(
        &mut self,
        context: &Context<'_>,
        pause: Option<HaPause>,
        message: Option<String>,
    ) -> ObjectRef {
        let request = |pause: Option<HaPause>| pause.map(|pause| pause.request);
        if request(self.ha_pause()) != request(pause) {
            for node in self.leases.keys() {
                self.index.tell(*node, context.revision);
            }
        }
        self.settings.ha_pause = pause;
        self.changed(context, ObjectRef::Settings);
        if let Some(message) = message {
            self.updated(context, ObjectRef::Settings, message);
        }
        ObjectRef::Settings
    }
}

fn end_time(context: &Context<'_>, remaining_ms: u32) -> Timestamp {
    Timestamp::from_millis(context.now.as_millis().saturating_add(remaining_ms.into()))
}
