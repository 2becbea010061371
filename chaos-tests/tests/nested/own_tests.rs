//! Tests of `godwit` in the emulated host, on a KVM that is like hardware's.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use godwit_chaos_tests::nested::vmm::GODWIT;
use godwit_chaos_tests::nested::{Assets, Carried, Host, HostSpec, external};

use super::{StepResult, available, built, chain, ensure, program, say};

/// Programs that some tests start, where this machine has them.
const TOOLS: [&str; 9] = [
    "bash", "bridge", "ip", "mount", "nsenter", "setpriv", "sh", "tc", "unshare",
];
/// Where the host has the tests.
const TESTS: &str = "/opt/godwit/tests";
/// What a test may take, on the host's own clock.
const LIMIT: Duration = Duration::from_secs(180);
const LIST: Duration = Duration::from_secs(30);
/// Runs unless `GODWIT_NESTED_TESTS` is set. A migration covers KVM's dirty log and the vCPU state.
const DEFAULT_TESTS: &str = "migrate::a_moved_guest_goes_on_and_finds_its_memory_right";

#[test]
#[ignore = "boots an emulated host, which is slow"]
fn tests_that_are_named_pass_in_the_emulated_host() {
    let asked = std::env::var("GODWIT_NESTED_TESTS").unwrap_or_else(|_| DEFAULT_TESTS.to_owned());
    let Some(assets) = available(Assets::fetch()) else {
        return;
    };
    let (godwit, tests) = godwit_and_tests();
    let names = names(&tests, &asked);
    let mut spec = HostSpec::new("own-tests");
    spec.cpus = 1;
    spec.own_time = true;
    spec.memory_mib = 8192;
    spec.scratch_mib = 8192;
    spec.lifetime = LIMIT * names.len() as u32;
    let tools = TOOLS.iter().filter_map(|name| installed(name));
    let tools = tools.map(|path| (path.clone(), path.display().to_string()));
    let own = [(godwit.clone(), GODWIT), (tests, TESTS)];
    let own = own.map(|(from, to)| (from, to.to_owned()));
    let carried = tools.chain(own).map(|(from, to)| Carried { from, to });
    spec.content.programs = carried.collect();
    let failures = run(&names, &godwit, &assets, &spec);
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Runs the tests one by one, and returns the failures. A test that fails may leave something behind, so its host is replaced.
fn run(names: &[String], godwit: &Path, assets: &Assets, spec: &HostSpec) -> Vec<String> {
    let (mut failures, mut host) = (Vec::new(), None);
    for name in names {
        let booted = match host.take().map_or_else(|| Host::boot(assets, spec), Ok) {
            Ok(booted) => booted,
            Err(error) => {
                failures.push(chain(&error));
                break;
            }
        };
        let started = Instant::now();
        let result = passes(&booted, godwit, name);
        let took = started.elapsed().as_secs_f64();
        let verdict = if result.is_ok() { "ok" } else { "FAILED" };
        say(&format!("nested: {name}: {verdict} ({took:.1} s)"));
        match result {
            Ok(()) => host = Some(booted),
            Err(error) => failures.push(format!("{name}: {}", chain(&*error))),
        }
    }
    failures
}

/// The tests know `godwit` by its path on this machine.
fn passes(host: &Host, godwit: &Path, name: &str) -> StepResult {
    let folder = godwit.parent().ok_or("godwit is in no folder")?.display();
    let said = host.check(
        &format!(
            "mkdir -p {folder} && ln -sf {GODWIT} {folder} && cd /scratch && \
             PATH=/usr/sbin:/usr/bin:$PATH TMPDIR=/scratch {TESTS} --exact {name}"
        ),
        LIMIT,
    )?;
    // The product announces a fallback to the emulator, and a skipped test counts as passed.
    let ran =
        said.contains(" 1 passed") && !said.contains("the emulator") && !said.contains("SKIPPED");
    ensure(ran, || format!("it did not run: {said}"))
}

/// `godwit` and its tests, built now.
fn godwit_and_tests() -> (PathBuf, PathBuf) {
    let made = built(&["--test", "godwit"]);
    let one = |kind| program(&made, |target| target["kind"][0] == kind);
    (one("bin"), one("test"))
}

/// The names of those tests whose name contains one of the words of `filter`.
fn names(tests: &Path, filter: &str) -> Vec<String> {
    let mut list = std::process::Command::new(tests);
    let listed = external::run(list.args(["--list", "--format", "terse"]), LIST);
    let listed = listed.unwrap_or_else(|error| panic!("{}", chain(&error)));
    let names = listed
        .lines()
        .filter_map(|line| line.strip_suffix(": test"));
    let asked = |name: &&str| filter.split_whitespace().any(|word| name.contains(word));
    let names: Vec<_> = names.filter(asked).map(str::to_owned).collect();
    assert!(
        !names.is_empty(),
        "GODWIT_NESTED_TESTS: no test named `{filter}`"
    );
    names
}

/// Where this machine has the program `name`.
pub(super) fn installed(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut places = std::env::split_paths(&path).map(|place| place.join(name));
    places.find(|place| place.is_file())
}
