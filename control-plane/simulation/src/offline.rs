//! Offline migrations: the target's daemon claims the migration, copies the volume, and commits the result.

use godwit_control_plane::agent::Action;
use godwit_proto::cluster::{AbortCause, Command, Migration, MigrationCommand};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::Broken;
use super::faults::Fault;
use super::world::{Event, World};

/// How far a daemon has come with an offline migration. It takes one step per poll.
#[derive(Clone, Copy, Debug)]
pub(super) enum Transfer {
    Claiming,
    /// Between these inodes.
    Copying {
        from: usize,
        to: usize,
    },
    Copied,
    Failed,
}

impl World {
    pub(super) fn migrate_offline(&mut self, host: usize) {
        self.advance_view(host, 0);
        let found = &self.hosts[host];
        let arriving = found
            .view
            .0
            .offline_migrations()
            .filter(|migration| migration.target == found.id);
        for migration in arriving.cloned().collect::<Vec<_>>() {
            let before = self.hosts[host]
                .daemon
                .as_ref()
                .and_then(|daemon| daemon.transfers.get(&migration.id).copied());
            let after = self.transfer(host, &migration, before.unwrap_or(Transfer::Claiming));
            if let Some(daemon) = &mut self.hosts[host].daemon {
                daemon
                    .transfers
                    .insert(migration.id, after.unwrap_or(Transfer::Failed));
            }
        }
    }

    /// Takes one step. `None` if it fails.
    fn transfer(&mut self, host: usize, record: &Migration, step: Transfer) -> Option<Transfer> {
        let (migration, source) = (record.id, self.host_of(record.source));
        let is_connected = self.hosts[source].daemon.is_some() && !self.is_cut(host, source);
        // The real daemon learns from the response whether the claim is its own.
        let token = self.hosts[host].boot.to_string();
        let command = match step {
            Transfer::Claiming if record.token.is_none() => {
                MigrationCommand::TargetReady { migration, token }
            }
            Transfer::Claiming => {
                if record.token != Some(token) && self.setup.broken != Broken::RepeatedOfflineCopy {
                    self.count("offline migrations found after a restart");
                    return None;
                }
                let to = self
                    .open_volume(host, (record.guest, record.successor), Some(migration))
                    .ok()??;
                let from = is_connected.then(|| self.open_departing(source, record))??;
                self.strike_transfer(source, host);
                return Some(Transfer::Copying { from, to });
            }
            Transfer::Copying { from, to } => {
                if !is_connected || self.lacks_space(host, "offline migrations without space") {
                    return None;
                }
                let write = self.hosts[source].disk.pool.files[from].cached.write;
                let copy = &mut self.hosts[host].disk.pool.files[to];
                copy.cached.write = write;
                if self.setup.broken != Broken::NoOfflineSync {
                    copy.sync();
                }
                self.count("offline copies");
                if matches!(
                    self.setup.broken,
                    Broken::NoOfflineSync | Broken::RepeatedOfflineCopy
                ) {
                    // A fault at this point exposes both, which saves many seeds.
                    let delay = self.between(20, 60);
                    self.after(delay, Event::Fault(Fault::PowerCut(host, delay)));
                }
                self.strike_transfer(source, host);
                return self.transfer(host, record, Transfer::Copied);
            }
            Transfer::Copied => MigrationCommand::Complete {
                migration,
                epoch: record.successor,
                receipt: None,
            },
            Transfer::Failed => MigrationCommand::Abort {
                migration,
                cause: AbortCause::NotOpened,
                error: CodedError::new(ErrorCode::LinkLost, "the copy failed"),
            },
        };
        self.take_up(host, Action::Propose(Command::Migration(command)));
        Some(step)
    }

    fn open_departing(&mut self, source: usize, record: &Migration) -> Option<usize> {
        self.advance_view(source, self.log.entries.len());
        self.hosts[source].view.0.offline_migration(record.id)?;
        let inode = self
            .open_volume(source, (record.guest, record.successor), None)
            .ok()?;
        self.prepare_departure(source, record.guest, record.id);
        inode
    }

    /// Sometimes injects a fault right after a step.
    fn strike_transfer(&mut self, source: usize, target: usize) {
        let (moment, length) = (self.between(0, 10), self.between(100, 4_000));
        let fault = match self.random.below(10) {
            0 => Fault::PowerCut(source, length),
            1 | 2 => Fault::PowerCut(target, length),
            3 => Fault::FillPool(target, length),
            _ => return,
        };
        self.after(moment, Event::Fault(fault));
    }
}
