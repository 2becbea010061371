//! A tap on the host, with one file per queue.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};

use super::config::{HEADER_BYTES, MAX_QUEUE_PAIRS, NetConfig};
use crate::devices::output::Outlet;
use crate::kvm::tap_ioctl;

/// Ends the discarding of frames during a flood. A tap queues 1000 by default.
const MAX_DISCARDED: usize = 16 << 10;

/// Why a network card cannot be created. Each error says what to do.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The name is not valid for an interface.
    #[error("invalid tap name {tap:?}; use 1 to 15 bytes without `/`, `%`, `:` or spaces")]
    Name {
        /// The name.
        tap: String,
    },
    /// Too few or too many queue pairs.
    #[error("a NIC must have 1 to {max} queue pairs, not {found}")]
    QueuePairs {
        /// The requested number.
        found: u16,
        /// The largest number allowed.
        max: u16,
    },
    /// The address is a multicast address.
    #[error("{mac:02x?} is not a unicast address; clear the lowest bit of its first byte")]
    Mac {
        /// The address.
        mac: [u8; 6],
    },
    /// The host has no support for taps.
    #[error("cannot open /dev/net/tun; load the tun module, or grant access to the device")]
    Unavailable {
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// Another program uses the tap.
    #[error("tap {tap} is in use by another VM or process; stop it or choose another tap")]
    Busy {
        /// The tap.
        tap: String,
    },
    /// This user has no permission to use or create the tap.
    #[error(
        "tap {tap} does not exist or belongs to another user; create it with `ip tuntap add {tap} mode tap user $USER`"
    )]
    Permission {
        /// The tap.
        tap: String,
    },
    /// An interface of that name exists but is not such a tap.
    #[error(
        "{tap} is not a tap device with {queues}; create it with `ip tuntap add {tap} mode tap{flag}`"
    )]
    Kind {
        /// The interface.
        tap: String,
        /// The requested kind of tap, in words.
        queues: &'static str,
        /// The option to add to the command.
        flag: &'static str,
    },
    /// There is no bridge of that name.
    #[error("bridge {0} not found; create it with `ip link add {0} type bridge`")]
    NoBridge(String),
    /// An interface of that name exists but is not a bridge.
    #[error("{0} is not a Linux bridge; choose one listed by `ip link show type bridge`")]
    NotBridge(String),
    /// The name for a new tap belongs to an existing interface.
    #[error("interface {0} already exists; remove it with `ip link delete {0}`")]
    Taken(String),
    /// This process may not create taps or add them to bridges.
    #[error(
        "no permission to create tap devices or add them to bridges; run as root or with CAP_NET_ADMIN"
    )]
    NotAdmin,
    /// Another process passed a wrong number of the tap's queues.
    #[error("received {found} queues for tap {tap}, but {wanted} are required")]
    Handed {
        /// The tap.
        tap: String,
        /// The number that the card needs.
        wanted: u16,
        /// The number that was passed.
        found: usize,
    },
    /// The kernel refused for another reason.
    #[error("cannot {operation} tap {tap}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The tap.
        tap: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
}

/// One queue of a tap. It carries frames with virtio headers and never blocks.
#[derive(Debug)]
pub(super) struct TapQueue {
    file: File,
}

impl TapQueue {
    /// Opens `config.queue_pairs` queues of the tap. Only the first is enabled.
    pub(super) fn open_all(config: &NetConfig) -> Result<Vec<Self>, NetError> {
        Self::each(config, |_, multi_queue| {
            Self::open(&config.tap, multi_queue)
        })
    }

    /// As [`TapQueue::open_all`], for a tap that must not exist yet.
    pub(super) fn make_all(config: &NetConfig) -> Result<Vec<Self>, NetError> {
        Self::each(config, |index, multi_queue| {
            Self::make(&config.tap, index, multi_queue)
        })
    }

    fn each(
        config: &NetConfig,
        queue: impl Fn(u16, bool) -> Result<Self, NetError>,
    ) -> Result<Vec<Self>, NetError> {
        let pairs = check_pairs(config.queue_pairs)?;
        check_name(&config.tap)?;
        let mut queues = Vec::new();
        for index in 0..pairs {
            let queue = queue(index, pairs > 1)?;
            if index > 0 {
                queue
                    .enable(false)
                    .map_err(failed(&config.tap, "detach a queue of"))?;
            }
            queues.push(queue);
        }
        Ok(queues)
    }

    /// Takes the queues in `files`, as [`TapQueue::make_all`] or a card that was dropped left them.
    pub(super) fn take_all(config: &NetConfig, files: Vec<File>) -> Result<Vec<Self>, NetError> {
        let queues = Self::adopt_all(config, files)?;
        for (index, queue) in queues.iter().enumerate() {
            queue.prepare(&config.tap)?;
            if index > 0 {
                // This fails when the queue is disabled already.
                let _ = queue.enable(false);
            }
        }
        Ok(queues)
    }

