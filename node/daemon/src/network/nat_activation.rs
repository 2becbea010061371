//! Whether the NAT network is on this node. It comes when a guest needs it, and the guest's tap waits for it.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use godwit_network::{BRIDGE, Config, NatNetwork, Range};
use godwit_proto::cluster::MachineNet;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use tokio::sync::Notify;

use super::address_owners::AppliedOwners;
use super::faults::NatFaults;
use crate::threads::locked;

/// How long a guest waits for the network.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long a migration waits for the firewall. A drain matters more than its VMs' connections.
const FIREWALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a successful check counts. It runs five programs, and a daemon needs its result several times as it starts.
const CHECK_LIFETIME: Duration = Duration::from_secs(5);

/// Shared by the keeper of the network and those who need it.
#[derive(Default)]
pub(crate) struct NatActivation {
    known: Mutex<Known>,
    changed: Condvar,
    called: Notify,
    table_changed: Notify,
    last_passed_check: Mutex<Option<(Range, Instant)>>,
    pub(super) owners: AppliedOwners,
    pub(crate) faults: NatFaults,
}

#[derive(Default)]
struct Known {
    is_here: bool,
    can_come: bool,
    can_isolate: bool,
    /// See [`NatActivation::set_ranges`].
    ranges: Option<BTreeSet<Range>>,
    /// Counts how often the firewall table has lost its content.
    table_generation: u64,
    /// The NICs whose connections that table keeps if they migrate here.
    prepared: BTreeSet<[u8; 6]>,
    /// How many taps are about to be made, plus the open connections of this node to VMs.
    awaited: usize,
    /// Why the network cannot come.
    trouble: Option<CodedError>,
}

/// Keeps the network on this node until the taps are made.
pub(crate) struct NatGuard(Option<Arc<NatActivation>>);

impl Drop for NatGuard {
    fn drop(&mut self) {
        if let Some(nat) = &self.0 {
            nat.known().awaited -= 1;
        }
    }
}

impl NatActivation {
    /// Waits until the network is there, if one of `nets` is on it. This blocks the thread for up to [`PATIENCE`].
    ///
    /// # Errors
    /// Why this node does not have the network.
    pub(crate) fn wait_for(self: &Arc<Self>, nets: &[MachineNet]) -> Result<NatGuard, CodedError> {
        self.wait(nets, PATIENCE)
    }

    /// As [`Self::wait_for`], for NICs that `guest` is about to use.
    pub(crate) fn admit(
        self: &Arc<Self>,
        guest: GuestId,
        nets: &[MachineNet],
    ) -> Result<NatGuard, CodedError> {
        let guard = self.wait_for(nets)?;
        self.wait_for_subnets(nets)?;
        let mut on_nat = nets.iter().filter(|net| net.bridge == BRIDGE);
        if on_nat.all(|net| self.owners.wait(guest, net.mac, PATIENCE)) {
            return Ok(guard);
        }
        let text = "this node's forwarder may still take the NIC's address for another VM's";
        Err(CodedError::new(ErrorCode::Tap, text)
            .with_fix("try again; see the node's log for details"))
    }

    /// A network that was just created reaches the bridge a moment later.
    fn wait_for_subnets(&self, nets: &[MachineNet]) -> Result<(), CodedError> {
        let on_nat = nets.iter().filter(|net| net.bridge == BRIDGE);
        for range in on_nat.map(|net| Range::from_stored(net.subnet.as_deref())) {
            let waited = self
                .changed
                .wait_timeout_while(self.known(), PATIENCE, |known| {
                    known
                        .ranges
                        .as_ref()
                        .is_some_and(|all| !all.contains(&range))
                });
            let has_timed_out = waited.unwrap_or_else(PoisonError::into_inner).1.timed_out();
            let late = has_timed_out.then(|| {
                format!("timed out waiting for the subnet {range} to come up on this node")
            });
            if let Some(cause) = self.faults.why_down(range).or(late) {
                let fix = "use another node, or a network with another subnet";
                return Err(CodedError::new(ErrorCode::Tap, cause).with_fix(fix));
            }
        }
        Ok(())
    }

    /// The subnets that the last check has brought up, or found to be impossible.
    pub(super) fn set_ranges(&self, ranges: BTreeSet<Range>) {
        self.known().ranges = Some(ranges);
    }

