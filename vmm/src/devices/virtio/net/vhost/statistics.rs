//! vhost-net counts nothing, so its traffic is taken from the tap's statistics.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use super::super::counters::NetCounters;
use super::super::tap::TapQueue;
use crate::kvm::tap_ioctl;

/// Reads a tap's line of `/proc/net/dev`.
pub(super) struct TapStatistics {
    file: File,
    last: [u64; 4],
}

impl TapStatistics {
    pub(super) fn new(file: File) -> Self {
        Self { file, last: [0; 4] }
    }

    /// Skips the traffic so far, which the workers have counted.
    pub(super) fn skip(&mut self, tap: &TapQueue) -> io::Result<()> {
        self.add_to(tap, &NetCounters::default())
    }

    /// Adds the traffic since the last call to `counters`.
    pub(super) fn add_to(&mut self, tap: &TapQueue, counters: &NetCounters) -> io::Result<()> {
        let now = self.read(&tap_ioctl::name(tap.as_fd())?)?;
        // What the host receives, the guest has sent.
        let counters = [
            &counters.tx_bytes,
            &counters.tx_packets,
            &counters.rx_bytes,
            &counters.rx_packets,
        ];
        for ((counter, now), last) in counters.into_iter().zip(now).zip(self.last) {
            counter.add(now.saturating_sub(last));
        }
        self.last = now;
        Ok(())
    }

    /// Uses `pread`, because a vCPU thread that resets the NIC may read the file too.
    fn read(&self, tap: &str) -> io::Result<[u64; 4]> {
        let (mut text, mut chunk) = (Vec::new(), [0; 4096]);
        while let len @ 1.. = self.file.read_at(&mut chunk, text.len() as u64)? {
            text.extend_from_slice(&chunk[..len]);
        }
        let text = String::from_utf8_lossy(&text);
        let values = text.lines().find_map(|line| parse(line, tap));
        values.ok_or_else(|| io::Error::other(format!("{tap} is not in /proc/net/dev")))
    }
}

/// The bytes and packets that the host has received, and those that it has sent (proc_net(5)).
fn parse(line: &str, tap: &str) -> Option<[u64; 4]> {
    let columns = line.trim_start().strip_prefix(tap)?.strip_prefix(':')?;
    let column = |index| columns.split_whitespace().nth(index)?.parse().ok();
    Some([column(0)?, column(1)?, column(8)?, column(9)?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_line_of_the_tap_is_parsed() {
        let line = "  gw10: 1500 3 0 0 0 0 0 0 120 2 0 7 0 0 0 0";
        assert_eq!(parse(line, "gw10"), Some([1500, 3, 120, 2]));
        assert_eq!(parse(line, "gw1"), None);
        assert_eq!(parse("gw1: 1 2", "gw1"), None);
    }
}
