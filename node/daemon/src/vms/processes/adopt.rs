//! Takes over a VM process that an earlier daemon started.

use std::time::Duration;

use godwit_control_plane::agent::End;
use godwit_control_plane::feature_level::unsupported_process;
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_proto::cluster::Standby;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::Origin;

use super::end;
use super::supervisor::{GuestSupervisor, Order, Termination};
use crate::host::binary;

const RETRY: Duration = Duration::from_secs(1);

impl GuestSupervisor {
    /// Finds the process, and returns whether it was ordered destroyed meanwhile.
    ///
    /// An error such as a lack of file descriptors says nothing about the process. Reporting its VM as ended would let
    /// the cluster start a second copy, so this keeps trying.
    ///
    /// # Errors
    /// The process is certainly gone.
    pub(super) fn adopt(&self) -> Result<(GuestProcess, bool), CodedError> {
        let (mut is_logged, mut is_unwanted) = (false, false);
        loop {
            let error = match GuestProcess::adopt(&self.dir.join("guest.sock")) {
                Ok(process) => match self.hold(process.pid()) {
                    Ok(()) => {
                        // It is supervised like any other: without its lease it would pause, and the VM would fail over.
                        if binary::recorded(&self.dir).is_none() {
                            let error = unsupported_process(&self.name());
                            tracing::error!(%error, fix = error.fix, "the VM keeps running, with few features");
                        }
                        return Ok((process, is_unwanted));
                    }
                    Err(error) => error,
                },
                Err(error) if end::is_absent(&error) => {
                    let text = "its host restarted, or its process died while the daemon was down";
                    return Err(CodedError::new(ErrorCode::Other, text));
                }
                Err(error) => error.coded(),
            };
            if !std::mem::replace(&mut is_logged, true) {
                tracing::error!(%error, dir = %self.dir.display(), "cannot attach to a VM process; retrying");
            }
            std::thread::sleep(RETRY);
            // The agent repeats the other orders if they still matter.
            for order in self.orders.queue.try_iter() {
                is_unwanted |= matches!(order, Order::Destroy);
            }
        }
    }

    /// Ends a process that the earlier daemon never gave its VM. It would wait forever, and the cluster with it.
    pub(super) fn end_if_abandoned(&self, mut client: Client) -> Result<Client, Termination> {
        let is_unused = client.standing().is_ok_and(|status| {
            let is_target = status
                .mandate
                .is_some_and(|mandate| matches!(mandate.origin, Origin::Moved(id) if id != Standby::session(mandate.guest, mandate.epoch)));
            !status.ran && !is_target && status.departure.is_none() && status.standby.is_none()
        });
        if !is_unused || !matches!(client.stats(), Err(ClientError::Refused(_))) {
            return Ok(client);
        }
        let error = CodedError::new(
            ErrorCode::Other,
            "the daemon stopped while it was starting the VM",
        );
        Err(Termination::Ended(End::Failed(error)))
    }
}
