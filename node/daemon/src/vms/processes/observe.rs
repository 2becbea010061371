//! Reads the state of a VM process.

use std::io;
use std::time::Instant;

use godwit_control_plane::agent::{Doing, End, Sending};
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_guest::guest_process::retained_memory;
use godwit_proto::api::GuestMemory;
use godwit_proto::cluster::Standby;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, PAGE_BYTES};
use godwit_proto::process::{self, Departure, GuestState, Leaving, MandateState, Parting};
use rustix::process::{Signal, pidfd_send_signal};

use super::controls::Counters;
use super::stage::stage;
use super::supervisor::GuestSupervisor;
use super::usage::{Traffic, Usage, processor_time};
use crate::jobs::backup_status;

impl GuestSupervisor {
    /// Starts a keeper process for the memory that a guest leaves here, if the guest was moved by `migration` and that
    /// was requested. The guest's own process cannot do it: its jail lets it start no other process.
    fn keep_memory(&self, migration: MigrationId, parting: &Parting) {
        let asked = self
            .shared
            .known()
            .retain
            .take_if(|(of, _)| *of == migration);
        let Some((_, time)) = asked.filter(|(_, time)| !time.is_zero()) else {
            return;
        };
        if *parting != Parting::Moved {
            return;
        }
        let taken = Client::connect(&self.dir.join("guest.sock")).and_then(Client::take_over);
        let kept = taken.map_err(io::Error::other).and_then(|(left, by)| {
            if by != Some(migration) {
                return Err(io::Error::other(
                    "the VM process returned memory from a different migration",
                ));
            }
            retained_memory::start(&left.memory, migration, time)
        });
        self.shared.known().gave_memory = kept.is_ok();
        if let Err(error) = kept {
            tracing::warn!(%error, %migration, "cannot retain the memory of a migrated VM for a return migration");
        }
    }

    /// Records the progress of a migration away, and returns it as JSON.
    fn read_progress(
        &self,
        client: &mut Client,
        departure: Option<&Departure>,
    ) -> Result<Option<String>, ClientError> {
        let Some(Departure { stage, migration }) = departure else {
            return Ok(None);
        };
        match stage {
            Leaving::Copying | Leaving::AwaitsWindow | Leaving::MaySwitch => {
                let progress = client.migration_progress()?;
                Ok(progress.inspect(|progress| self.readings.add(*migration, progress)))
            }
            Leaving::Ended { .. } => {
                self.readings.end(*migration);
                Ok(None)
            }
        }
    }

    /// Reads the state of the process.
    pub(super) fn look(&self, client: &mut Client) -> Result<(), ClientError> {
        let status = client.standing()?;
        if let MandateState::Ended(reason) = status.state {
            return Err(ClientError::Exited(reason));
        }
        if let Some(Departure {
            migration,
            stage: Leaving::Ended { parting, .. },
        }) = &status.departure
        {
            self.keep_memory(*migration, parting);
        }
        self.watch_standby(status.standby.as_ref());
        let requested = Instant::now();
        let stats = match client.stats() {
            Ok(stats) => Some(stats),
            // The process has no guest yet.
            Err(ClientError::Refused(_)) => None,
            Err(error) => return Err(error),
        };
        let progress = self.read_progress(client, status.departure.as_ref())?;
        let total_traffic = stats
            .as_ref()
            .map(|stats| Traffic::of(&stats.devices))
            .unwrap_or_default();
        let is_output_blocked = self.watch_output(status.standby.as_ref(), &total_traffic);
        let runs = stats.as_ref().map(|stats| stats.state);
        let devices = stats.as_ref().map_or(&[][..], |stats| &stats.devices);
        let backups = backup_status::read(&self.dir, |id| {
            devices.is_empty() || devices.iter().any(|disk| disk.id == id)
        });
        let pid = self.shared.known().pid;
        // The process has just answered, so the pid still belongs to it.
        let processor_time = pid.and_then(processor_time).unwrap_or_default();
        self.shared.update(|known| {
            known.progress = progress;
            let mandate = status.mandate.as_ref();
            let is_stalled = known.stall.update(requested, stats.as_ref(), mandate, &backups);
            if let (Some(error), Some(process)) = (&known.stall.failure, &known.process) {
                tracing::error!(%error, dir = %self.dir.display(), "killing a VM whose memory is lost");
                let _ = pidfd_send_signal(process, Signal::KILL);
            }
            known.counters = stats.as_ref().map(|stats| Counters::of(stats, requested)).unwrap_or_default();
            known.usage = stats.map(|stats| Usage {
                resident_bytes: stats.resident_bytes,
                processor_time,
                processor_permille: known.meter.share(Instant::now(), processor_time),
                dirty_bytes_per_second: stats
                    .dirty_pages_per_second
                    .map(|pages| pages * PAGE_BYTES),
                traffic: known
                    .traffic_meter
                    .rate(Instant::now(), total_traffic),
                total_traffic,
                is_output_blocked,
                guest_memory: GuestMemory::of(&stats.devices),
            });
            let found = &mut known.found;
            found.is_unread = false;
            found.standby = status.standby.or_else(|| known.standby.rejection.clone());
            if let Some(mandate) = &status.mandate {
                found.epoch = mandate.epoch;
                found.leased = mandate.leased;
            }
            let over = status.state == MandateState::Over;
            let comes_by = match status.mandate.as_ref().map(|mandate| mandate.origin) {
                Some(process::Origin::Moved(migration)) if !status.ran => Some(migration),
                _ => None,
            };
            let is_standby = comes_by == Some(Standby::session(found.guest, found.epoch));
            found.doing = match (status.state, comes_by, runs) {
                (MandateState::Waiting, ..) if is_standby => Doing::Starting,
                (MandateState::Waiting, Some(migration), _) => match &found.doing {
                    Doing::Receiving { .. } => found.doing.clone(),
                    // The daemon was restarted and has lost the token, so the guest cannot arrive.
                    _ => Doing::Receiving {
                        migration,
                        token: None,
                    },
                },
                (MandateState::Over, Some(_), _) => Doing::Ended(End::NeverRan(CodedError::new(
                    ErrorCode::NoLease,
                    "the VM was handed over to this node, but the node had no lease to run it",
                ))),
                (_, _, Some(GuestState::Running)) if !is_stalled => Doing::Running,
                (MandateState::Waiting, _, _) | (_, _, None) => Doing::Starting,
                _ => Doing::Paused,
            };
            // The process may still report an earlier migration than the one that was requested last.
            if let Some(Departure {
                migration,
                stage: leaving,
            }) = status.departure
                && found
                    .sending
                    .as_ref()
                    .is_none_or(|sending| sending.migration == migration)
            {
                let stage = stage(&leaving, over);
                found.sending = Some(Sending { migration, stage });
                if let Leaving::Ended { receipt, .. } = leaving
                    && known.receipted.replace(migration) != Some(migration)
                {
                    known.receipt = Some((migration, receipt));
                }
            }
        });
        Ok(())
    }
}
