//! Keeps one VM from filling the host's connection table (NAT-09).
//!
//! The daemon counts, because nftables' `ct count` walks all of a VM's connections for each new one. The table limits their rate,
//! so that a burst cannot outrun the count.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use crate::command::NFT;
use crate::{NatNetwork, NetworkError, conntrack, table};

/// The most connections of a VM, if the host has more than that in all. It does not block.
#[must_use]
pub fn exceeded_limit() -> Option<u32> {
    let limit = setting("max")? / 4;
    (limit > 0 && setting("count")? > limit).then_some(limit)
}

/// The size of the host's connection table. Until its module is loaded, the kernel's usual one.
pub(crate) fn table_size() -> u32 {
    setting("max").filter(|size| *size > 0).unwrap_or(262_144)
}

fn setting(name: &str) -> Option<u32> {
    let text = std::fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
    text.ok()?.trim().parse().ok()
}

/// Who has a share of the connection table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionOwner {
    /// The NIC with this address.
    Nic(Ipv4Addr),
    /// All VMs together, for what they open from other addresses than their own.
    Foreign,
}

impl NatNetwork {
    /// The number of tracked connections from and to each owner, over IPv4 and IPv6.
    ///
    /// # Errors
    /// The kernel lacks `nf_conntrack_netlink`.
    pub fn connections(&self) -> io::Result<BTreeMap<ConnectionOwner, u32>> {
        let mut counts = BTreeMap::new();
        let nic = |end| self.config.segments().find_map(|one| one.range.owner(end));
        for (ends, is_foreign) in conntrack::ends(table::FOREIGN_LABEL)? {
            let [opener, other] = ends.map(|end| nic(end).map(ConnectionOwner::Nic));
            let opener = is_foreign.then_some(ConnectionOwner::Foreign).or(opener);
            for owner in opener.into_iter().chain(other) {
                *counts.entry(owner).or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// Drops the new connections of exactly these owners.
    ///
    /// # Errors
    /// The table is gone, or this process lacks the privilege.
    pub fn set_limited(&self, owners: &BTreeSet<ConnectionOwner>) -> Result<(), NetworkError> {
        let addresses = owners.iter().filter_map(|owner| match owner {
            ConnectionOwner::Nic(address) => Some(*address),
            ConnectionOwner::Foreign => None,
        });
        let name = &self.config.table;
        let mut text = table::nics(name, "limited", &addresses.collect());
        let families = owners
            .get(&ConnectionOwner::Foreign)
            .map(|_| "ipv4, ipv6".into());
        table::fill(
            &mut text,
            "set",
            name,
            "limited_foreign",
            families.into_iter(),
        );
        NFT.run("limit the connections of VMs", &["-f", "-"], &text)?;
        Ok(())
    }
}
