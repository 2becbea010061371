//! The options of a VM that can change while it runs, and their spelling as labels.
//!
//! The API, selectors and nodes below feature level 3 know these options as labels: `image=debian-13`,
//! `publish-tcp-8080=80`.

use std::borrow::Cow;

use rkyv::{Archive, Deserialize, Serialize};

use super::Labels;
use crate::field::{self, Required};

const PUBLISH_PREFIX: &str = "publish-";

/// The options of a VM that are not part of its hardware.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct GuestOptions {
    /// The ports of its node that are forwarded to it.
    #[rkyv(with = Required<{ field::name("vm.ports") }, 3>)]
    pub ports: Vec<PublishedPort>,
    /// The name of the image that it was created from.
    #[rkyv(with = Required<{ field::name("vm.image") }, 3>)]
    pub image: Option<String>,
}

/// A port of a node that is forwarded to a VM on the NAT network.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedPort {
    /// The protocol.
    pub protocol: Protocol,
    /// The port of the node.
    pub host_port: u16,
    /// The port of the VM.
    pub guest_port: u16,
}

/// A protocol with ports.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl GuestOptions {
    /// The key of the label for [`GuestOptions::image`].
    pub const IMAGE_LABEL: &str = "image";

    /// Separates the labels that spell an option from the others. [`GuestOptions::with_labels`] reverses this exactly.
    #[must_use]
    pub fn split(labels: Labels) -> (Labels, Self) {
        let mut options = Self::default();
        let mut others = Vec::new();
        for (key, value) in labels.iter() {
            // A port that is spelled differently, such as `080`, stays a label, because users get their labels back as
            // they wrote them.
            let is_exact = |port: &PublishedPort| port.label() == (key.into(), value.into());
            match PublishedPort::from_label(key, value).filter(is_exact) {
                Some(port) => options.ports.push(port),
                None if key == Self::IMAGE_LABEL => options.image = Some(value.into()),
                None => others.push((key, value)),
            }
        }
        match options == Self::default() {
            true => (labels, options),
            false => (others.into_iter().collect(), options),
        }
    }

    /// `labels`, plus a label for each option.
    #[must_use]
    pub fn with_labels<'a>(&self, labels: &'a Labels) -> Cow<'a, Labels> {
        if self.ports.is_empty() && self.image.is_none() {
            return Cow::Borrowed(labels);
        }
        let own = labels.iter().map(|(key, value)| (key.into(), value.into()));
        let ports = self.ports.iter().map(|port| port.label());
        let image = self
            .image
            .clone()
            .map(|name| (Self::IMAGE_LABEL.into(), name));
        Cow::Owned(own.chain(ports).chain(image).collect())
    }
}

impl PublishedPort {
    /// The key and the value of its label.
    #[must_use]
    pub fn label(self) -> (String, String) {
        let key = format!(
            "{PUBLISH_PREFIX}{}-{}",
            self.protocol.name(),
            self.host_port
        );
        (key, self.guest_port.to_string())
    }

    /// The port that a label publishes, if any.
    #[must_use]
    pub fn from_label(key: &str, value: &str) -> Option<Self> {
        let (protocol, host_port) = key.strip_prefix(PUBLISH_PREFIX)?.split_once('-')?;
        let mut protocols = [Protocol::Tcp, Protocol::Udp].into_iter();
        let port = |text: &str| text.parse().ok().filter(|port| *port != 0);
        Some(Self {
            protocol: protocols.find(|one| one.name() == protocol)?,
            host_port: port(host_port)?,
            guest_port: port(value)?,
        })
    }
}

impl Protocol {
    /// Its name in lowercase.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}
