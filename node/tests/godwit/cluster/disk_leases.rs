//! Guests with disks that all nodes reach: their leases lie there, too.

use std::path::{Path, PathBuf};
use std::time::Duration;

use godwit_proto::process::GuestState;
use godwit_testkit::stays_true;
use rustix::process::{Signal, kill_process};

use super::stamps::lease_in;
use super::{Cluster, HEARTBEAT};

impl Cluster {
    /// A guest with a volume of 16 MiB in a pool that all nodes share. Returns the pool.
    pub(super) fn create_on_shared_disk(&self, name: &str, cmdline: &str) -> PathBuf {
        let pool = self.create_pool("shared", "shared");
        self.run(0, "volume create root --pool shared --size 16M");
        self.create_with(name, cmdline, "--failover restart --disk root");
        pool
    }

    /// Waits until the process of `db` holds its disk lease. Until then, it depends on its node's lease.
    fn until_disk_lease_held(&self, pool: &Path) {
        self.until("the disk lease is held", |cluster| {
            let (lease, epoch) = (lease_in(pool)?, cluster.try_vm(0, "db")["epoch"].as_u64()?);
            // The first write only applies for the lease.
            (lease.owner.epoch.get() == epoch && lease.counter > 1).then_some(())
        });
    }
}

#[test]
fn without_a_majority_a_guest_on_a_shared_disk_runs_on() {
    let mut cluster = Cluster::with_short_leases(3);
    let pool = cluster.create_on_shared_disk("db", HEARTBEAT);
    let home = cluster.until_running(0, "db");
    cluster.until_disk_lease_held(&pool);
    assert_eq!(std::fs::read_dir(pool.join("leases")).unwrap().count(), 1);
    for other in [(home + 1) % 3, (home + 2) % 3] {
        cluster.kill(other);
    }
    let runs = |cluster: &Cluster| cluster.processes(home) == [GuestState::Running];
    // Twice the node's lease.
    stays_true(Duration::from_secs(6), "the VM runs", || runs(&cluster));
    assert_eq!(cluster.ask(home, "node cordon a").code, Some(71));
    // Its own daemon is not needed either.
    cluster.kill(home);
    stays_true(Duration::from_secs(4), "the VM runs", || runs(&cluster));
}

#[test]
fn a_guest_on_a_shared_disk_is_moved_and_restarted_elsewhere_when_its_lease_there_is_over() {
    let mut cluster = Cluster::with_short_leases(3);
    let pool = cluster.create_on_shared_disk("db", HEARTBEAT);
    let first = cluster.until_running(0, "db");
    let second = (first + 1) % 3;
    cluster.migrate(first, "db", second);
    cluster.until_running_on(first, "db", |host| host == second);
    cluster.until_disk_lease_held(&pool);
    assert_eq!(cluster.processes(second), [GuestState::Running]);
    // The daemon is dead and the guest lives: nobody else runs it, whatever was decided.
    let victims = cluster.process_ids(second);
    cluster.kill(second);
    let other = (second + 1) % 3;
    cluster.until_lost(other, second);
    let elsewhere = |cluster: &Cluster| {
        let others = (0..3).filter(|index| *index != second);
        others
            .flat_map(|index| cluster.processes(index))
            .filter(|state| *state == GuestState::Running)
            .count()
    };
    stays_true(Duration::from_secs(8), "only the old VM runs", || {
        cluster.processes(second) == [GuestState::Running] && elsewhere(&cluster) == 0
    });
    for victim in victims {
        kill_process(victim, Signal::KILL).unwrap();
    }
    cluster.until("it runs elsewhere", |cluster| elsewhere(cluster) == 1);
}
