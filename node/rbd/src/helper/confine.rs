//! Limits the files that Ceph's client can open, because a Ceph cluster can name any path as the source of an image.

use landlock::{
    ABI, Access, AccessFs, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, RulesetStatus,
    Scope, path_beneath_rules,
};

/// What the C library and OpenSSL read on demand, mostly to resolve the monitors' names. Missing paths are skipped.
const READABLE: &[&str] = &[
    "/dev/urandom",
    "/etc/crypto-policies",
    "/etc/gai.conf",
    "/etc/host.conf",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/nsswitch.conf",
    "/etc/pki/tls/openssl.cnf",
    "/etc/resolv.conf",
    "/etc/ssl/openssl.cnf",
    "/lib",
    "/lib64",
    "/sys/devices/system/cpu",
    "/usr/lib",
    "/usr/lib64",
    "/usr/share/crypto-policies",
];

/// Ceph names its threads through this directory. The `mem` files in it belong to root, as the process is not dumpable.
const THREADS: &str = "/proc/self/task";

/// Confines this thread and those that it starts. Open files remain usable. Without Landlock, it succeeds and has no
/// effect.
pub(super) fn restrict() -> Result<RulesetStatus, RulesetError> {
    // The rule refers to an inode, which procfs may replace unless it stays open.
    std::mem::forget(std::fs::File::open(THREADS));
    let status = Ruleset::default()
        .handle_access(AccessFs::from_all(ABI::V6))?
        .scope(Scope::from_all(ABI::V6))?
        .create()?
        .add_rules(path_beneath_rules(READABLE, AccessFs::ReadFile))?
        .add_rules(path_beneath_rules(
            [THREADS],
            AccessFs::ReadFile | AccessFs::WriteFile,
        ))?
        .restrict_self()?;
    Ok(status.ruleset)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn only_the_listed_files_can_be_opened() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        let confined = std::thread::spawn(move || {
            let is_enforced = restrict().unwrap() != RulesetStatus::NotEnforced;
            File::open("/dev/urandom").unwrap();
            File::options()
                .read(true)
                .write(true)
                .open("/proc/thread-self/comm")
                .unwrap();
            is_enforced.then(|| [File::open(&path), File::create(&path)])
        });
        let Some(results) = confined.join().unwrap() else {
            godwit_testkit::say_skipped("needs Landlock");
            return;
        };
        for opened in results {
            assert_eq!(opened.unwrap_err().kind(), ErrorKind::PermissionDenied);
        }
    }
}