    /// Takes the queues in `files` without changing the settings of another process.
    pub(super) fn adopt_all(config: &NetConfig, files: Vec<File>) -> Result<Vec<Self>, NetError> {
        let wanted = check_pairs(config.queue_pairs)?;
        if files.len() != usize::from(wanted) {
            return Err(NetError::Handed {
                tap: config.tap.clone(),
                wanted,
                found: files.len(),
            });
        }
        Ok(files.into_iter().map(|file| Self { file }).collect())
    }

    /// A duplicate of the descriptor.
    pub(super) fn try_clone_file(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    fn open(tap: &str, multi_queue: bool) -> Result<Self, NetError> {
        let file =
            tap_ioctl::open_clone_device().map_err(|source| NetError::Unavailable { source })?;
        let name = || tap.to_owned();
        tap_ioctl::attach(&file, tap, multi_queue).map_err(|source| {
            match source.raw_os_error() {
                Some(libc::EBUSY) => NetError::Busy { tap: name() },
                Some(libc::EPERM | libc::EACCES) => NetError::Permission { tap: name() },
                Some(libc::EINVAL) if multi_queue => NetError::Kind {
                    tap: name(),
                    queues: "multiple queues",
                    flag: " multi_queue",
                },
                Some(libc::EINVAL) => NetError::Kind {
                    tap: name(),
                    queues: "a single queue",
                    flag: "",
                },
                _ => failed(tap, "attach to")(source),
            }
        })?;
        let queue = Self { file };
        queue.prepare(tap)?;
        Ok(queue)
    }

    /// Creates the tap with its first queue for `index` 0, and adds another queue for other
    /// indices.
    fn make(tap: &str, index: u16, multi_queue: bool) -> Result<Self, NetError> {
        let file =
            tap_ioctl::open_clone_device().map_err(|source| NetError::Unavailable { source })?;
        let made = match index {
            0 => tap_ioctl::make(&file, tap, multi_queue),
            _ => tap_ioctl::attach(&file, tap, multi_queue),
        };
        made.map_err(|source| match source.raw_os_error() {
            Some(libc::EBUSY) => NetError::Taken(tap.into()),
            Some(libc::EPERM | libc::EACCES) => NetError::NotAdmin,
            _ => failed(tap, "create")(source),
        })?;
        Ok(Self { file })
    }

    /// Sets up the queue as for a card that was not activated yet.
    fn prepare(&self, tap: &str) -> Result<(), NetError> {
        tap_ioctl::set_header_bytes(self.as_fd(), HEADER_BYTES as u8)
            .map_err(failed(tap, "set the header length of"))?;
        self.set_offload(0)
            .map_err(failed(tap, "disable offloads on"))
    }

    /// For tests: uses a packet socket instead of a tap.
    #[cfg(test)]
    pub(super) fn stand_in(file: File) -> Self {
        Self { file }
    }

    /// Sets which offloads the guest accepts.
    pub(super) fn set_offload(&self, bits: u32) -> io::Result<()> {
        tap_ioctl::set_offload(self.as_fd(), bits)
    }

    /// Sends a frame with its header that is not in guest memory.
    pub(super) fn send(&self, packet: &[u8]) -> io::Result<()> {
        (&self.file).write(packet).map(|_| ())
    }

    /// The next frame with its header, if one is waiting.
    pub(super) fn receive<'a>(&self, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
        let length = (&self.file)
            .read(buffer)
            .ok()
            .filter(|length| *length > 0)?;
        buffer.get(..length)
    }

    /// Drops the frames that wait in the queue.
    pub(super) fn discard(&self) {
        for _ in 0..MAX_DISCARDED {
            // A short read drops the rest of the frame. The receive worker reports a broken tap.
            let Ok(1..) = (&self.file).read(&mut [0; 2 * HEADER_BYTES]) else {
                return;
            };
        }
    }

    /// Enables or disables the queue. It must not be in that state already.
    pub(super) fn enable(&self, enable: bool) -> io::Result<()> {
        tap_ioctl::enable_queue(self.as_fd(), enable)
    }
}

impl Outlet for TapQueue {
    fn emit(&self, bytes: &[u8]) -> io::Result<()> {
        self.send(bytes)
    }
}

impl AsFd for TapQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl AsRawFd for TapQueue {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

fn check_pairs(found: u16) -> Result<u16, NetError> {
    if (1..=MAX_QUEUE_PAIRS).contains(&found) {
        Ok(found)
    } else {
        let max = MAX_QUEUE_PAIRS;
        Err(NetError::QueuePairs { found, max })
    }
}

/// The kernel takes `%` as a pattern for a new name, so the result would be another tap than the
/// user named.
fn check_name(tap: &str) -> Result<(), NetError> {
    let fits = (1..=tap_ioctl::MAX_NAME_BYTES).contains(&tap.len());
    let plain = tap
        .bytes()
        .all(|b| b.is_ascii_graphic() && !b"/%:".contains(&b));
    if fits && plain && tap != "." && tap != ".." {
        Ok(())
    } else {
        Err(NetError::Name { tap: tap.into() })
    }
}

pub(super) fn failed(tap: &str, operation: &'static str) -> impl Fn(io::Error) -> NetError {
    move |source| NetError::Io {
        operation,
        tap: tap.into(),
        source,
    }
}
