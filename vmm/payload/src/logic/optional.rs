//! The options for hot plug, the balloon and the watchdog.

use super::value::{number, switch};

/// The size of the ranges that are reported to the balloon, as in Linux.
pub(crate) const REPORT_BYTES: u64 = 2 << 20;

/// How the guest responds to requests for removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Eject {
    #[default]
    OnRequest,
    Never,
    /// Also tries to eject everything at boot, which the host must ignore.
    Unasked,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HotPlug {
    pub(crate) eject: Eject,
    /// Treat the spare disks and CPUs at boot as added ones, which they may have been before a restart.
    pub(crate) adopt: bool,
}

impl HotPlug {
    pub(crate) fn parse(value: &str) -> Option<Self> {
        let mut options = Self::default();
        for item in items(value) {
            match item {
                ("", "on") => {}
                ("eject", "on") => options.eject = Eject::OnRequest,
                ("eject", "off") => options.eject = Eject::Never,
                ("eject", "unasked") => options.eject = Eject::Unasked,
                ("adopt", value) => options.adopt = switch(value)?,
                _ => return None,
            }
        }
        Some(options)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Watchdog {
    pub(crate) timeout_s: u32,
    /// Milliseconds until the pings stop.
    pub(crate) ping_for: Option<u64>,
}

impl Watchdog {
    pub(crate) fn parse(value: &str) -> Option<Self> {
        let mut options = Self {
            timeout_s: 2,
            ping_for: None,
        };
        for item in items(value) {
            match item {
                ("", seconds) => options.timeout_s = number(seconds)?.try_into().ok()?,
                ("for", ms) => options.ping_for = Some(number(ms)?),
                _ => return None,
            }
        }
        Some(options)
    }
}

/// The memory of the balloon workload: pairs of a kept and a reported range.
pub(crate) fn balloon_bytes(value: &str) -> Option<u64> {
    let pair = 2 * REPORT_BYTES;
    match value {
        "" => Some(2 * pair),
        _ => number(value).filter(|bytes| *bytes > 0 && bytes.is_multiple_of(pair)),
    }
}

/// Keys and values. The main item has an empty key.
fn items(value: &str) -> impl Iterator<Item = (&str, &str)> {
    let items = value.split(',').filter(|item| !item.is_empty());
    items.map(|item| item.split_once(':').unwrap_or(("", item)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_have_defaults_and_unknown_ones_reject_the_option() {
        assert_eq!(HotPlug::parse(""), Some(HotPlug::default()));
        let (eject, adopt) = (Eject::Never, true);
        let parsed = HotPlug::parse("eject:off,adopt:on");
        assert_eq!(parsed, Some(HotPlug { eject, adopt }));
        assert_eq!(HotPlug::parse("eject:later"), None);
        let watchdog = Watchdog::parse("5,for:300").expect("it is valid");
        assert_eq!((watchdog.timeout_s, watchdog.ping_for), (5, Some(300)));
        assert_eq!(Watchdog::parse("rate:1"), None);
        let sizes = ["", "16M", "0", "6M"].map(balloon_bytes);
        assert_eq!(sizes, [Some(8 << 20), Some(16 << 20), None, None]);
    }
}
