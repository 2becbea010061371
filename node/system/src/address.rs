//! Addresses as people write them: `HOST:PORT`, with brackets around an IPv6 address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

/// In place of a port that nobody can guess.
const ANY_PORT: &str = "PORT";
/// What no host is called, and what stands around an address in a URL or a text.
const NEVER_IN_HOSTS: &[char] = &['/', '@', '?', '#', '[', ']', ':', ',', ';', '\\', '"', '\''];

/// Why a text is no address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// It has another form.
    #[error("invalid address {text:?}: expected HOST:PORT")]
    Form {
        /// The text.
        text: String,
        /// An address that the text resembles.
        meant: Option<String>,
    },
    /// No other machine finds anybody there.
    #[error("{text} is not a reachable address")]
    Unreachable {
        /// The text.
        text: String,
    },
}

impl AddressError {
    /// What to write in its place.
    pub fn fix(&self) -> String {
        match self {
            Self::Form {
                meant: Some(meant), ..
            } => format!("use {meant}"),
            Self::Form { .. } => {
                "use an address such as node1:7400, 192.0.2.1:7400 or [2001:db8::1]:7400".into()
            }
            Self::Unreachable { .. } => {
                "specify a hostname or IP address and a port that other hosts can reach".into()
            }
        }
    }
}

/// Looks whether `text` is `HOST:PORT`. `port` is the one that is probably meant when it is missing.
pub fn check(text: &str, port: Option<u16>) -> Result<(), AddressError> {
    match parts(text) {
        Some(_) => Ok(()),
        None => Err(AddressError::Form {
            text: text.into(),
            meant: meant(text, port),
        }),
    }
}

/// The same of an address that others are to reach this machine at.
pub fn check_reachable(text: &str, port: Option<u16>) -> Result<(), AddressError> {
    check(text, port)?;
    let is_wildcard = |host: &str| host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    match parts(text) {
        Some((host, port)) if port != 0 && !is_wildcard(host) => Ok(()),
        _ => Err(AddressError::Unreachable { text: text.into() }),
    }
}

/// An option that says where another process is; nothing when it is empty.
pub fn of_other(text: &str) -> Result<String, String> {
    let text = text.trim();
    if let Some((host, port)) = text.rsplit_once(':')
        && host.parse::<Ipv6Addr>().is_ok()
    {
        // Resolvers take it without brackets, and so do scripts.
        return Ok(format!("[{host}]:{port}"));
    }
    match check(text, None) {
        Err(error) if !text.is_empty() => Err(error.fix()),
        _ => Ok(text.into()),
    }
}

/// An option that says where to listen.
pub fn to_listen(text: &str) -> Result<SocketAddr, String> {
    let text = text.trim();
    text.parse().map_err(|_| match meant(text, None) {
        _ if parts(text).is_some() => {
            "specify one of this host's IP addresses instead of a hostname".into()
        }
        Some(meant) if meant.ends_with(ANY_PORT) => {
            format!("use {meant}, replacing PORT with a port number")
        }
        Some(meant) => format!("use {meant}"),
        None => "use an address such as 192.0.2.1:7400 or [2001:db8::1]:7400".into(),
    })
}

/// Host and port, the host without brackets.
fn parts(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let port = port.parse().ok()?;
    if let Some(inner) = host.strip_prefix('[') {
        let ip = inner.strip_suffix(']')?;
        return text.parse::<SocketAddrV6>().is_ok().then_some((ip, port));
    }
    let is_never = |c: char| c.is_whitespace() || c.is_control() || NEVER_IN_HOSTS.contains(&c);
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let is_ipv4 = host.split('.').count() == 4 && host.split('.').all(is_number);
    let is_host = !host.is_empty()
        && !host.contains(is_never)
        && (!is_ipv4 || host.parse::<Ipv4Addr>().is_ok());
    is_host.then_some((host, port))
}

