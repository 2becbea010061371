//! Free space, and what expires. Each node commits what it finds, so that listing problems never waits for a node.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::api::{PoolRoom, ProblemKind as Kind, Time};
use godwit_proto::cluster::{
    Credential, HostFinding, Identity, Node, ObjectRef, PoolKind, Receiver,
};
use godwit_proto::id::{PoolId, Timestamp};

use super::Problem;
use crate::state::{State, millis_between};

/// A pool is filling below the first share of free space, until it has the second.
const LOW_PERCENT: u128 = 10;
const RECOVERED_PERCENT: u128 = 12;
const MIN_ESTIMATE_CHANGE_MS: u64 = 60_000;
const EXPIRY_NOTICE_MS: u64 = 7 * 86_400_000;

/// What a node measures.
#[derive(Clone, Debug, Default)]
pub struct HostFacts {
    /// The space in its pools.
    pub pools: Vec<PoolRoom>,
    /// When its pools will be full, for those that have grown in the last hour.
    pub full_at: BTreeMap<PoolId, Timestamp>,
    /// When the certificate of its dashboard expires.
    pub dashboard_expiry: Option<Timestamp>,
    /// When the last of the configured certificates expires that verify its OpenID Connect provider.
    pub provider_expiry: Option<Timestamp>,
    /// The same for each receiver, by name.
    pub receivers: BTreeMap<String, Timestamp>,
    /// When the certificates expire that clients have presented since the daemon started.
    pub clients: BTreeMap<String, Timestamp>,
}

/// The findings that `node` should have. What it has not measured again stays as it is.
#[must_use]
pub fn findings(node: &Node, facts: &HostFacts, now: Timestamp) -> Vec<HostFinding> {
    let mut found = BTreeSet::new();
    for pool in &node.pools {
        let (id, finding) = (pool.to_string(), HostFinding::PoolFilling(*pool));
        let was_filling = node.findings.contains(&finding);
        let percent = if was_filling {
            RECOVERED_PERCENT
        } else {
            LOW_PERCENT
        };
        let room = facts.pools.iter().find(|room| room.pool == id);
        if room.map_or(was_filling, |room| {
            u128::from(room.free_bytes) * 100 < u128::from(room.total_bytes) * percent
        }) {
            found.insert(finding);
            let estimate = facts.full_at.get(pool).map(|new| {
                // Each change is a log entry, so one of less than a quarter of the remaining time is not reported.
                let tolerance = (millis_between(now, *new) / 4).max(MIN_ESTIMATE_CHANGE_MS);
                let is_close = |old: &Timestamp| {
                    *old > now && old.as_millis().abs_diff(new.as_millis()) < tolerance
                };
                full_at(node, *pool).filter(is_close).unwrap_or(*new)
            });
            found.extend(estimate.map(|at| HostFinding::PoolFullAt(Box::new((*pool, at)))));
        }
    }
    let dashboard = facts
        .dashboard_expiry
        .filter(|expiry| is_expiring(*expiry, now));
    found.extend(dashboard.map(HostFinding::DashboardCertificate));
    let provider = facts.provider_expiry.filter(|at| is_expiring(*at, now));
    found.extend(provider.map(HostFinding::ProviderCertificate));
    for (name, expiry) in &facts.receivers {
        if is_expiring(*expiry, now) {
            found.insert(HostFinding::ReceiverCertificate(name.clone(), *expiry));
        }
    }
    let mut clients = facts.clients.clone();
    for finding in &node.findings {
        if let HostFinding::ClientCertificate(name, expiry) = finding {
            clients.entry(name.clone()).or_insert(*expiry);
        }
    }
    // A client that is gone never presents a new certificate.
    clients.retain(|_, expiry| expiry.as_millis().abs_diff(now.as_millis()) < EXPIRY_NOTICE_MS);
    found.extend(
        clients
            .into_iter()
            .map(|(name, expiry)| HostFinding::ClientCertificate(name, expiry)),
    );
    found.into_iter().take(HostFinding::MAX).collect()
}

fn full_at(node: &Node, pool: PoolId) -> Option<Timestamp> {
    node.findings.iter().find_map(|finding| match finding {
        HostFinding::PoolFullAt(full) if full.0 == pool => Some(full.1),
        _ => None,
    })
}

