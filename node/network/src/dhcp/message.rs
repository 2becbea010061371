//! DHCP messages as bytes: RFC 2131, section 2, with the options of RFC 2132.

use std::net::Ipv4Addr;

/// Offsets of the fields.
const FLAGS: usize = 10;
const CLIENT_ADDRESS: usize = 12;
const YOUR_ADDRESS: usize = 16;
const RELAY_ADDRESS: usize = 24;
const HARDWARE_ADDRESS: usize = 28;
const COOKIE: usize = 236;
const OPTIONS: usize = 240;

const BOOT_REQUEST: u8 = 1;
const BOOT_REPLY: u8 = 2;
/// Ethernet, with addresses of six bytes.
const ETHERNET: [u8; 2] = [1, 6];
const MAGIC: [u8; 4] = [99, 130, 83, 99];
/// Old clients take no shorter message (RFC 951).
const MIN_MESSAGE: usize = 300;
/// The longest data of an option.
const MAX_DATA: usize = 255;

/// Numbers of options.
pub(super) mod option {
    pub(crate) const PAD: u8 = 0;
    pub(crate) const MASK: u8 = 1;
    pub(crate) const ROUTER: u8 = 3;
    pub(crate) const DNS: u8 = 6;
    pub(crate) const HOSTNAME: u8 = 12;
    pub(crate) const DOMAIN: u8 = 15;
    pub(crate) const MTU: u8 = 26;
    pub(crate) const REQUESTED_ADDRESS: u8 = 50;
    pub(crate) const LEASE_TIME: u8 = 51;
    pub(crate) const KIND: u8 = 53;
    pub(crate) const SERVER: u8 = 54;
    pub(crate) const CLIENT_ID: u8 = 61;
    pub(crate) const DOMAIN_SEARCH: u8 = 119;
    pub(crate) const END: u8 = 255;
}

/// What a message is for: the values of option 53.
pub(super) mod kind {
    pub(crate) const DISCOVER: u8 = 1;
    pub(crate) const OFFER: u8 = 2;
    pub(crate) const REQUEST: u8 = 3;
    pub(crate) const DECLINE: u8 = 4;
    pub(crate) const ACK: u8 = 5;
    pub(crate) const NAK: u8 = 6;
    pub(crate) const INFORM: u8 = 8;
}

/// What a client asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(super) kind: u8,
    /// The address of the client's card.
    pub(crate) mac: [u8; 6],
    /// The address that the client has, or none.
    pub(crate) client: Ipv4Addr,
    /// The address that the client would like.
    pub(super) requested: Option<Ipv4Addr>,
    /// The server that the client has chosen.
    pub(super) server: Option<Ipv4Addr>,
    /// Transaction, seconds and flags, which the answer repeats.
    transaction: [u8; 4],
    flags: [u8; 2],
    id: Option<Vec<u8>>,
}

impl Request {
    /// Reads a message of a client; `None` if it is none, or came by a relay, which a bridge does not have.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let is_request = bytes.first() == Some(&BOOT_REQUEST)
            && bytes.get(1..3)? == ETHERNET
            && bytes.get(COOKIE..OPTIONS)? == MAGIC
            && address_at(bytes, RELAY_ADDRESS)?.is_unspecified();
        if !is_request {
            return None;
        }
        let mut request = Self {
            kind: 0,
            mac: array_at(bytes, HARDWARE_ADDRESS)?,
            client: address_at(bytes, CLIENT_ADDRESS)?,
            requested: None,
            server: None,
            transaction: array_at(bytes, 4)?,
            flags: array_at(bytes, FLAGS)?,
            id: None,
        };
        let mut rest = &bytes[OPTIONS..];
        while let Some((&number, after)) = rest.split_first() {
            match number {
                option::PAD => {
                    rest = after;
                    continue;
                }
                option::END => break,
                _ => {}
            }
            let (&length, after) = after.split_first()?;
            let (data, after) = after.split_at_checked(length.into())?;
            match number {
                option::KIND => request.kind = *data.first()?,
                option::REQUESTED_ADDRESS => request.requested = Some(address_at(data, 0)?),
                option::SERVER => request.server = Some(address_at(data, 0)?),
                option::CLIENT_ID => request.id = Some(data.to_vec()),
                _ => {}
            }
            rest = after;
        }
        (request.kind != 0).then_some(request)
    }
}

/// What the server answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(super) kind: u8,
    /// The client's address from now on, or none.
    pub(super) address: Ipv4Addr,
    pub(super) options: Vec<(u8, Vec<u8>)>,
}

impl Answer {
    /// Whether the client has to give up its address.
    pub(crate) fn is_refusal(&self) -> bool {
        self.kind == kind::NAK
    }

