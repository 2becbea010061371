//! Runs a test in a process that has no other tests.
//!
//! Between `fork` and `exec`, a child holds a copy of every descriptor of its parent. While one test starts a process,
//! a socket, tap, lock or executable that another test has just closed is therefore still in use.

use std::ffi::OsString;
use std::process::Command;

use crate::{SKIPPED, report, test_name};

/// Set in the process that runs a single test.
const ISOLATED: &str = "GODWIT_TEST_ISOLATED";

/// Runs the calling test again in a new process. Returns `true` in that process, and `false` in the original one,
/// where the test has nothing left to do.
///
/// # Panics
/// The test failed in the new process.
#[must_use]
pub fn in_own_process() -> bool {
    in_own_process_under(&[])
}

/// As [`in_own_process`], through a command such as `unshare -n`.
///
/// # Panics
/// The test failed in the new process.
#[must_use]
pub fn in_own_process_under(wrapper: &[&str]) -> bool {
    if std::env::var_os(ISOLATED).is_some() {
        return true;
    }
    let test = test_name();
    let binary = std::env::current_exe().expect("the test binary has a path");
    let mut words: Vec<OsString> = wrapper.iter().map(OsString::from).collect();
    words.push(binary.into());
    let output = Command::new(&words[0])
        .args(&words[1..])
        .args(["--exact", &test, "--nocapture", "--include-ignored"])
        .env(ISOLATED, "1")
        .output()
        .expect("the test binary starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}\n{stderr}");
    assert!(
        stdout.contains(" 1 passed"),
        "no test is named {test:?}: {stdout}"
    );
    // Other output may have left a line unfinished.
    let skips = stderr
        .lines()
        .filter_map(|line| line.find(SKIPPED).map(|start| &line[start..]));
    skips.for_each(report);
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_in_the_new_process_fails_the_test() {
        let failure = std::panic::catch_unwind(in_own_process);
        assert!(failure.is_err(), "this assertion fails in the new process");
        let message = failure.unwrap_err().downcast::<String>().unwrap();
        assert!(message.contains("fails in the new process"), "{message}");
    }
}
