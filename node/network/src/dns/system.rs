//! Asks the system's resolver, which knows what no DNS server does: `/etc/hosts`, search domains and NSS modules (NAT-08).

use std::net::{IpAddr, ToSocketAddrs};
use std::pin::pin;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::message::{Code, Question};

/// Each lookup blocks a thread until the C library gives up. Further queries are only forwarded.
static LOOKUPS: Semaphore = Semaphore::const_new(32);
/// How long the slower of the two sources may take after the other has an address.
const GRACE: Duration = Duration::from_millis(100);
/// The same for the system's resolver, after a DNS server has found none.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The `forwarded` answer, which has aliases, lifetimes and signatures, unless the host itself would get other addresses.
pub(super) async fn reconcile(
    question: &Question<'_>,
    forwarded: impl Future<Output = Option<Vec<u8>>>,
) -> Option<Vec<u8>> {
    if let Some(address) = question.reversed_address() {
        let answer = forwarded.await;
        if has_records(answer.as_deref()) {
            return answer;
        }
        let name = timeout(SEARCH_TIMEOUT, name_of(address))
            .await
            .ok()
            .flatten();
        return name.map(|name| question.answer_name(&name)).or(answer);
    }
    let Some((name, is_ipv6)) = question.host_name() else {
        return forwarded.await;
    };
    choose(question, is_ipv6, forwarded, look_up(name.into())).await
}

async fn choose(
    question: &Question<'_>,
    is_ipv6: bool,
    forwarded: impl Future<Output = Option<Vec<u8>>>,
    system: impl Future<Output = Vec<IpAddr>>,
) -> Option<Vec<u8>> {
    let (mut forwarded, mut system) = (pin!(forwarded), pin!(system));
    let (answer, known) = tokio::select! {
        answer = &mut forwarded => {
            let limit = if has_records(answer.as_deref()) { GRACE } else { SEARCH_TIMEOUT };
            (answer, timeout(limit, system).await.unwrap_or_default())
        }
        known = &mut system => match known.is_empty() {
            true => (forwarded.await, known),
            false => (timeout(GRACE, forwarded).await.unwrap_or_default(), known),
        },
    };
    let mut wanted = known
        .iter()
        .filter(|address| address.is_ipv6() == is_ipv6)
        .peekable();
    let agrees = |answer: &Vec<u8>| match wanted.peek() {
        // Without records of this type, the name must still exist.
        None => answer[3] & 0xf == Code::Good as u8,
        Some(_) => wanted.any(|address| mentions(answer, *address)),
    };
    if known.is_empty() {
        return answer;
    }
    Some(
        answer
            .filter(agrees)
            .unwrap_or_else(|| question.answer(Code::Good, &known)),
    )
}

fn has_records(answer: Option<&[u8]>) -> bool {
    answer.is_some_and(|answer| answer.get(6..8) != Some(&[0, 0]))
}

async fn name_of(address: IpAddr) -> Option<String> {
    let permit = LOOKUPS
        .try_acquire()
        .ok()
        .filter(|_| !address.is_loopback())?;
    let found =
        tokio::task::spawn_blocking(move || (godwit_system::host_name::of(address), permit).0);
    let is_valid = |name: &String| {
        name.len() < 254 && name.split('.').all(|label| (1..64).contains(&label.len()))
    };
    found.await.ok()?.filter(is_valid)
}

fn mentions(answer: &[u8], address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => answer
            .array_windows()
            .any(|bytes| *bytes == address.octets()),
        IpAddr::V6(address) => answer
            .array_windows()
            .any(|bytes| *bytes == address.octets()),
    }
}

/// The addresses of `name` that mean the same to a VM as to the host.
async fn look_up(name: String) -> Vec<IpAddr> {
    let Ok(permit) = LOOKUPS.try_acquire() else {
        return Vec::new();
    };
    let found = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let all = (name, 0)
            .to_socket_addrs()
            .into_iter()
            .flatten()
            .map(|found| found.ip());
        all.filter(|address| {
            !address.is_loopback()
                && !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
        })
        .collect()
    });
    found.await.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn the_system_resolver_wins_where_it_disagrees_with_a_dns_server() {
        let question =
            Question::parse(b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03nas\0\0\x01\0\x01").unwrap();
        let [one, two] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let answer = |addresses: &[IpAddr]| Some(question.answer(Code::Good, addresses));
        for (server, system, expected) in [
            (answer(&[one, two]), vec![one], answer(&[one, two])),
            (answer(&[one]), vec![], answer(&[one])),
            (answer(&[one]), vec![two], answer(&[two])),
            (answer(&[]), vec![two], answer(&[two])),
            (None, vec![], None),
        ] {
            assert_eq!(
                choose(&question, false, ready(server), ready(system)).await,
                expected
            );
        }
        // Neither waits for the other.
        assert_eq!(
            choose(&question, false, pending(), ready(vec![one])).await,
            answer(&[one])
        );
        assert_eq!(
            choose(&question, false, ready(answer(&[one])), pending()).await,
            answer(&[one])
        );
    }
}
