//! Evaluates the console output of the built-in guest (`vmm/payload/README.md`).

use godwit_proto::codes::{CodedError, ErrorCode};

/// Makes the guest rewrite and verify its memory, and verify its registers.
pub(super) const WORKLOAD: &str = "every=100 check=4M,rate:1000,verify:8000 regs";

/// The reports that the guest has printed on one node.
#[derive(Debug, Default)]
pub(super) struct GuestChecks {
    /// The first and the latest count of passes over its memory.
    passes: Option<(u64, u64)>,
    has_checked_registers: bool,
}

impl GuestChecks {
    /// Takes a line, and returns whether the guest has verified all its memory and its registers since the first one.
    pub(super) fn read(&mut self, line: &str) -> Result<bool, CodedError> {
        let number = |key| {
            line.split_whitespace()
                .find_map(|word: &str| word.strip_prefix(key)?.parse::<u64>().ok())
        };
        let keyword = line.split(' ').next().unwrap_or_default();
        if matches!(keyword, "error" | "fault" | "panic") || number("wrong=") > Some(0) {
            let text = format!("the test guest reported a failure: {}", line.trim());
            return Err(CodedError::new(ErrorCode::Other, text)
                .with_fix("report this as a bug, and attach this output"));
        }
        if let ("check", Some(passes)) = (keyword, number("passes=")) {
            self.passes.get_or_insert((passes, passes)).1 = passes;
        }
        self.has_checked_registers |= keyword == "regs" && number("wrong=").is_some();
        // The pass that was in progress may have begun on another node.
        Ok(self.has_checked_registers
            && self
                .passes
                .is_some_and(|(first, last)| last.saturating_sub(first) >= 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guest_passes_after_a_whole_new_pass_and_fails_on_any_error() {
        let mut checks = GuestChecks::default();
        for (line, is_verified) in [
            ("ses=1 wrong=0", false),
            ("check id=0 passes=7 wrong=0", false),
            ("regs id=1 rounds=5 wrong=0", false),
            ("check id=0 passes=8 wrong=0", false),
            ("check id=0 passes=9 wrong=0", true),
        ] {
            assert_eq!(checks.read(line), Ok(is_verified), "{line}");
        }
        for line in [
            "check id=0 passes=9 wrong=1",
            "regs id=1 wrong=2",
            "fault vector=13",
        ] {
            assert!(checks.read(line).unwrap_err().message.contains(line));
        }
    }
}
