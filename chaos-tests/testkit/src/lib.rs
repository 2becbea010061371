//! Helpers that keep parallel tests from disturbing each other, and the one way to wait and to report a skipped test.
//!
//! Any crate may have this one as a dev-dependency. It needs only the standard library.

mod budget;
mod isolation;
mod wait;

use std::fs::File;
use std::io::Write;

pub use budget::{Load, claim};
pub use isolation::{in_own_process, in_own_process_under};
pub use wait::{Observation, TIMEOUT, observed, stays_true, until, until_within};

/// Starts every line that `.ci/run` lists as a skip.
const SKIPPED: &str = "SKIPPED";

/// Reports that the calling test, or a part of it, cannot run on this host.
pub fn say_skipped(why: &str) {
    // `.ci/allowed-skips` is matched against single lines.
    let why = why.trim_end().replace('\n', " ");
    report(&format!("{SKIPPED} {}: {why}", test_name()));
}

/// [`say_skipped`] with a format string.
#[macro_export]
macro_rules! skipped {
    ($($why:tt)*) => {
        $crate::say_skipped(&format!($($why)*))
    };
}

/// Whether this user can open `/dev/kvm`. If not, reports a skip.
///
/// Independent of the product's own probe, so that a bug in that probe fails a test instead of skipping it.
#[must_use]
pub fn has_kvm_or_skip() -> bool {
    File::options()
        .read(true)
        .write(true)
        .open("/dev/kvm")
        .inspect_err(|error| say_skipped(&format!("needs /dev/kvm: {error}")))
        .is_ok()
}

/// The test runner names each test's thread after the test.
fn test_name() -> String {
    std::thread::current().name().unwrap_or_default().into()
}

/// Bypasses the test runner's capture of `eprintln!`. A single write keeps other tests' output out of the line.
fn report(line: &str) {
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}
