//! The kernel's settings of single interfaces: which of them forward packets.
//!
//! The setting for all interfaces stays as it is. It would make the host a router between networks that have nothing
//! to do with guests, and would end IPv6's automatic configuration of the host.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use crate::error::NetworkError;
use crate::host::Family;

/// The settings of one interface, or of `all`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings<'a> {
    family: Family,
    interface: &'a str,
}

impl<'a> Settings<'a> {
    pub(crate) fn of(family: Family, interface: &'a str) -> Self {
        Self { family, interface }
    }

    /// Whether the host forwards between all interfaces.
    pub(crate) fn is_router(family: Family) -> bool {
        Self::of(family, "all").is_on("forwarding")
    }

    /// The setting with which a single interface forwards: IPv6 has had one since Linux 6.17.
    fn own_forwarding(self) -> &'static str {
        match self.family {
            Family::V4 => "forwarding",
            Family::V6 => "force_forwarding",
        }
    }

    /// Whether this interface forwards what it receives.
    pub(crate) fn forwards(self) -> bool {
        self.is_on(self.own_forwarding())
    }

    /// Whether this kernel has the family of addresses, and the interface.
    pub(crate) fn exists(self) -> bool {
        self.path("forwarding").exists()
    }

    /// Whether this kernel lets a single interface forward.
    pub(crate) fn can_forward(self) -> bool {
        self.path(self.own_forwarding()).exists()
    }

    pub(crate) fn forward(self, on: bool) -> Result<(), NetworkError> {
        self.set(self.own_forwarding(), on)
    }

    /// Makes this interface identify itself as an IPv6 router, without changing the host's routes.
    ///
    /// Enabling `forwarding` on any interface deletes the routes that the kernel learned from router advertisements on
    /// all interfaces, except those whose `accept_ra` is 2 (`rt6_purge_dflt_routers` in Linux). On an interface that
    /// does not forward, 1 and 2 otherwise mean the same, so those get 2 for the duration of the change.
    pub(crate) fn become_router(self) -> Result<(), NetworkError> {
        if !self.exists() || self.is_on("forwarding") {
            return Ok(());
        }
        let entries = fs::read_dir("/proc/sys/net/ipv6/conf");
        let entries = entries.into_iter().flatten().flatten();
        let names: Vec<_> = entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| !["all", "default", self.interface].contains(&name.as_str()))
            .collect();
        let autoconfigured: Vec<_> = names
            .iter()
            .map(|name| Settings::of(Family::V6, name))
            .filter(|other| other.value("accept_ra").as_deref() == Some("1"))
            .filter(|other| !other.is_on("forwarding"))
            .collect();
        let changed = autoconfigured
            .iter()
            .try_for_each(|other| other.write("accept_ra", "2"))
            .and_then(|()| self.write("forwarding", "1"));
        let restored = autoconfigured
            .iter()
            .map(|other| other.write("accept_ra", "1"));
        restored.fold(changed, Result::and)
    }

    fn value(self, name: &str) -> Option<String> {
        let text = fs::read_to_string(self.path(name)).ok()?;
        Some(text.trim().to_owned())
    }

    pub(crate) fn is_on(self, name: &str) -> bool {
        self.value(name).is_some_and(|value| value != "0")
    }

    /// Changes a setting that has another value. One that this kernel does not have stays away.
    pub(crate) fn set(self, name: &str, on: bool) -> Result<(), NetworkError> {
        if self.is_on(name) == on {
            return Ok(());
        }
        self.write(name, if on { "1" } else { "0" })
    }

    fn write(self, name: &str, value: &'static str) -> Result<(), NetworkError> {
        let path = self.path(name);
        match fs::write(&path, value) {
            Err(source) if source.kind() != ErrorKind::NotFound => Err(NetworkError::Setting {
                path,
                value,
                source,
            }),
            _ => Ok(()),
        }
    }

    fn path(self, name: &str) -> PathBuf {
        let family = match self.family {
            Family::V4 => "ipv4",
            Family::V6 => "ipv6",
        };
        PathBuf::from(format!(
            "/proc/sys/net/{family}/conf/{}/{name}",
            self.interface
        ))
    }
}
