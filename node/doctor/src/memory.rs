//! Memory, huge pages, and memory that arrives while a guest runs.

use godwit_daemon::host::resources::{memory_of, reserved};
use godwit_system::size::bytes;
use godwit_vmm::memory::{HugePageSupport, post_copy};

use super::finding::Finding;
use super::host::Host;

/// With less than this for guests, not even a small distribution runs.
const LEAST: u64 = 1 << 30;
/// The setting of the kernel for transparent huge pages in memory that processes share, as a guest's is.
const TRANSPARENT: &str = "sys/kernel/mm/transparent_hugepage/shmem_enabled";

pub(crate) fn look(host: &Host) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(meminfo) = host.read("proc/meminfo") {
        findings.extend(memory(&meminfo));
        let setting = host.read(TRANSPARENT).unwrap_or_default();
        findings.extend(huge_pages(&meminfo, &setting, HugePageSupport::detect()));
    }
    findings.push(match post_copy::check() {
        Ok(()) => Finding::ok("post-copy", "available for migrations to this host"),
        Err(_) => {
            let text = "unavailable for migrations to this host: this user cannot use userfaultfd";
            Finding::note("post-copy", text)
                .with_fix("run the node as root, or: sudo sysctl vm.unprivileged_userfaultfd=1")
        }
    });
    findings
}

fn memory(meminfo: &str) -> Option<Finding> {
    let total = memory_of(meminfo, "MemTotal:")?;
    let available = memory_of(meminfo, "MemAvailable:")?;
    let for_guests = total.saturating_sub(reserved(total));
    let text = format!(
        "{} total, {} allocatable to VMs, {} currently available",
        bytes(total),
        bytes(for_guests),
        bytes(available)
    );
    Some(match for_guests.min(available) < LEAST {
        true => {
            Finding::note("memory", text).with_fix("stop memory-intensive processes, or add memory")
        }
        false => Finding::ok("memory", text),
    })
}

fn huge_pages(meminfo: &str, transparent: &str, support: HugePageSupport) -> Option<Finding> {
    let count = |name: &str| -> Option<u64> {
        let line = meminfo.lines().find(|line| line.starts_with(name))?;
        line.split_whitespace().nth(1)?.parse().ok()
    };
    let (all, free) = (count("HugePages_Total:")?, count("HugePages_Free:")?);
    // The chosen one is in brackets: `always within_size advise [never] deny force`.
    let available = match support {
        _ if !transparent.contains('[') || transparent.contains("[deny]") => None,
        HugePageSupport::Unavailable => None,
        HugePageSupport::Background if transparent.contains("[never]") => {
            Some("transparent huge pages are available, after a delay for this user")
        }
        _ => Some("transparent huge pages are available"),
    };
    let text =
        available.unwrap_or("transparent huge pages are unavailable: VMs run slower without them");
    Some(match (all, available) {
        (0, None) if support == HugePageSupport::Unavailable => {
            Finding::note("huge pages", text).with_fix("upgrade to Linux 6.4 or later")
        }
        (0, None) => Finding::note("huge pages", text)
            .with_fix(format!("echo advise | sudo tee /{TRANSPARENT}")),
        (0, Some(_)) => Finding::ok("huge pages", text),
        _ => Finding::ok("huge pages", format!("{all} reserved, {free} free; {text}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::State;

    fn meminfo(total_mib: u64, available_mib: u64, huge: u64) -> String {
        let kib = |mib: u64| mib * 1024;
        format!(
            "MemTotal: {} kB\nMemAvailable: {} kB\nHugePages_Total: {huge}\nHugePages_Free: 1\n",
            kib(total_mib),
            kib(available_mib)
        )
    }

    #[test]
    fn memory_counts_without_the_part_that_is_the_host_s() {
        let state = |total, available| memory(&meminfo(total, available, 0)).unwrap().state();
        assert_eq!(state(32_768, 20_000), State::Ok);
        assert_eq!(state(1500, 1400), State::Note, "512 MiB are the host's");
        assert_eq!(state(32_768, 900), State::Note);
        assert_eq!(memory("MemTotal: x kB\n"), None);
    }

    #[test]
    fn huge_pages_are_reserved_or_transparent_or_none() {
        use HugePageSupport::{Background, Immediate, Unavailable};
        for (huge, transparent, support, expected) in [
            (0, "always [advise] never", Unavailable, State::Note),
            (0, "always advise [never] deny", Unavailable, State::Note),
            (0, "", Unavailable, State::Note),
            (8, "[never]", Unavailable, State::Ok),
            (0, "[never] deny", Immediate, State::Ok),
            (0, "[never] deny", Background, State::Ok),
            (0, "never [deny]", Immediate, State::Note),
            (0, "never [deny]", Background, State::Note),
        ] {
            let found = huge_pages(&meminfo(1, 1, huge), transparent, support).unwrap();
            assert_eq!(found.state(), expected, "{found:?}");
        }
    }

    #[test]
    fn a_machine_is_looked_at_by_its_files() {
        let root = tempfile::tempdir().unwrap();
        let host = Host::at(root.path());
        assert_eq!(look(&host).len(), 1, "nothing is known");
        host.write("proc/meminfo", &meminfo(32_768, 20_000, 8));
        let found = look(&host);
        assert_eq!(found.len(), 3);
        assert_eq!(found[0].state(), State::Ok);
    }
}
