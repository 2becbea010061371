//! What the server answers: pure, and so the same on every node.

use std::net::Ipv4Addr;
use std::time::Duration;

use godwit_proto::cluster::project_name;

use super::message::{Answer, Request, kind, option};
use crate::addresses::Range;
use crate::dns::encoded_domain;
use crate::{DOMAIN, Lease};

/// How long a client may use its address without asking again. It asks after half of that, so a guest keeps its
/// address through days without a daemon.
const LEASE_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// What every guest of the network is told.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Network {
    pub(crate) range: Range,
    pub(crate) mtu: u16,
    /// A VM that is also on another network must not send its other traffic to a private one.
    pub(crate) has_router: bool,
}

impl Network {
    /// The answer to a guest with this lease; `None` if the server keeps silent, as it does to strangers.
    pub(crate) fn answer(self, request: &Request, lease: Option<Lease>) -> Option<Answer> {
        let lease = lease?;
        let server = self.range.gateway();
        if request.server.is_some_and(|chosen| chosen != server) {
            return None;
        }
        match request.kind {
            kind::DISCOVER => Some(self.grant(kind::OFFER, &lease)),
            kind::REQUEST => {
                // A client that renews its lease has the address, another one asks for it.
                let wanted = request.requested.unwrap_or(request.client);
                Some(if wanted == lease.address {
                    self.grant(kind::ACK, &lease)
                } else {
                    self.refuse()
                })
            }
            kind::INFORM => {
                let mut answer = self.grant(kind::ACK, &lease);
                answer.address = Ipv4Addr::UNSPECIFIED;
                answer.options.retain(|(n, _)| *n != option::LEASE_TIME);
                Some(answer)
            }
            kind::DECLINE => {
                let address = lease.address;
                tracing::warn!(%address, guest = lease.hostname, "VM declined its DHCP address: already in use");
                None
            }
            // A released address stays the guest's own.
            _ => None,
        }
    }

    fn grant(self, kind: u8, lease: &Lease) -> Answer {
        let (project, hostname) = project_name::split(&lease.hostname);
        let (domain, search) = domains(project);
        let gateway = self.range.gateway().octets().to_vec();
        let seconds = LEASE_TIME.as_secs() as u32;
        let mut options = vec![
            (option::SERVER, gateway.clone()),
            (option::LEASE_TIME, seconds.to_be_bytes().to_vec()),
            (option::MASK, self.range.mask().octets().to_vec()),
            (option::ROUTER, gateway.clone()),
            (option::DNS, gateway),
            (option::DOMAIN, domain.into()),
            (option::DOMAIN_SEARCH, search),
            (option::MTU, self.mtu.to_be_bytes().to_vec()),
        ];
        options.retain(|(number, _)| self.has_router || *number != option::ROUTER);
        if !hostname.is_empty() {
            options.push((option::HOSTNAME, hostname.into()));
        }
        Answer {
            kind,
            address: lease.address,
            options,
        }
    }

    fn refuse(self) -> Answer {
        Answer {
            kind: kind::NAK,
            address: Ipv4Addr::UNSPECIFIED,
            options: vec![(option::SERVER, self.range.gateway().octets().to_vec())],
        }
    }
}

/// The domain of the guests of `project`, and their search list (RFC 3397). The project's domain comes first, so that a
/// short name means the guest in the same project.
fn domains(project: &str) -> (String, Vec<u8>) {
    if project == project_name::DEFAULT {
        return (DOMAIN.into(), encoded_domain());
    }
    // The name of a project is a DNS label, so it has at most 63 bytes.
    let mut search = vec![project.len() as u8];
    search.extend(project.bytes());
    search.extend(encoded_domain().repeat(2));
    (format!("{project}.{DOMAIN}"), search)
}

#[cfg(test)]
mod tests {
    use super::super::message::tests::request;
    use super::*;

