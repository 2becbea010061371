//! Taps that a privileged process has created for the guest of this process. They are kept until the
//! process ends, for the next guest if building one fails.

use std::fs::File;
use std::io;
use std::sync::Mutex;

use godwit_proto::cluster::limits::MAX_GUEST_NETWORKS;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::HandedTap;
use godwit_vmm::devices::virtio::net::MAX_QUEUE_PAIRS;
use godwit_vmm::guest::TapQueues;

use super::GuestSlot;
use crate::locked;

/// The queues of the taps, by the id of their network card; `None` if the guest opens taps itself.
#[derive(Debug, Default)]
pub(super) struct Taps(Mutex<Option<TapQueues>>);

impl Taps {
    /// Duplicates the queues for a guest that is being built.
    pub(super) fn copies(&self) -> Result<Option<TapQueues>, CodedError> {
        let kept = locked(&self.0);
        let Some(taps) = &*kept else { return Ok(None) };
        let copies = taps.iter().map(|(id, queues)| {
            let queues = queues.iter().map(File::try_clone);
            Ok((id.clone(), queues.collect::<io::Result<_>>()?))
        });
        let copies = copies.collect::<io::Result<TapQueues>>();
        copies.map(Some).map_err(|error| {
            CodedError::from_error(ErrorCode::Tap, &error).with_fix("raise the open file limit")
        })
    }

    /// Closes the queues of one NIC.
    pub(super) fn remove(&self, id: &str) {
        if let Some(taps) = &mut *locked(&self.0) {
            taps.retain(|(of, _)| of != id);
        }
    }

    /// Closes the queues.
    pub(super) fn clear(&self) {
        *locked(&self.0) = None;
    }
}

impl GuestSlot {
    /// Whether `taps` can be taken for the guest. Returns the number of their queues.
    ///
    /// # Errors
    /// There is a guest already, or there are more taps than a guest can have.
    pub fn can_take_taps(&self, taps: &[HandedTap]) -> Result<usize, CodedError> {
        if !self.is_empty() {
            let text = "this VM process has already been used for a VM or is waiting for one";
            return Err(CodedError::new(ErrorCode::WrongState, text)
                .with_fix("pass the tap devices before creating the VM"));
        }
        let few = taps.iter().all(|tap| tap.queues <= MAX_QUEUE_PAIRS);
        if taps.len() > MAX_GUEST_NETWORKS || !few {
            let text = format!(
                "a VM can have at most {MAX_GUEST_NETWORKS} tap devices with {MAX_QUEUE_PAIRS} queues each"
            );
            return Err(CodedError::new(ErrorCode::ConfigInvalid, text));
        }
        Ok(taps.iter().map(|tap| usize::from(tap.queues)).sum())
    }

    /// Keeps `queues`, which are those of `taps` in this order, for the guest. They replace all
    /// earlier ones.
    pub fn take_taps(&self, taps: Vec<HandedTap>, queues: Vec<File>) {
        let mut queues = queues.into_iter();
        let taps = taps.into_iter().map(|tap| {
            let of_tap = queues.by_ref().take(tap.queues.into()).collect();
            (tap.id, of_tap)
        });
        *locked(&self.taps.0) = Some(taps.collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guest_process::guest_slot::GuestSlotOptions;

    fn tap(id: &str, queues: u16) -> HandedTap {
        let id = id.into();
        HandedTap { id, queues }
    }

    fn counts(machine: &GuestSlot) -> Option<Vec<(String, usize)>> {
        let copies = machine.taps.copies().unwrap()?;
        let counts = copies.into_iter().map(|(id, queues)| (id, queues.len()));
        Some(counts.collect())
    }

    #[test]
    fn queues_are_kept_by_card_for_every_guest_that_is_tried_and_go_with_the_end() {
        let machine = GuestSlot::new(GuestSlotOptions::default()).unwrap();
        assert_eq!(counts(&machine), None);
        let taps = vec![tap("net0", 2), tap("net1", 1)];
        assert_eq!(machine.can_take_taps(&taps).unwrap(), 3);
        let queues = (0..3).map(|_| tempfile::tempfile().unwrap()).collect();
        machine.take_taps(taps, queues);
        for _ in 0..2 {
            let kept = vec![("net0".to_owned(), 2), ("net1".to_owned(), 1)];
            assert_eq!(counts(&machine), Some(kept));
        }
        machine.end(godwit_proto::process::ExitReason::Stopped);
        assert_eq!(counts(&machine), None);
        let error = machine.can_take_taps(&[]).unwrap_err();
        assert_eq!(error.code(), ErrorCode::WrongState);
    }

    #[test]
    fn more_taps_than_a_guest_can_have_are_refused_before_any_comes() {
        let machine = GuestSlot::new(GuestSlotOptions::default()).unwrap();
        let many = vec![tap("net0", 1); MAX_GUEST_NETWORKS + 1];
        for wrong in [many, vec![tap("net0", MAX_QUEUE_PAIRS + 1)]] {
            let error = machine.can_take_taps(&wrong).unwrap_err();
            assert_eq!(error.code(), ErrorCode::ConfigInvalid);
        }
    }
}