pub(super) fn add_pools(state: &State, found: &mut Vec<Problem>) {
    for node in state.nodes() {
        let filling = node
            .pools
            .iter()
            .filter(|id| node.findings.contains(&HostFinding::PoolFilling(**id)));
        for pool in filling.filter_map(|id| state.pool(*id)) {
            let mut problem = Problem::of(Kind::PoolFilling, pool);
            if let Some(at) = full_at(node, pool.id).filter(|_| state.holds_lease(node.id)) {
                let time = Time(at).readable();
                problem.detail = format!("at its recent rate, it will be full at about {time}");
            }
            match pool.kind {
                PoolKind::Local => found.push(problem.on("node", &node.meta.name)),
                _ if state.holds_lease(node.id) => found.push(problem),
                _ => {}
            }
        }
        for (id, status) in &node.pool_reports {
            if let (Some(pool), Some(error)) = (state.pool(*id), &status.error) {
                found.push(
                    Problem::of(Kind::PoolFailed, pool)
                        .on("node", &node.meta.name)
                        .because(&error.message),
                );
            }
        }
    }
}

pub(super) fn add_certificates(state: &State, now: Timestamp, found: &mut Vec<Problem>) {
    let mut add = |object, name: String, expiry| {
        let mut problem = Problem::new(Kind::CertificateExpiring, object, &name);
        problem.key.part = name;
        found.push(problem.because(&expiry_text(expiry, now)));
    };
    let mut revoked = BTreeSet::new();
    for identity in state.objects::<Identity>() {
        match (&identity.credential, identity.revoked) {
            (Credential::Certificate(_), None) if is_expiring(identity.expires, now) => {
                add(
                    ObjectRef::Identity(identity.id),
                    format!("identity {}", identity.meta.name),
                    identity.expires,
                );
            }
            (Credential::ClientName(name), Some(_)) => {
                revoked.insert(name);
            }
            _ => {}
        }
    }
    for node in state.nodes() {
        for finding in &node.findings {
            match finding {
                HostFinding::DashboardCertificate(expiry) => {
                    add(
                        ObjectRef::Node(node.id),
                        format!("the dashboard on node {}", node.meta.name),
                        *expiry,
                    );
                }
                HostFinding::ProviderCertificate(expiry) => {
                    let name = format!("the OpenID Connect provider of node {}", node.meta.name);
                    add(ObjectRef::Node(node.id), name, *expiry);
                }
                // The finding of a lost node may be about an earlier receiver of that name.
                HostFinding::ReceiverCertificate(name, expiry)
                    if state.holds_lease(node.id) && !node.id.is_worker() =>
                {
                    if let Some(receiver) = state.object_named::<Receiver>(name) {
                        add(
                            ObjectRef::Receiver(receiver.id),
                            format!("receiver {name}"),
                            *expiry,
                        );
                    }
                }
                // A worker could name any client.
                HostFinding::ClientCertificate(name, expiry)
                    if !revoked.contains(name) && !node.id.is_worker() =>
                {
                    add(ObjectRef::Settings, format!("client {name}"), *expiry);
                }
                _ => {}
            }
        }
    }
}

/// API tokens and OpenID Connect users. One that nobody has replaced a week after its expiry was not in use.
pub(super) fn add_identities(state: &State, now: Timestamp, found: &mut Vec<Problem>) {
    for identity in state.objects::<Identity>() {
        let is_near = identity.expires.as_millis().abs_diff(now.as_millis()) < EXPIRY_NOTICE_MS;
        let has_certificate = matches!(identity.credential, Credential::Certificate(_));
        if is_near && !has_certificate && identity.revoked.is_none() {
            let problem = Problem::of(Kind::IdentityExpiring, identity);
            found.push(problem.because(&expiry_text(identity.expires, now)));
        }
    }
}

fn expiry_text(expiry: Timestamp, now: Timestamp) -> String {
    let verb = if expiry <= now { "expired" } else { "expires" };
    format!("it {verb} at {}", Time(expiry))
}

fn is_expiring(expiry: Timestamp, now: Timestamp) -> bool {
    millis_between(now, expiry) < EXPIRY_NOTICE_MS
}
