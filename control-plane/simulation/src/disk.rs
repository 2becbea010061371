//! Leases on shared disks: one sector for each guest that has one. Reads and writes take time. A
//! write lands within the assumed bound or never, is acknowledged or not, and may land after its
//! process has ended.

use std::time::Duration;

use godwit_control_plane::lease::{DiskCommand, DiskEvent, DiskHolder, DiskTiming, Ended};
use godwit_control_plane::ownership::RunEvent;
use godwit_proto::cluster::{DiskLease, DiskOwner};

use super::LEASE;
use super::daemon::Role;
use super::host::Key;
use super::process::Timer;
use super::world::{Event, World};

const IO_BOUND: Duration = Duration::from_secs(1);

/// One process's access to a lease on a disk.
pub(super) struct DiskEnd {
    holder: DiskHolder,
    /// When the last read began.
    read_at: Duration,
    told: Option<Duration>,
}

impl World {
    pub(super) fn disk_owner(&self, host: usize, key: Key) -> DiskOwner {
        DiskOwner {
            node: self.hosts[host].id,
            epoch: key.1,
        }
    }

    /// A process starts to take the lease of its guest.
    pub(super) fn open_disk(&mut self, host: usize, key: Key, relinquished_by: Option<DiskOwner>) {
        let (clock, now, bound) = (self.clock(host), self.now, self.setup.bound());
        let me = self.disk_owner(host, key);
        let timing = DiskTiming {
            lease: Duration::from_millis(LEASE.duration_ms.into()),
            renew: Duration::from_millis(LEASE.renew_ms.into()),
            io_bound: IO_BOUND,
        };
        if let Some(process) = self.process(host, key) {
            process.disk = Some(DiskEnd {
                holder: DiskHolder::new(key.0, me, timing, bound, relinquished_by, clock),
                read_at: now,
                told: None,
            });
            self.disk_event(host, key, DiskEvent::Tick);
        }
    }

    /// Releases the lease of a guest that was given up.
    pub(super) fn give_up_disk(&mut self, host: usize, key: Key) {
        if let Some(disk) = self.process(host, key).and_then(|p| p.disk.as_mut()) {
            disk.holder.give_up();
            self.disk_event(host, key, DiskEvent::Tick);
        }
    }

    /// Releases the lease of a guest that was stopped in an orderly way, so that its next owner
    /// need not wait.
    pub(super) fn release_disk(&mut self, host: usize, key: Key) {
        let me = self.disk_owner(host, key);
        let sector = self.sectors.get_mut(&key.0);
        if let Some(sector) = sector.filter(|sector| sector.owner == me) {
            sector.released = true;
        }
    }

    pub(super) fn disk_event(&mut self, host: usize, key: Key, event: DiskEvent) {
        let (clock, now) = (self.clock(host), self.now);
        let Some(process) = self.process(host, key) else {
            return;
        };
        let birth = process.birth;
        let Some(disk) = process.disk.as_mut() else {
            return;
        };
        let command = disk.holder.handle(event, clock);
        if command == Some(DiskCommand::Read) {
            disk.read_at = now;
        }
        let (read_at, deadline) = (disk.read_at, disk.holder.deadline());
        let until = disk.holder.until().filter(|until| disk.told < Some(*until));
        disk.told = disk.told.max(until);
        let ended = disk.holder.ended();
        match command {
            Some(DiskCommand::Read) => {
                let delay = self.between(0, 100);
                self.after(delay, Event::ReadSector { host, key, birth });
            }
            Some(DiskCommand::Write(record)) => {
                let delay = self.between(0, 100);
                let in_time = now + delay < read_at + IO_BOUND;
                let lands = in_time && !self.random.one_in(50);
                let told = in_time && !self.random.one_in(50);
                let write = Event::WriteSector(host, key, lands.then_some(record), told);
                self.after(delay, write);
            }
            None => {
                if let Some(deadline) = deadline {
                    let at = self.hosts[host].true_time(deadline, now);
                    self.timer(host, key, at - now, Timer::Disk(DiskEvent::Tick));
                }
            }
        }
        if let Some(until) = until {
            let epoch = key.1;
            self.tell(host, key, RunEvent::DiskLease { epoch, until });
        }
        if let Some(Ended::Superseded(epoch)) = ended {
            self.tell(host, key, RunEvent::NewerEpoch(epoch));
        }
    }

    pub(super) fn read_sector(&mut self, host: usize, key: Key, birth: u64) {
        let record = self.sectors.get(&key.0).copied();
        let is_same = self.process(host, key).is_some_and(|p| p.birth == birth);
        if is_same {
            let event = match self.is_out(host) {
                true => DiskEvent::Failed,
                false => DiskEvent::Read(record),
            };
            let delay = self.between(0, 50);
            self.timer(host, key, delay, Timer::Disk(event));
        }
    }

    pub(super) fn write_sector(
        &mut self,
        host: usize,
        key: Key,
        record: Option<DiskLease>,
        told: bool,
    ) {
        let landed = record.filter(|_| !self.is_out(host));
        self.sectors.extend(landed.map(|record| (key.0, record)));
        let event = match landed.is_some() && told {
            true => DiskEvent::Written,
            false => DiskEvent::Failed,
        };
        self.timer(host, key, Duration::ZERO, Timer::Disk(event));
    }

    /// The leader reads the leases that its controller watches. With every third seed it cannot, like an older version.
    pub(super) fn read_disk_leases(&mut self, host: usize) {
        if self.is_out(host) || self.setup.seed.is_multiple_of(3) {
            return;
        }
        let clock = self.clock(host);
        let found = &mut self.hosts[host];
        if let Some(Role::Leader(leader)) = found.daemon.as_mut().map(|daemon| &mut daemon.role)
            && let Some(controller) = &mut leader.controller
        {
            for guest in controller.disk_leases_to_read(clock, &found.replica) {
                if let Some(lease) = self.sectors.get(&guest).filter(|lease| !lease.released) {
                    controller.disk_lease_read(clock, guest, (lease.owner.epoch, lease.counter));
                }
            }
        }
    }

    /// Whether a host cannot reach the shared disks.
    fn is_out(&self, host: usize) -> bool {
        self.hosts[host].disks_out_until > self.now
    }
}
