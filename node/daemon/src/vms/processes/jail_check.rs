//! Finds out which parts of the guests' jail the kernel or this user's privileges do not allow, for the operator.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use godwit_vmm::jail;

use godwit_guest::guest_process::assignment::FIRST_USER;

/// Runs `program` to enter a jail as a guest process does, with an empty root above the directory `at`. Returns a
/// description of each missing part.
///
/// # Errors
/// The program could not be started, or failed in the jail.
pub(super) fn run(program: &Path, at: &Path) -> io::Result<Vec<String>> {
    let mut command = Command::new(program);
    command
        .args(["check-jail", "--user", &FIRST_USER.to_string()])
        .arg(at)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let output = jail::spawn_apart(&mut command)?.wait_with_output()?;
    if !output.status.success() {
        let text = format!("the test process failed in the jail: {}", output.status);
        return Err(io::Error::other(text));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().map(str::to_owned).collect())
}
