//! The client of the built-in guest's `ledger` workload, and the rules for the replies that it has seen.
//!
//! The client talks to every process that runs the VM, including a primary that has been replaced. Such a process may keep
//! running, but it must release nothing that its successor contradicts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use godwit_guest::guest_process::client::Client;
use godwit_proto::process::ConsoleKind;

use crate::journal::Check;

/// The pause between a reply and the next request.
const THINK_TIME: Duration = Duration::from_millis(20);
/// Input after the last checkpoint is lost in a takeover, so requests are repeated.
const RETRY: Duration = Duration::from_millis(500);

/// What the client of one VM has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replies {
    /// The number of replies.
    pub count: u64,
    /// How many of them the VM has contradicted or forgotten.
    pub lost: u64,
    /// The latest epoch that has replied.
    pub epoch: u64,
    /// Whether that epoch began with a boot, and not with the memory of an earlier one.
    pub has_booted: bool,
    /// The time between its first reply and the reply before.
    pub gap: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// By number, the digest of each entry and the epoch that has first shown it.
    entries: BTreeMap<u64, (u64, u64)>,
    /// By epoch, the last entry that its boot has found on the disk.
    boots: BTreeMap<u64, u64>,
    lost: BTreeSet<u64>,
    epoch: u64,
    last_reply: Option<Instant>,
    gap: Duration,
}

impl Ledger {
    pub(crate) fn replies(&self) -> Replies {
        Replies {
            count: self.entries.range(1..).count() as u64,
            lost: self.lost.len() as u64,
            epoch: self.epoch,
            has_booted: self.boots.contains_key(&self.epoch),
            gap: self.gap,
        }
    }

    pub(crate) fn boot(&mut self, epoch: u64, count: u64) -> Option<(Check, String)> {
        self.boots.insert(epoch, count);
        let lost = self.forget_after(count, epoch);
        let what = format!("has lost {lost} acknowledged entries after a restart");
        (lost > 0).then_some((Check::DurableWrites, what))
    }

    /// Takes the reply with entry `count`, and the digests of the entry before it and of itself.
    pub(crate) fn reply(
        &mut self,
        epoch: u64,
        count: u64,
        digests: [u64; 2],
    ) -> Option<(Check, String)> {
        let now = Instant::now();
        if epoch > self.epoch {
            (self.epoch, self.gap) = (epoch, now - self.last_reply.unwrap_or(now));
        }
        if !self.entries.contains_key(&count) {
            self.last_reply = Some(now);
        }
        for (number, digest) in (count.checked_sub(1)?..=count).zip(digests) {
            let (known, by) = *self.entries.entry(number).or_insert((digest, epoch));
            if known == digest {
                continue;
            }
            self.lost.insert(number);
            self.forget_after(number, epoch);
            return Some(match by > epoch {
                true => (
                    Check::SingleInstance,
                    format!(
                        "has sent reply {number} in epoch {by}, and then another in epoch {epoch}"
                    ),
                ),
                false => (
                    Check::Replies,
                    format!("contradicts reply {number} of epoch {by} in epoch {epoch}"),
                ),
            });
        }
        None
    }

    /// Counts as lost what epochs before `epoch` have shown after entry `count`.
    fn forget_after(&mut self, count: u64, epoch: u64) -> usize {
        let later = self.entries.range(count.saturating_add(1)..);
        let lost = later.filter(|(_, (_, by))| *by < epoch);
        self.lost.extend(lost.clone().map(|(number, _)| *number));
        lost.count()
    }
}

/// Sends requests to the serial port of the process at `socket` and passes its lines to `take`, until it exits or `is_over`.
pub(crate) fn talk(socket: &Path, take: impl Fn(&str), is_over: impl Fn() -> bool) -> Option<()> {
    let console = Client::connect(socket)
        .ok()?
        .attach_console(ConsoleKind::Serial)
        .ok()?;
    let (mut stream, mut pending) = (console.stream, console.received);
    stream.set_read_timeout(Some(RETRY)).ok()?;
    stream.set_write_timeout(Some(RETRY)).ok()?;
    let mut buffer = [0; 4096];
    for request in (b'a'..=b'z').cycle().take_while(|_| !is_over()) {
        stream.write_all(&[request]).ok()?;
        let (sent, mut has_reply) = (Instant::now(), false);
        while !has_reply && sent.elapsed() < RETRY {
            match stream.read(&mut buffer) {
                Ok(length @ 1..) => pending.extend(&buffer[..length]),
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                _ => return None,
            }
            let end = pending
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map_or(0, |at| at + 1);
            for line in String::from_utf8_lossy(pending.drain(..end).as_slice()).lines() {
                if line.starts_with("ledger") {
                    has_reply = true;
                    take(line);
                }
            }
        }
        thread::sleep(THINK_TIME);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict on what follows three replies of epoch 2, and the number of lost replies.
    fn after_three(then: impl Fn(&mut Ledger) -> Option<(Check, String)>) -> (Option<Check>, u64) {
        let mut ledger = Ledger::default();
        for count in 1..=3 {
            assert_eq!(ledger.reply(2, count, [count * 10 - 10, count * 10]), None);
        }
        (
            then(&mut ledger).map(|(check, _)| check),
            ledger.replies().lost,
        )
    }

    #[test]
    fn a_successor_may_skip_replies_but_no_process_may_contradict_one() {
        let reply =
            |epoch, count, digests| after_three(|ledger| ledger.reply(epoch, count, digests));
        assert_eq!(reply(3, 4, [30, 41]), (None, 0));
        assert_eq!(reply(3, 5, [40, 51]), (None, 0));
        assert_eq!(reply(1, 1, [0, 10]), (None, 0));
        assert_eq!(reply(3, 2, [10, 21]), (Some(Check::Replies), 2));
        assert_eq!(reply(3, 4, [31, 41]), (Some(Check::Replies), 1));
        assert_eq!(reply(1, 3, [20, 31]), (Some(Check::SingleInstance), 1));
    }

    #[test]
    fn a_boot_must_find_every_entry_that_an_earlier_epoch_has_shown() {
        let boot = |epoch, count| after_three(|ledger| ledger.boot(epoch, count));
        assert_eq!([boot(3, 3), boot(3, 4), boot(2, 0)], [(None, 0); 3]);
        assert_eq!(boot(3, 1), (Some(Check::DurableWrites), 2));
    }
}
