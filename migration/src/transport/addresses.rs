//! The addresses of a target, best first.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;

/// The addresses at which a target listens: 1 to [`Addresses::MAX`], each once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses(Vec<SocketAddr>);

/// Why a list is not a valid list of a target's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressesError {
    /// There are too few or too many addresses.
    #[error("a target must have 1 to {} addresses, got {count}", Addresses::MAX)]
    Count {
        /// The number of addresses.
        count: usize,
    },
    /// An address is given twice.
    #[error("duplicate address {address}")]
    Twice {
        /// The address.
        address: SocketAddr,
    },
}

impl Addresses {
    /// The most addresses of a target.
    pub const MAX: usize = 8;

    /// Checks a list of addresses. Only an address with port 0, which asks for a free port, may be
    /// repeated.
    ///
    /// # Errors
    /// [`AddressesError`].
    pub fn new(addresses: Vec<SocketAddr>) -> Result<Self, AddressesError> {
        let count = addresses.len();
        if !(1..=Self::MAX).contains(&count) {
            return Err(AddressesError::Count { count });
        }
        let mut known = BTreeSet::new();
        let twice = |address: &&SocketAddr| address.port() != 0 && !known.insert(**address);
        match addresses.iter().find(twice) {
            Some(&address) => Err(AddressesError::Twice { address }),
            None => Ok(Self(addresses)),
        }
    }

    /// The address to try first.
    #[must_use]
    pub fn first(&self) -> SocketAddr {
        self.0[0]
    }

    /// All addresses, in order.
    #[must_use]
    pub fn as_slice(&self) -> &[SocketAddr] {
        &self.0
    }
}

impl From<SocketAddr> for Addresses {
    fn from(address: SocketAddr) -> Self {
        Self(vec![address])
    }
}

/// Separated by commas, as a source expects them.
impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, address) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(f, "{comma}{address}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Result<Addresses, AddressesError> {
        Addresses::new(texts.iter().map(|text| text.parse().unwrap()).collect())
    }

    #[test]
    fn a_target_has_one_to_eight_addresses_each_once() {
        let two = addresses(&["192.0.2.1:7", "[2001:db8::1]:7"]).unwrap();
        assert_eq!(two.to_string(), "192.0.2.1:7,[2001:db8::1]:7");
        assert_eq!(two.first().port(), 7);
        assert!(addresses(&["127.0.0.1:0"; 8]).is_ok());
        for count in [0, 9] {
            let refused = addresses(&vec!["127.0.0.1:0"; count]);
            assert_eq!(refused, Err(AddressesError::Count { count }));
        }
        let address = "127.0.0.1:7".parse().unwrap();
        let refused = addresses(&["127.0.0.1:7", "127.0.0.2:7", "127.0.0.1:7"]);
        assert_eq!(refused, Err(AddressesError::Twice { address }));
    }
}