    const OWN: Ipv4Addr = Ipv4Addr::new(10, 86, 0, 5);
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 86, 0, 6);
    const NONE: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
    const NETWORK: Network = Network {
        has_router: true,
        range: Range::DEFAULT,
        mtu: 1450,
    };

    fn lease(hostname: &str) -> Lease {
        Lease {
            address: OWN,
            hostname: hostname.into(),
        }
    }

    fn answer(kind: u8, client: Ipv4Addr, options: &[(u8, Ipv4Addr)]) -> Option<Answer> {
        let octets: Vec<_> = options.iter().map(|(n, a)| (*n, a.octets())).collect();
        let options: Vec<_> = octets.iter().map(|(n, o)| (*n, o.as_slice())).collect();
        let request = Request::parse(&request(kind, client, &options)).unwrap();
        assert_eq!(NETWORK.answer(&request, None), None, "a stranger");
        NETWORK.answer(&request, Some(lease("web")))
    }

    #[test]
    fn a_guest_gets_its_own_address_and_no_other() {
        let gateway = Range::DEFAULT.gateway();
        let [own, other] = [OWN, OTHER].map(|address| (option::REQUESTED_ADDRESS, address));
        let [here, elsewhere] = [gateway, OTHER].map(|address| (option::SERVER, address));
        let (offer, ack) = (Some((kind::OFFER, OWN)), Some((kind::ACK, OWN)));
        let nak = Some((kind::NAK, NONE));
        for (kind, client, options, expected) in [
            (kind::DISCOVER, NONE, vec![], offer),
            (kind::DISCOVER, NONE, vec![other], offer),
            (kind::REQUEST, NONE, vec![own], ack),
            (kind::REQUEST, OWN, vec![], ack),
            (kind::REQUEST, OTHER, vec![], nak),
            (kind::REQUEST, NONE, vec![other], nak),
            (kind::REQUEST, NONE, vec![own, here], ack),
            (kind::REQUEST, NONE, vec![other, elsewhere], None),
            (kind::INFORM, OWN, vec![], Some((kind::ACK, NONE))),
            (kind::DECLINE, NONE, vec![own], None),
            (7, OWN, vec![], None),
        ] {
            let found = answer(kind, client, &options).map(|a| (a.kind, a.address));
            assert_eq!(found, expected, "{kind} {client} {options:?}");
        }
    }

    #[test]
    fn mutated_requests_get_only_the_vm_s_own_address() {
        let options: [(u8, &[u8]); 3] = [
            (option::REQUESTED_ADDRESS, &OWN.octets()),
            (option::SERVER, &Range::DEFAULT.gateway().octets()),
            (option::CLIENT_ID, &[0; 255]),
        ];
        let samples = [
            request(kind::DISCOVER, NONE, &[]),
            request(kind::REQUEST, NONE, &options),
            request(kind::REQUEST, OWN, &[]),
            request(kind::INFORM, OWN, &options[1..]),
        ];
        crate::mutation::run(&samples, 10_000, |bytes| {
            let Some(parsed) = Request::parse(bytes) else {
                return false;
            };
            let lease = (parsed.mac == crate::mac(5)).then(|| lease("web"));
            let Some(answer) = NETWORK.answer(&parsed, lease) else {
                return false;
            };
            let mut reply = answer.to_bytes(&parsed);
            assert!((300..=576).contains(&reply.len()));
            // `xid`, `yiaddr` and `chaddr`.
            assert_eq!(reply[4..8], bytes[4..8]);
            assert!(reply[16..20] == OWN.octets() || reply[16..20] == NONE.octets());
            assert_eq!(reply[28..34], crate::mac(5));
            // With the opcode of a request, the parser checks the reply's options.
            reply[0] = bytes[0];
            assert_eq!(Request::parse(&reply).unwrap().kind, answer.kind);
            true
        });
    }

    #[test]
    fn a_guest_of_a_project_gets_its_short_name_and_the_domain_of_the_project() {
        let options = NETWORK.grant(kind::ACK, &lease("red/web")).options;
        let search = b"\x03red\x06godwit\x08internal\x00\x06godwit\x08internal\x00";
        assert!(options.contains(&(option::HOSTNAME, b"web".to_vec())));
        assert!(options.contains(&(option::DOMAIN, b"red.godwit.internal".to_vec())));
        assert!(options.contains(&(option::DOMAIN_SEARCH, search.to_vec())));
    }

    #[test]
    fn an_answer_has_all_that_a_guest_needs() {
        let answer = answer(kind::DISCOVER, NONE, &[]).unwrap();
        let option = |number| {
            let mut options = answer.options.iter();
            options.find(|(n, _)| *n == number).unwrap().1.clone()
        };
        assert_eq!(option(option::MASK), [255, 255, 0, 0]);
        assert_eq!(option(option::ROUTER), [10, 86, 0, 1]);
        assert_eq!(option(option::DNS), [10, 86, 0, 1]);
        assert_eq!(option(option::DOMAIN), b"godwit.internal");
        assert_eq!(option(option::HOSTNAME), b"web");
        assert_eq!(option(option::MTU), 1450_u16.to_be_bytes());
    }
}
