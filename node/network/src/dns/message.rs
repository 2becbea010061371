//! DNS messages as bytes (RFC 1035, section 4), as far as the guests' names need them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use godwit_proto::cluster::project_name;

use crate::DOMAIN;

const HEADER: usize = 12;
/// The longest name, with the lengths of its labels.
const MAX_NAME: usize = 255;
/// The first byte of the flags: this is an answer, by whom the names belong to; the client wants recursion.
const ANSWER: u8 = 0x80;
const AUTHORITATIVE: u8 = 0x04;
const RECURSION_WANTED: u8 = 0x01;
/// The second byte: the server asks others if it must.
const RECURSION_OFFERED: u8 = 0x80;
/// The bits of the first byte that a plain query has not set: answer and operation.
const NOT_A_QUERY: u8 = 0xf8;
/// A reference to the name in the question.
const NAME_OF_QUESTION: [u8; 2] = [0xc0, HEADER as u8];

const TYPE_A: u16 = 1;
const TYPE_PTR: u16 = 12;
const TYPE_AAAA: u16 = 28;
const TYPE_ANY: u16 = 255;
const CLASS_IN: u16 = 1;
/// How long a guest's address may be remembered, in seconds: another guest may soon have the name.
const TTL: u32 = 10;

/// The outcome of a query (RFC 1035, section 4.1.1).
#[derive(Clone, Copy, Debug)]
pub(super) enum Code {
    Good = 0,
    Failed = 2,
    NoSuchName = 3,
    Refused = 5,
}

/// A query with one question.
#[derive(Debug)]
pub(super) struct Question<'a> {
    /// The header and the question.
    bytes: &'a [u8],
    /// The name in lower case, without a dot at its end.
    name: String,
    kind: u16,
}

/// A name that may be a guest's.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Guest<'a> {
    /// The guest's name, empty for the domain itself.
    pub(super) name: &'a str,
    /// Whether the name was asked for with the guests' domain.
    pub(super) is_in_domain: bool,
}

impl Guest<'_> {
    /// The name by which the cluster knows the guest: `web.red` is `red/web`. `None` if no guest can have this name.
    pub(super) fn stored_name(&self) -> Option<String> {
        let split = self.name.split_once('.');
        let (local, project) = split.unwrap_or((self.name, project_name::DEFAULT));
        let is_valid = !local.is_empty() && !project.contains('.') && !self.name.contains('/');
        is_valid.then(|| project_name::join(project, local))
    }
}

impl<'a> Question<'a> {
    /// Reads a query; `None` if it is none, or does not have exactly one question.
    pub(super) fn parse(query: &'a [u8]) -> Option<Self> {
        let header = query.get(..HEADER)?;
        if header[2] & NOT_A_QUERY != 0 || header[4..6] != [0, 1] {
            return None;
        }
        let mut name = String::new();
        let mut end = HEADER;
        loop {
            let length = usize::from(*query.get(end)?);
            let label = query.get(end + 1..end + 1 + length)?;
            end += 1 + length;
            // Longer labels are references, which a question has no use for.
            if length > 63 || end - HEADER > MAX_NAME {
                return None;
            }
            if label.is_empty() {
                break;
            }
            if !name.is_empty() {
                name.push('.');
            }
            // What is no name of a host stays one that no guest has.
            name.extend(label.iter().map(|byte| match byte {
                b'.' => '\u{fffd}',
                byte if byte.is_ascii_graphic() => byte.to_ascii_lowercase().into(),
                _ => '\u{fffd}',
            }));
        }
        let tail = query.get(end..end + 4)?;
        if tail[2..] != CLASS_IN.to_be_bytes() {
            // Other classes have no guests.
            name = '\u{fffd}'.into();
        }
        Some(Self {
            bytes: &query[..end + 4],
            name,
            kind: u16::from_be_bytes([tail[0], tail[1]]),
        })
    }

