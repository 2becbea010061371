//! Carries the requests for pages on the standby's disks (MIG-110) over the fault stream, which has no other use here.

use std::sync::{Arc, Mutex, mpsc};

use godwit_proto::migrate::{DiskPages, DiskPagesFound, FromSource, FromTarget};
use tokio::sync::mpsc::UnboundedReceiver;

use super::control::{to_primary, to_standby};
use crate::disk_pages::{Filler, Input};
use crate::locked;
use crate::transport::Framed;

/// The primary's end. It runs until the sender of `requests` is gone, or the stream ends.
pub(super) async fn send(
    mut stream: Framed,
    mut requests: UnboundedReceiver<DiskPages>,
    inputs: mpsc::Sender<Input>,
) -> Option<()> {
    loop {
        tokio::select! {
            request = requests.recv() => {
                to_standby(&mut stream, FromSource::DiskPages(Box::new(request?))).await.ok()?;
            }
            frame = stream.receiver.next() => {
                if let FromTarget::DiskPagesFound(answer) = FromTarget::from_frame(&frame.ok()?).ok()? {
                    inputs.send(Input::Answer(answer)).ok()?;
                }
            }
        }
    }
}

/// The standby's end. If it ends early, the primary sends the pages itself.
pub(super) async fn serve(
    mut stream: Framed,
    filler: Arc<Mutex<Option<Filler>>>,
    mut answers: UnboundedReceiver<DiskPagesFound>,
) -> Option<()> {
    loop {
        tokio::select! {
            biased;
            answer = answers.recv() => {
                to_primary(&mut stream, FromTarget::DiskPagesFound(Box::new(answer?))).await.ok()?;
            }
            frame = stream.receiver.next() => {
                if let FromSource::DiskPages(request) = FromSource::from_frame(&frame.ok()?).ok()? {
                    locked(&filler).as_mut()?.serve(*request).ok()?;
                }
            }
        }
    }
}