    /// The message in answer to `request`.
    pub(crate) fn to_bytes(&self, request: &Request) -> Vec<u8> {
        let mut bytes = vec![0; OPTIONS];
        bytes[0] = BOOT_REPLY;
        bytes[1..3].copy_from_slice(&ETHERNET);
        bytes[4..8].copy_from_slice(&request.transaction);
        bytes[FLAGS..FLAGS + 2].copy_from_slice(&request.flags);
        if !self.is_refusal() {
            let client = request.client.octets();
            bytes[CLIENT_ADDRESS..CLIENT_ADDRESS + 4].copy_from_slice(&client);
        }
        bytes[YOUR_ADDRESS..YOUR_ADDRESS + 4].copy_from_slice(&self.address.octets());
        bytes[HARDWARE_ADDRESS..HARDWARE_ADDRESS + 6].copy_from_slice(&request.mac);
        bytes[COOKIE..OPTIONS].copy_from_slice(&MAGIC);

        let kind = (option::KIND, vec![self.kind]);
        // Some clients check that the answer has their id (RFC 6842).
        let id = request.id.clone().map(|id| (option::CLIENT_ID, id));
        for (number, mut data) in [kind].into_iter().chain(self.options.clone()).chain(id) {
            data.truncate(MAX_DATA);
            bytes.extend([number, data.len() as u8]);
            bytes.extend(data);
        }
        bytes.push(option::END);
        bytes.resize(bytes.len().max(MIN_MESSAGE), option::PAD);
        bytes
    }
}

fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset + N)?.try_into().ok()
}

fn address_at(bytes: &[u8], offset: usize) -> Option<Ipv4Addr> {
    array_at::<4>(bytes, offset).map(Ipv4Addr::from)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A client's message.
    pub(in super::super) fn request(
        kind: u8,
        client: Ipv4Addr,
        options: &[(u8, &[u8])],
    ) -> Vec<u8> {
        let mut bytes = vec![0; OPTIONS];
        bytes[..4].copy_from_slice(&[BOOT_REQUEST, 1, 6, 0]);
        bytes[4..8].copy_from_slice(&[1, 2, 3, 4]);
        bytes[CLIENT_ADDRESS..CLIENT_ADDRESS + 4].copy_from_slice(&client.octets());
        bytes[HARDWARE_ADDRESS..HARDWARE_ADDRESS + 6].copy_from_slice(&crate::mac(5));
        bytes[COOKIE..].copy_from_slice(&MAGIC);
        bytes.extend([option::PAD, option::KIND, 1, kind]);
        for (number, data) in options {
            bytes.extend([*number, data.len() as u8]);
            bytes.extend(*data);
        }
        bytes.push(option::END);
        bytes
    }

    #[test]
    fn a_request_is_read_and_its_answer_repeats_what_belongs_to_the_client() {
        let address = Ipv4Addr::new(10, 86, 0, 5);
        let id = [0, b'x', b'y'];
        let options: [(u8, &[u8]); 3] = [
            (option::CLIENT_ID, &id),
            (option::REQUESTED_ADDRESS, &address.octets()),
            (200, &[0; 255]),
        ];
        let bytes = request(kind::REQUEST, Ipv4Addr::UNSPECIFIED, &options);
        let request = Request::parse(&bytes).unwrap();
        assert_eq!(request.kind, kind::REQUEST);
        assert_eq!(request.mac, crate::mac(5));
        assert_eq!(request.requested, Some(address));

        let answer = Answer {
            kind: kind::ACK,
            address,
            options: vec![(option::HOSTNAME, vec![b'a'; 300])],
        };
        let mut bytes = answer.to_bytes(&request);
        assert_eq!(bytes[4..8], [1, 2, 3, 4]);
        assert_eq!(bytes[YOUR_ADDRESS..YOUR_ADDRESS + 4], address.octets());
        assert!(bytes.windows(5).any(|w| w == [61, 3, 0, b'x', b'y']));
        assert!(bytes.len() >= MIN_MESSAGE);
        assert_eq!(Request::parse(&bytes), None, "an answer is no request");
        // Its options are whole.
        bytes[0] = BOOT_REQUEST;
        assert_eq!(Request::parse(&bytes).unwrap().kind, kind::ACK);
    }

    #[test]
    fn a_truncated_message_causes_no_panic() {
        let options: [(u8, &[u8]); 2] = [
            (option::SERVER, &[10, 86, 0, 1]),
            (option::CLIENT_ID, &[1; 7]),
        ];
        let good = request(kind::DISCOVER, Ipv4Addr::UNSPECIFIED, &options);
        for length in 0..good.len() - 1 {
            // Without an end, what is there counts if it is whole.
            let _ = Request::parse(&good[..length]);
        }
        assert_eq!(Request::parse(&good[..OPTIONS]), None);
    }
}