    /// The guest whose name this may be.
    pub(super) fn guest(&self) -> Option<Guest<'_>> {
        if self.name.is_empty() || self.name.contains('\u{fffd}') {
            return None;
        }
        let in_domain = match self.name.strip_suffix(DOMAIN) {
            Some("") => Some(""),
            Some(rest) => rest.strip_suffix('.'),
            None => None,
        };
        let guest = |name, is_in_domain| Guest { name, is_in_domain };
        match in_domain {
            Some(name) => Some(guest(name, true)),
            None => (!self.name.contains('.')).then(|| guest(&self.name, false)),
        }
    }

    /// The address of a name in `in-addr.arpa` or `ip6.arpa`.
    pub(super) fn reversed_address(&self) -> Option<IpAddr> {
        if let Some(octets) = self.name.strip_suffix(".in-addr.arpa") {
            let reversed: Ipv4Addr = octets.parse().ok()?;
            return Some(Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()).into());
        }
        let digits = self
            .name
            .strip_suffix(".ip6.arpa")
            .filter(|text| text.len() == 63)?;
        let digits = String::from_iter(digits.rsplit('.').filter(|digit| digit.len() == 1));
        let bits = u128::from_str_radix(&digits, 16)
            .ok()
            .filter(|_| digits.len() == 32)?;
        Some(Ipv6Addr::from_bits(bits).into())
    }

    pub(super) fn wants_ipv6(&self) -> bool {
        matches!(self.kind, TYPE_AAAA | TYPE_ANY)
    }

    /// The name, and whether IPv6 is wanted, if this asks for the addresses of a host name.
    pub(super) fn host_name(&self) -> Option<(&str, bool)> {
        // The system's resolver would take a name that ends with a number for an address.
        let is_name = self
            .name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
            && self
                .name
                .rsplit('.')
                .next()?
                .starts_with(|first: char| first.is_ascii_alphabetic());
        (is_name && matches!(self.kind, TYPE_A | TYPE_AAAA))
            .then_some((&self.name, self.kind == TYPE_AAAA))
    }

    /// The answer with those of the addresses that were asked for.
    pub(super) fn answer(&self, code: Code, addresses: &[IpAddr]) -> Vec<u8> {
        let records = addresses.iter().map(|address| match address {
            IpAddr::V4(address) => (TYPE_A, address.octets().to_vec()),
            IpAddr::V6(address) => (TYPE_AAAA, address.octets().to_vec()),
        });
        self.answer_with(code, records.collect())
    }

    /// The answer to a reverse lookup.
    pub(super) fn answer_name(&self, name: &str) -> Vec<u8> {
        self.answer_with(Code::Good, vec![(TYPE_PTR, super::encoded(name))])
    }

    fn answer_with(&self, code: Code, records: Vec<(u16, Vec<u8>)>) -> Vec<u8> {
        let mut bytes = self.bytes.to_vec();
        let by_owner = match code {
            Code::Failed | Code::Refused => 0,
            _ => AUTHORITATIVE,
        };
        bytes[2] = ANSWER | by_owner | bytes[2] & RECURSION_WANTED;
        bytes[3] = RECURSION_OFFERED | code as u8;
        let mut count = 0_u16;
        for (kind, data) in records {
            // A guest has few addresses; more would need a longer message than every client takes.
            if (self.kind == kind || self.kind == TYPE_ANY) && count < 8 {
                count += 1;
                bytes.extend(NAME_OF_QUESTION);
                bytes.extend(kind.to_be_bytes());
                bytes.extend(CLASS_IN.to_be_bytes());
                bytes.extend(TTL.to_be_bytes());
                bytes.extend((data.len() as u16).to_be_bytes());
                bytes.extend(data);
            }
        }
        bytes[6..8].copy_from_slice(&count.to_be_bytes());
        // Neither authorities nor extensions.
        bytes[8..HEADER].fill(0);
        bytes
    }

    /// Whether a server has declined to answer, so that the next one should be asked.
    pub(super) fn is_declined(answer: &[u8]) -> bool {
        answer
            .get(3)
            .is_some_and(|flags| [Code::Failed as u8, Code::Refused as u8].contains(&(flags & 0xf)))
    }

    /// Whether this is an answer to the query, and not one to another that somebody made up.
    pub(super) fn is_answered_by(&self, answer: &[u8]) -> bool {
        let Some(start) = answer.get(..self.bytes.len()) else {
            // A server that failed may leave the question out.
            let is_bare = answer.len() == HEADER && answer[4..6] == [0, 0];
            return is_bare && answer[..2] == self.bytes[..2] && answer[2] & ANSWER != 0;
        };
        start[..2] == self.bytes[..2]
            && start[2] & ANSWER != 0
            && start[HEADER..].eq_ignore_ascii_case(&self.bytes[HEADER..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(name: &str, kind: u16) -> Vec<u8> {
        let mut bytes = vec![0xab, 0xcd, RECURSION_WANTED, 0, 0, 1, 0, 0, 0, 0, 0, 1];
        for label in name.split('.').filter(|label| !label.is_empty()) {
            bytes.push(label.len() as u8);
            bytes.extend(label.as_bytes());
        }
        bytes.push(0);
        bytes.extend(kind.to_be_bytes());
        bytes.extend(CLASS_IN.to_be_bytes());
        // The extension that most clients send.
        bytes.extend([0, 0, 41, 0x10, 0, 0, 0, 0, 0, 0, 0]);
        bytes
    }

    #[test]
    fn names_of_guests_are_told_from_others() {
        let guest = |name, is_in_domain| Some(Guest { name, is_in_domain });
        for (name, expected) in [
            ("web", guest("web", false)),
            ("Web.Godwit.Internal", guest("web", true)),
            ("a.web.godwit.internal", guest("a.web", true)),
            ("godwit.internal", guest("", true)),
            ("notgodwit.internal", None),
            ("example.org", None),
            ("we b", None),
            ("", None),
        ] {
            let query = query(name, TYPE_A);
            let question = Question::parse(&query).unwrap();
            assert_eq!(question.guest(), expected, "{name}");
        }
    }

    #[test]
    fn a_project_is_a_subdomain() {
        for (name, expected) in [
            ("web", Some("web")),
            ("web.default.godwit.internal", Some("web")),
            ("Web.Red.godwit.internal", Some("red/web")),
            ("web.red", None),
            ("red/web.godwit.internal", None),
            ("www.web.red.godwit.internal", None),
            ("godwit.internal", None),
        ] {
            let query = query(name, TYPE_A);
            let question = Question::parse(&query).unwrap();
            let stored = question.guest().and_then(|guest| guest.stored_name());
            assert_eq!(stored.as_deref(), expected, "{name}");
        }
    }

    #[test]
    fn an_answer_has_the_addresses_of_the_kind_that_was_asked_for() {
        let addresses = ["10.86.0.5".parse().unwrap(), "fd00::5".parse().unwrap()];
        for (kind, count) in [(TYPE_A, 1), (TYPE_AAAA, 1), (TYPE_ANY, 2), (15, 0)] {
            let query = query("web", kind);
            let question = Question::parse(&query).unwrap();
            let answer = question.answer(Code::Good, &addresses);
            assert!(question.is_answered_by(&answer));
            assert!(!question.is_answered_by(&query));
            assert_eq!(answer[..4], [0xab, 0xcd, 0x85, 0x80]);
            assert_eq!(answer[4..HEADER], [0, 1, 0, count, 0, 0, 0, 0]);
        }
        let query = query("web", TYPE_A);
        let mut other = Question::parse(&query).unwrap().answer(Code::Good, &[]);
        other[0] ^= 1;
        assert!(!Question::parse(&query).unwrap().is_answered_by(&other));
    }

    #[test]
    fn truncated_and_oversized_queries_are_rejected() {
        let good = query("web.godwit.internal", TYPE_A);
        let whole = good.len() - 11;
        for length in 0..good.len() {
            assert_eq!(Question::parse(&good[..length]).is_some(), length >= whole);
        }
        let long = vec!["a".repeat(63); 4].join(".");
        assert!(Question::parse(&query(&long, TYPE_A)).is_none());
    }

    #[test]
    fn mutated_queries_get_well_formed_replies_that_fit_a_datagram() {
        let longest = [63, 63, 63, 61].map(|length| "a".repeat(length)).join(".");
        let samples = [
            query("Web.godwit.internal", TYPE_A),
            query("web", TYPE_ANY),
            query("example.org", TYPE_AAAA),
            query(&longest, TYPE_AAAA),
        ];
        let mut addresses = [IpAddr::from([0xfd_u8; 16]); 20];
        addresses[0] = IpAddr::from([10_u8, 86, 0, 5]);
        crate::mutation::run(&samples, 10_000, |bytes| {
            let Some(question) = Question::parse(bytes) else {
                return false;
            };
            if let Some(guest) = question.guest() {
                let is_plain = |byte: u8| byte.is_ascii_graphic() && !byte.is_ascii_uppercase();
                assert!(guest.name.bytes().all(is_plain), "{guest:?}");
            }
            let reply = question.answer(Code::Good, &addresses);
            // RFC 1035, section 4.2.1.
            assert!(reply.len() <= 512);
            assert!(question.is_answered_by(&reply) && !question.is_answered_by(bytes));
            assert!(!question.is_answered_by(&reply[..bytes.len() % HEADER]));
            assert!(Question::parse(&reply).is_none(), "a reply is not a query");
            let mut records = &reply[question.bytes.len()..];
            for _ in 0..reply[7] {
                assert!(records.starts_with(&NAME_OF_QUESTION));
                records = &records[12 + usize::from(records[11])..];
            }
            assert!(records.is_empty());
            true
        });
    }
}