    /// Blocks until the firewall is ready for a VM that migrates here. It would take the VM's connections for new ones.
    pub(crate) fn prepare_arrival(&self, guest: GuestId, nets: &[MachineNet]) {
        let mut on_nat = nets.iter().filter(|net| net.bridge == BRIDGE);
        if !on_nat.all(|net| self.wait_until_prepared(net.mac, FIREWALL_TIMEOUT)) {
            tracing::warn!(%guest, "timed out updating the firewall for a migrating VM; its NAT connections may break");
        }
    }

    pub(super) fn wait_until_prepared(&self, mac: [u8; 6], limit: Duration) -> bool {
        let waited = self
            .changed
            .wait_timeout_while(self.known(), limit, |known| !known.prepared.contains(&mac));
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    pub(super) fn set_prepared(&self, table_generation: u64, nics: BTreeSet<[u8; 6]>) {
        let mut known = self.known();
        if known.table_generation == table_generation {
            known.prepared = nics;
            self.changed.notify_all();
        }
    }

    pub(super) fn retain_prepared(&self, nics: &BTreeSet<[u8; 6]>) {
        self.known().prepared.retain(|mac| nics.contains(mac));
    }

    /// Brings the network up for a connection of this node, and keeps it while the guard exists. Blocks like [`Self::wait_for`].
    pub(crate) fn hold(self: &Arc<Self>) -> Option<NatGuard> {
        let guard = NatGuard(Some(self.clone()));
        let mut known = self.known();
        known.awaited += 1;
        self.called.notify_one();
        let waited = self
            .changed
            .wait_timeout_while(known, PATIENCE, |known| !known.is_here && known.can_come);
        let is_here = waited.unwrap_or_else(PoisonError::into_inner).0.is_here;
        is_here.then_some(guard)
    }

    fn wait(
        self: &Arc<Self>,
        nets: &[MachineNet],
        within: Duration,
    ) -> Result<NatGuard, CodedError> {
        if !nets.iter().any(|net| net.bridge == BRIDGE) {
            return Ok(NatGuard(None));
        }
        let mut known = self.known();
        known.awaited += 1;
        // Gives up its place when the wait is in vain.
        let guard = NatGuard(Some(self.clone()));
        self.called.notify_one();
        let waited = self
            .changed
            .wait_timeout_while(known, within, |known| !known.is_here);
        known = waited.unwrap_or_else(PoisonError::into_inner).0;
        let (is_here, trouble) = (known.is_here, known.trouble.clone());
        let lacks_isolation =
            !known.can_isolate && nets.iter().any(|net| net.filter.host_isolation);
        drop(known);
        match is_here {
            true if lacks_isolation => {
                let text = "this node's firewall cannot isolate VMs from the host";
                let fix = "use a kernel with NF_TABLES_BRIDGE and NFT_REJECT_INET, or set host-isolation=off on the NIC";
                Err(CodedError::new(ErrorCode::Tap, text).with_fix(fix))
            }
            true => Ok(guard),
            false => Err(trouble.unwrap_or_else(|| {
                let text = "timed out waiting for the NAT network to come up on this node";
                CodedError::new(ErrorCode::Tap, text)
                    .with_fix("try again; see the node's log for details")
            })),
        }
    }

    /// Waits until somebody needs the network.
    pub(crate) async fn called(&self) {
        self.called.notified().await;
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.known().awaited > 0
    }

    /// Whether guests with a card on the network can be placed here.
    pub(crate) fn is_possible(&self) -> bool {
        let known = self.known();
        known.is_here || known.can_come
    }

    /// As [`Self::is_possible`], but runs `check` if the keeper of the network has not looked yet.
    pub(crate) fn is_possible_or(&self, check: impl FnOnce() -> bool) -> bool {
        let has_failed = self.known().trouble.is_some();
        self.is_possible() || !has_failed && check()
    }

    /// Checks whether this host can have the network. Blocks.
    pub(crate) fn check_host(&self, config: &Config) -> Result<(), CodedError> {
        self.unless_just_passed(config.range, || {
            let checked = NatNetwork::check(config);
            self.faults.set_unavailable(checked.as_ref().err());
            checked.map_err(|error| error.coded())
        })
    }

    fn unless_just_passed(
        &self,
        range: Range,
        check: impl FnOnce() -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let mut last = locked(&self.last_passed_check);
        if last.is_none_or(|(checked, at)| checked != range || at.elapsed() >= CHECK_LIFETIME) {
            *last = None;
            check()?;
            *last = Some((range, Instant::now()));
        }
        Ok(())
    }

    /// The generation of the firewall table, if the network is up.
    pub(crate) fn table_generation(&self) -> Option<u64> {
        let known = self.known();
        known.is_here.then_some(known.table_generation)
    }

    pub(crate) fn table_replaced(&self) {
        let mut known = self.known();
        known.table_generation += 1;
        known.prepared.clear();
    }

    /// Waits until the network has been set up or checked, which follows each replacement of the table.
    pub(super) async fn table_changed(&self) {
        self.table_changed.notified().await;
    }

    /// The network is up.
    pub(crate) fn came(&self, can_isolate: bool) {
        let mut known = self.known();
        known.can_isolate = can_isolate;
        (known.is_here, known.can_come, known.trouble) = (true, true, None);
        self.table_changed.notify_one();
        self.changed.notify_all();
    }

    /// The network would come if somebody needed it.
    pub(crate) fn can_come(&self) {
        let mut known = self.known();
        (known.can_come, known.trouble) = (true, None);
    }

    /// The network is not up, for this reason.
    pub(crate) fn cannot_come(&self, trouble: CodedError) {
        let mut known = self.known();
        (known.is_here, known.can_come, known.trouble) = (false, false, Some(trouble));
    }

    /// The network is about to go. Returns whether it may: whoever comes from now on waits until it is back.
    pub(crate) fn goes(&self) -> bool {
        let mut known = self.known();
        let may = known.awaited == 0;
        known.is_here &= !may;
        may
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        locked(&self.known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_millis(20);

    fn net(bridge: &str) -> [MachineNet; 1] {
        [crate::fixtures::nic("net0", bridge, [0x52, 0, 0, 0, 0, 2])]
    }

    #[test]
    fn a_new_daemon_does_not_report_the_network_as_missing_before_it_has_looked() {
        let nat = NatActivation::default();
        assert!(nat.is_possible_or(|| true) && !nat.is_possible_or(|| false));
        nat.cannot_come(CodedError::new(ErrorCode::Tap, "no nft"));
        assert!(!nat.is_possible_or(|| true));
        nat.can_come();
        assert!(nat.is_possible_or(|| false));
    }

    #[test]
    fn a_check_is_repeated_after_a_failure_for_another_subnet_and_when_it_is_old() {
        let nat = NatActivation::default();
        let [first, second] = ["10.1.0.0/16", "10.2.0.0/16"].map(|text| text.parse().unwrap());
        let fails = || Err(CodedError::new(ErrorCode::Tap, "no nft"));
        assert!(nat.unless_just_passed(first, fails).is_err());
        assert!(nat.unless_just_passed(first, fails).is_err());
        for (range, age, is_repeated) in [
            (first, Duration::ZERO, false),
            (second, Duration::ZERO, true),
            (first, CHECK_LIFETIME, true),
        ] {
            nat.unless_just_passed(first, || Ok(())).unwrap();
            locked(&nat.last_passed_check).as_mut().unwrap().1 -= age;
            assert_eq!(nat.unless_just_passed(range, fails).is_err(), is_repeated);
        }
    }

    #[test]
    fn a_guest_waits_for_the_network_and_keeps_it_until_its_tap_is_made() {
        let nat = Arc::new(NatActivation::default());
        assert!(nat.wait(&net("br0"), SOON).is_ok());
        assert!(nat.wait(&net(BRIDGE), SOON).is_err());
        assert!(!nat.is_awaited() && !nat.is_possible());
        let reason = CodedError::new(ErrorCode::Tap, "no nft");
        nat.cannot_come(reason.clone());
        let refused = nat.wait(&net(BRIDGE), SOON).err();
        assert_eq!(refused, Some(reason));

        let waiting = std::thread::scope(|scope| {
            let waiting = scope.spawn(|| nat.wait(&net(BRIDGE), PATIENCE));
            while !nat.is_awaited() {
                std::thread::yield_now();
            }
            nat.came(false);
            waiting.join().unwrap()
        });
        let guard = waiting.unwrap();
        let mut isolated = net(BRIDGE);
        isolated[0].filter.host_isolation = true;
        assert!(nat.wait(&isolated, SOON).is_err());
        nat.came(true);
        assert!(nat.wait(&isolated, SOON).is_ok());
        assert!(!nat.goes() && nat.table_generation().is_some());
        drop(guard);
        assert!(nat.goes() && nat.table_generation().is_none());
        assert!(nat.is_possible());
        assert!(nat.wait(&net(BRIDGE), SOON).is_err());
    }
}