/// What was probably meant by `text`: without a scheme, a path and blanks, with brackets and a port.
fn meant(text: &str, port: Option<u16>) -> Option<String> {
    let text = text.trim();
    let text = text.split_once("://").map_or(text, |(_, rest)| rest);
    let text = text
        .split(['/', '?', '#'])
        .next()
        .unwrap_or_default()
        .trim();
    if parts(text).is_some() {
        return Some(text.into());
    }
    let port = port.filter(|port| *port != 0).map(|port| port.to_string());
    if let Some((host, last)) = text.rsplit_once(':')
        && Some(last) == port.as_deref()
        && host.parse::<Ipv6Addr>().is_ok()
    {
        return Some(format!("[{host}]:{last}"));
    }
    let host = match text.parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]"),
        Err(_) => text.trim_end_matches(':').into(),
    };
    // A port alone is no host.
    parts(&format!("{host}:0")).filter(|(host, _)| host.parse::<u16>().is_err())?;
    Some(format!("{host}:{}", port.as_deref().unwrap_or(ANY_PORT)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port_and_nothing_else() {
        for text in [
            "node1:7400",
            "node1.example.com:7400",
            "my_container:1",
            "192.0.2.1:65535",
            "[2001:db8::1]:7400",
        ] {
            check_reachable(text, None).unwrap();
        }
        for (text, fix) in [
            ("node1.example.com", "use node1.example.com:7400"),
            ("node1:", "use node1:7400"),
            ("https://node1:7443", "use node1:7443"),
            ("http://node1/", "use node1:7400"),
            ("2001:db8::1", "use [2001:db8::1]:7400"),
            ("2001:db8::1:7400", "use [2001:db8::1]:7400"),
            ("[2001:db8::1]", "use [2001:db8::1]:7400"),
            (" node1:7400 ", "use node1:7400"),
            ("node1:7400/", "use node1:7400"),
            ("192.0.2.1", "use 192.0.2.1:7400"),
            ("192.0.2.300:7400", "use an address such as"),
            ("node 1:7400", "use an address such as"),
            ("node1:70000", "use an address such as"),
            ("node1:http", "use an address such as"),
            ("a:1,b:2", "use an address such as"),
            (":7400", "use an address such as"),
            ("", "use an address such as"),
        ] {
            let error = check(text, Some(7400)).unwrap_err();
            assert!(error.fix().starts_with(fix), "{text:?}: {}", error.fix());
        }
    }

    #[test]
    fn nobody_is_reached_at_all_addresses_or_at_port_0() {
        for text in ["0.0.0.0:7400", "[::]:7400", "node1:0"] {
            let error = check_reachable(text, None).unwrap_err();
            assert!(matches!(error, AddressError::Unreachable { .. }), "{text}");
            check(text, None).unwrap();
        }
    }

    #[test]
    fn an_option_is_taken_with_blanks_and_its_mistake_is_mended() {
        for (text, taken) in [
            (" node1:7401\n", "node1:7401"),
            ("2001:db8::1:7401", "[2001:db8::1]:7401"),
            ("0.0.0.0:7401", "0.0.0.0:7401"),
            ("", ""),
        ] {
            assert_eq!(of_other(text).unwrap(), taken);
        }
        assert_eq!(
            of_other("2001:db8::1").unwrap_err(),
            "use [2001:db8::1]:PORT"
        );
        let any = to_listen(" 0.0.0.0:0 ").unwrap();
        assert!(any.ip().is_unspecified());
        for (text, fix) in [
            ("node1:7400", "instead of a hostname"),
            ("192.0.2.1", "192.0.2.1:PORT"),
            ("2001:db8::1", "[2001:db8::1]:PORT"),
            ("udp://192.0.2.1:7400", "use 192.0.2.1:7400"),
            ("7400", "use an address such as"),
            ("", "use an address such as"),
        ] {
            let error = to_listen(text).unwrap_err();
            assert!(error.contains(fix), "{text:?}: {error}");
        }
    }
}
