//! The fields of an X.509 certificate that the TLS library does not expose (RFC 5280, section 4.1).

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

const VERSION_TAG: u8 = 0xa0;
const EXTENSIONS_TAG: u8 = 0xa3;
/// The object identifiers 2.5.4.3, 2.5.29.17, 2.5.29.37 and 1.3.6.1.5.5.7.3.1.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 29, 17];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 29, 37];
const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];

/// When a certificate in DER expires.
#[must_use]
pub fn expiry(der: &[u8]) -> Option<UnixTime> {
    let der = CertificateDer::from(der);
    let certificate = EndEntityCert::try_from(&der).ok()?;
    // The library exposes the expiry only in its error for an expired certificate.
    let never = UnixTime::since_unix_epoch(Duration::MAX);
    match certificate.verify_for_usage(&[], &[], &[], never, KeyUsage::server_auth(), None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after),
        _ => None,
    }
}

/// What is read from a certificate that is itself trusted.
pub(crate) struct Fields<'a> {
    /// Whether it has no extended key usage, or that of a TLS server.
    pub(crate) allows_servers: bool,
    has_alt_names: bool,
    common_name: Option<&'a [u8]>,
}

impl<'a> Fields<'a> {
    pub(crate) fn parse(der: &'a [u8]) -> Option<Self> {
        let mut parts = elements(first(first(der)?)?)?;
        parts.retain(|(tag, _)| *tag != VERSION_TAG);
        let mut fields = Self {
            allows_servers: true,
            has_alt_names: false,
            common_name: None,
        };
        // The subject follows the serial number, the algorithm, the issuer and the validity.
        for (_, set) in elements(parts.get(4)?.1)? {
            if let [(_, COMMON_NAME), (_, name)] = elements(first(set)?)?[..] {
                fields.common_name = Some(name);
            }
        }
        let (_, extensions) = parts
            .iter()
            .find(|(tag, _)| *tag == EXTENSIONS_TAG)
            .unwrap_or(&(0, &[0x30, 0]));
        for (_, extension) in elements(first(extensions)?)? {
            match elements(extension)?[..] {
                [(_, SUBJECT_ALT_NAME), ..] => fields.has_alt_names = true,
                [(_, EXTENDED_KEY_USAGE), .., (_, value)] => {
                    let usages = elements(first(value)?)?;
                    fields.allows_servers = usages.iter().any(|(_, usage)| *usage == SERVER_AUTH);
                }
                _ => {}
            }
        }
        Some(fields)
    }

    /// Whether the common name is `host`. It counts only without alternative names (RFC 6125, section 6.4.4).
    pub(crate) fn names_only_in_subject(&self, host: &str) -> bool {
        let is_host = |name: &[u8]| name.eq_ignore_ascii_case(host.as_bytes());
        !self.has_alt_names && self.common_name.is_some_and(is_host)
    }
}

fn first(der: &[u8]) -> Option<&[u8]> {
    Some(elements(der)?.first()?.1)
}

/// The tags and contents of consecutive DER elements.
fn elements(mut der: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut found = Vec::new();
    while !der.is_empty() {
        let (length, rest) = match der {
            [_, short @ 0..=0x7f, rest @ ..] => (usize::from(*short), rest),
            [_, 0x81, length, rest @ ..] => (usize::from(*length), rest),
            [_, 0x82, high, low, rest @ ..] => (u16::from_be_bytes([*high, *low]).into(), rest),
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(length)?;
        found.push((der[0], content));
        der = rest;
    }
    Some(found)
}
