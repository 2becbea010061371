//! Reports of VMs that raise an event.

use godwit_proto::cluster::{EventKind, GuestCommand, GuestNote, GuestReport, ObjectRef, limits};

use super::{Context, Refusal, State};

impl State {
    pub(super) fn apply_noted(
        &mut self,
        context: &Context<'_>,
        report: &GuestReport,
        note: &GuestNote,
    ) -> Result<ObjectRef, Refusal> {
        let object = self.apply_guest(context, &GuestCommand::Report(report.clone()))?;
        // A bad note is corrected, not rejected: members that skip it must reach the same revision.
        let end = note.message.floor_char_boundary(limits::MAX_TEXT_BYTES);
        let message = note.message[..end].replace(char::is_control, " ");
        self.happened(context, object, EventKind::Updated, message);
        Ok(object)
    }
}
