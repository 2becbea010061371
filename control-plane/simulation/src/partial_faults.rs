//! Switch outages, HA pauses, and nodes that report faults.

use std::time::Duration;

use godwit_proto::cluster::{
    self, Command, FailoverPolicy, Guest, HaPausePhase, HealthCommand, PoolFault,
};
use godwit_proto::id::PoolId;

use super::faults::Fault;
use super::tests::{chosen_seeds, variable};
use super::world::{Failure, World};
use super::{FAULTS, Setup};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

impl World {
    pub(super) fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        self.until(end);
        self.now = end;
    }

    /// The switch is off for `length`, and its ports return within a further second.
    fn reboot_switch(&mut self, length: Duration) {
        let returns = Vec::from_iter((0..self.hosts.len()).map(|_| length + self.between(0, 1000)));
        for (a, first) in returns.iter().enumerate() {
            for (b, second) in returns.iter().enumerate().take(a) {
                self.strike(Fault::Cut(a, b, *first.max(second)));
            }
        }
        self.pass(length + seconds(15));
    }

    fn count_of(&self, what: &str) -> u64 {
        self.seen.get(what).copied().unwrap_or(0)
    }

    /// A random request to pause or resume HA, or a node's report on its shared pools or its hanging data directory.
    fn health_request(&mut self) -> HealthCommand {
        let host = self.random.below(self.hosts.len() as u64) as usize;
        let pools = (0..4).map(|pool| {
            cluster::Fault::Pool(PoolId::from_bytes([pool; 16]), PoolFault::Unreachable)
        });
        match self.random.below(8) {
            0 | 1 => HealthCommand::PauseHa(10 + self.random.below(30) as u32),
            2 | 3 => HealthCommand::ResumeHa { force: false },
            4 => HealthCommand::Report(self.hosts[host].id, Vec::new()),
            5 | 6 => {
                let until = self.now + self.between(1_000, 20_000);
                self.hosts[host].ledger_hangs_until = until.min(FAULTS);
                let faults = pools.chain([cluster::Fault::DataDirectory]);
                let faults = faults.map(|fault| (fault, String::new()));
                HealthCommand::Report(self.hosts[host].id, faults.collect())
            }
            _ => HealthCommand::Report(
                self.hosts[host].id,
                pools.map(|fault| (fault, String::new())).collect(),
            ),
        }
    }
}

/// A cluster that does not upgrade meanwhile.
fn upgraded(seed: u64) -> Setup {
    let mut setups = (seed * 8..).map(Setup::of_seed);
    setups.find(|setup| !setup.upgrades()).unwrap()
}

#[test]
fn a_switch_outage_fails_no_vm_over() {
    for seed in chosen_seeds(6) {
        let mut world = World::new(Setup::of_seed(seed));
        world.pass(seconds(8));
        let length = world.between(1_000, if seed % 4 == 0 { 120_000 } else { 10_000 });
        world.reboot_switch(length);
        let outcome = (world.count_of("failovers"), &world.wrong);
        assert_eq!(outcome, (0, &None), "seed {seed}, {length:?}");
        assert_eq!(world.unhealed(), [""; 0], "seed {seed}, {length:?}");
    }
}

#[test]
fn during_an_ha_pause_a_switch_outage_pauses_no_vm() {
    for seed in chosen_seeds(2) {
        let mut world = World::new(upgraded(seed));
        world.pass(seconds(8));
        world.user(Command::Health(HealthCommand::PauseHa(180)));
        world.pass(seconds(5));
        let phase = world.truth.ha_pause().map(|pause| pause.phase);
        assert_eq!(phase, Some(HaPausePhase::Active), "seed {seed}");
        let has_failover = |guest: &Guest| guest.failover != FailoverPolicy::Never;
        assert!(world.truth.guests().any(has_failover));
        let before = world.count_of("pauses for want of a proof");
        let length = world.between(1_000, 120_000);
        world.reboot_switch(length);
        let pauses = world.count_of("pauses for want of a proof") - before;
        let outcome = (pauses, world.count_of("failovers"), &world.wrong);
        assert_eq!(outcome, (0, 0, &None), "seed {seed}, {length:?}");
    }
}

#[test]
fn ha_pauses_and_evacuations_amid_all_other_faults_run_no_vm_twice() {
    let mut evacuations = 0;
    for seed in chosen_seeds(5) {
        let mut world = World::new(upgraded(seed));
        world.schedule_faults();
        while world.now < FAULTS && world.wrong.is_none() {
            let wait = world.between(200, 8_000);
            world.pass(wait);
            let request = world.health_request();
            world.user(Command::Health(request));
        }
        // Requests may be lost until the hosts are back.
        for _ in 0..10 {
            world.pass(seconds(2));
            for node in Vec::from_iter(world.hosts.iter().map(|host| host.id)) {
                world.user(Command::Health(HealthCommand::Report(node, Vec::new())));
            }
        }
        let migrations = world.truth.migrations();
        evacuations += migrations
            .filter(|one| one.reason == cluster::MigrationReason::HostFault)
            .count();
        if let Err(Failure { what, .. }) = world.run() {
            panic!("{what}; GODWIT_SIM_FIRST={seed} GODWIT_SIM_SEEDS=1 repeats it");
        }
    }
    assert!(evacuations > 0 || variable("GODWIT_SIM_SEEDS").is_some());
}
