//! Runs scripts that take minutes in an emulated host, which QEMU sometimes freezes (see `src/nested/host.rs`).

use std::time::{Duration, Instant};

use godwit_chaos_tests::nested::process::quoted;
use godwit_chaos_tests::nested::{Assets, Host, HostError, HostSpec};

use super::{QUERY, chain, say};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the output of a command that must succeed.
pub(super) fn run_in_new_host(
    assets: &Assets,
    spec: &HostSpec,
    command: &str,
    limit: Duration,
) -> String {
    let output = Host::boot(assets, spec).and_then(|host| run(&host, command, limit));
    let output = output.unwrap_or_else(|error| panic!("{}", chain(&error)));
    say(&output);
    output
}

/// Polls, so that a frozen host is noticed long before `limit`.
fn run(host: &Host, command: &str, limit: Duration) -> Result<String, HostError> {
    let deadline = Instant::now() + host.scaled(limit);
    let start = format!(
        "(sh -c {}; echo $? >/run/script.status) >/run/script.output 2>&1 &",
        quoted(command)
    );
    host.check(&start, QUERY)?;
    while host.run("test -s /run/script.status", QUERY)?.status != 0 {
        if Instant::now() >= deadline {
            panic!(
                "`{command}` timed out: {}",
                host.check("cat /run/script.output", QUERY)?
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    host.check(
        "cat /run/script.output; exit $(cat /run/script.status)",
        QUERY,
    )
}
