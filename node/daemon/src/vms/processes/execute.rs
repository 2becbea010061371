//! Passes the agent's orders to a VM process.

use std::time::Duration;

use godwit_control_plane::agent::{Found, Sending, Stage};
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_migration::transport::Token;
use godwit_proto::cluster::DiskOwner;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Epoch;
use godwit_proto::process::{self, DiskTerms, Mandate, Proof};

use super::revived;
use super::supervisor::{GuestSupervisor, Order};

impl GuestSupervisor {
    pub(super) fn carry_out(&self, client: &mut Client, order: Order) -> Result<(), ClientError> {
        match order {
            Order::Prove(epoch, _) if !takes_proof(&self.shared.known().found, epoch) => Ok(()),
            Order::Prove(epoch, until) => {
                client.prove(Proof {
                    epoch,
                    until_ns: u64::try_from(until.as_nanos()).unwrap_or(u64::MAX),
                })?;
                self.shared.known().proved = Some((epoch, until));
                Ok(())
            }
            Order::SetLeased(leased) => {
                client.set_leased(leased)?;
                self.shared.update(|known| known.found.leased = leased);
                Ok(())
            }
            // The agent repeats the order until it sees the result.
            Order::Revive(epoch) if self.shared.known().found.epoch == epoch => Ok(()),
            Order::Revive(epoch) => {
                client.cancel_migration()?;
                if let Err(error) = revived::write(&self.dir, epoch) {
                    let error = CodedError::from_error(ErrorCode::Other, &error);
                    return Err(ClientError::Refused(error));
                }
                let status = client.standing()?;
                let is_canceling = status
                    .departure
                    .is_some_and(|it| !matches!(it.stage, process::Leaving::Ended { .. }));
                let Some(before) = status.mandate else {
                    return Err(ClientError::WrongAnswer {
                        request: "standing",
                    });
                };
                let was = before.epoch;
                let taken = client.mandate(Mandate {
                    epoch,
                    origin: process::Origin::Fresh,
                    disk: before.disk.map(|terms| DiskTerms {
                        predecessor: Some(DiskOwner {
                            node: terms.node,
                            epoch: was,
                        }),
                        ..terms
                    }),
                    ..before
                });
                match taken {
                    // The process accepts a repeated order once the cancellation has taken effect.
                    Err(ClientError::Refused(error))
                        if is_canceling && error.code() == ErrorCode::WrongState =>
                    {
                        return Ok(());
                    }
                    taken => taken?,
                }
                self.shared.update(|known| {
                    known.found.epoch = epoch;
                    known.found.sending = None;
                });
                Ok(())
            }
            Order::Send {
                migration,
                token,
                mut request,
            } => {
                let address = token.parse::<Token>().ok();
                let address = address.and_then(|token| token.addresses().first().copied());
                if let Some(address) = address {
                    request.to = address.to_string();
                }
                request.token = token;
                let retain = Duration::from_millis(request.terms.retain_ms.unwrap_or(0));
                self.shared.known().retain = Some((migration, retain));
                let begun = client.leave(migration, *request);
                if let Err(error) = &begun {
                    let stage = Stage::Kept(error.coded());
                    let sending = Some(Sending { migration, stage });
                    self.shared.update(|known| known.found.sending = sending);
                }
                begun
            }
            Order::AllowSwitch => client.open_window(),
            Order::CancelSend => client.cancel_migration(),
            Order::Standby { request, is_paused } => {
                self.request_standby(client, *request, is_paused)
            }
            Order::Refresh | Order::Stop(_) | Order::End | Order::Destroy => Ok(()),
        }
    }
}

/// Whether a lease proof for `epoch` may be sent to the process. A proof of a later epoch would destroy a VM that is about
/// to be revived under it, and the epoch of an adopted process is certain only once the process has reported it.
pub(super) fn takes_proof(process: &Found, epoch: Epoch) -> bool {
    !process.is_unread && process.epoch == epoch
}
