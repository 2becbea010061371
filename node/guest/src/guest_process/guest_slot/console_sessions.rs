//! Console sessions. Of the two processes of a migration, at most one accepts them at a time.

use std::os::unix::net::UnixStream;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::{ConsoleKind, ConsoleSession, MandateState, Origin};

use super::GuestSlot;

impl GuestSlot {
    pub(crate) fn can_attach_session(&self, which: ConsoleKind) -> Result<(), CodedError> {
        if self.is_elsewhere() {
            return Err(
                CodedError::new(ErrorCode::WrongState, "the VM is being migrated")
                    .with_fix("wait for the migration to complete"),
            );
        }
        self.can_attach(which)
    }

    pub(crate) fn attach_session(
        &self,
        session: ConsoleSession,
        stream: UnixStream,
    ) -> Result<(), CodedError> {
        let lease = self.lease()?;
        let consoles = &lease.present().consoles;
        consoles.attach_session(session, stream)?;
        // The handover may have happened since the check.
        if self.is_elsewhere() {
            consoles.hand_over();
        }
        Ok(())
    }

    fn is_elsewhere(&self) -> bool {
        self.holder()
            .standing()
            .is_some_and(|(mandate, state, ran)| {
                state == MandateState::Over || (!ran && matches!(mandate.origin, Origin::Moved(_)))
            })
    }
}
