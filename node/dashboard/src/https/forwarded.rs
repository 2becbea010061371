//! Finds the browser's address behind reverse proxies, for the audit log and the limits on logins.

use std::net::{IpAddr, SocketAddr};

use axum::extract::Request;
use axum::http::HeaderMap;
use godwit_api::Connection;

/// Makes the browser the caller of a request that a trusted proxy has forwarded.
pub(super) fn identify_browser(request: &mut Request, trusted: &[IpAddr]) {
    let connection = request.extensions().get::<Connection>();
    let found = connection
        .and_then(|connection| browser(&connection.caller.source, request.headers(), trusted));
    if let (Some(address), Some(connection)) =
        (found, request.extensions_mut().get_mut::<Connection>())
    {
        connection.caller = connection.caller.forwarding_for(address);
    }
}

/// Each proxy appends its peer, so anything before the last untrusted address may be forged.
fn browser(peer: &str, headers: &HeaderMap, trusted: &[IpAddr]) -> Option<IpAddr> {
    let is_trusted =
        |address: &IpAddr| trusted.iter().any(|proxy| proxy.to_canonical() == *address);
    parse(peer.as_bytes()).filter(is_trusted)?;
    let lines = headers.get_all("x-forwarded-for").into_iter().rev();
    let hops = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    let mut last = None;
    for address in hops.map_while(parse) {
        last = Some(address);
        if !is_trusted(&address) {
            break;
        }
    }
    last
}

fn parse(hop: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(hop).ok()?.trim();
    let with_port = text.parse().map(|address: SocketAddr| address.ip());
    Some(with_port.or_else(|_| text.parse()).ok()?.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_trusted_proxy_names_the_browser() {
        let trusted = ["127.0.0.1", "192.0.2.1"].map(|text| text.parse().unwrap());
        for (peer, lines, expected) in [
            ("127.0.0.1:9", "192.0.2.9", "192.0.2.9"),
            ("[::ffff:127.0.0.1]:9", "[2001:db8::9]:443", "2001:db8::9"),
            (
                "127.0.0.1:9",
                "192.0.2.6, 192.0.2.9, 192.0.2.1",
                "192.0.2.9",
            ),
            ("127.0.0.1:9", "192.0.2.6\n192.0.2.9", "192.0.2.9"),
            ("127.0.0.1:9", "\u{e9}, 192.0.2.9", "192.0.2.9"),
            ("127.0.0.1:9", "192.0.2.6, unknown", ""),
            ("127.0.0.1:9", "", ""),
            ("192.0.2.9:9", "192.0.2.6, 127.0.0.1", ""),
        ] {
            let mut headers = HeaderMap::new();
            for line in lines.lines() {
                headers.append("x-forwarded-for", line.as_bytes().try_into().unwrap());
            }
            assert_eq!(
                browser(peer, &headers, &trusted),
                expected.parse().ok(),
                "{peer} {lines}"
            );
        }
    }
}
