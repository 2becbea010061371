//! Decides from probes whether datagrams reach a node, and how large they may be.

/// UDP payloads that fit MTUs of 9000, 1500 and 1280 bytes, also over IPv6.
pub(super) const SIZES: [usize; 3] = [8952, 1452, 1200];
/// A size is given up when this many probes in a row have had no reply.
const MAX_MISSES: u8 = 5;

/// One lane's way to a node.
pub(super) struct Path {
    /// The probes of each size since its last reply.
    misses: [u8; SIZES.len()],
    /// The rounds of probes that are still due, regardless of replies.
    rounds: u8,
}

impl Path {
    /// `confirmed` is the size that the previous process has used.
    pub(super) fn new(confirmed: Option<usize>) -> Self {
        Self {
            misses: SIZES.map(|size| {
                if Some(size) <= confirmed {
                    0
                } else {
                    MAX_MISSES
                }
            }),
            rounds: MAX_MISSES,
        }
    }

    /// The largest datagram that gets through, if any does.
    pub(super) fn size(&self) -> Option<usize> {
        self.best().map(|index| SIZES[index])
    }

    fn best(&self) -> Option<usize> {
        self.misses.iter().position(|misses| *misses < MAX_MISSES)
    }

    /// Whether the path is new, in use or in doubt.
    pub(super) fn needs_probes(&self) -> bool {
        self.rounds > 0 || self.best().is_some_and(|index| self.misses[index] > 0)
    }

    pub(super) fn note_traffic(&mut self) {
        self.rounds = self.rounds.max(1);
    }

    pub(super) fn note_probes(&mut self) {
        self.rounds = self.rounds.saturating_sub(1);
        self.misses = self.misses.map(|misses| misses.saturating_add(1));
    }

    pub(super) fn note_reply(&mut self, size: u8) {
        self.misses
            .iter_mut()
            .skip(size.into())
            .for_each(|misses| *misses = 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_uses_the_largest_size_that_gets_replies_and_rests_when_idle() {
        let mut path = Path::new(None);
        assert_eq!(path.size(), None);
        for reply in [None, Some(1), Some(0), Some(2), None, Some(1)] {
            path.note_traffic();
            for _ in 0..MAX_MISSES {
                if path.needs_probes() {
                    path.note_probes();
                    path.note_reply(reply.unwrap_or(u8::MAX));
                }
            }
            assert!(!path.needs_probes());
            assert_eq!(path.size(), reply.map(|index| SIZES[usize::from(index)]));
            assert_eq!(Path::new(path.size()).size(), path.size());
        }
    }
}
