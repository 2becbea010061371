//! Settings of the host's kernel that slow down the disks of VMs.

use super::finding::Finding;
use super::host::Host;

pub(crate) fn check(host: &Host) -> Vec<Finding> {
    let setting = |path| host.read(path).map(|text| text.trim().to_owned());
    let mut findings = Vec::new();
    // With 1, only privileged processes may use it, and that of a VM is not.
    if setting("proc/sys/kernel/io_uring_disabled").is_some_and(|value| value != "0") {
        let text = "disabled: each disk of a VM serves one request at a time";
        findings.push(Finding::note("io_uring", text).with_fix(
            "echo kernel.io_uring_disabled=0 | sudo tee /etc/sysctl.d/90-godwit.conf && sudo sysctl --system",
        ));
    }
    if setting("sys/module/zfs/parameters/zfs_dmu_offset_next_sync")
        .is_some_and(|value| value != "0")
    {
        let text =
            "looking for holes in a volume briefly blocks its VM, during backups and resyncs";
        findings.push(
            Finding::note("zfs", text).with_fix(
                "set the module parameter zfs_dmu_offset_next_sync=0 if a pool is on ZFS",
            ),
        );
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::lines;

    #[test]
    fn disabled_io_uring_and_the_hole_search_of_zfs_are_noted() {
        let root = tempfile::tempdir().unwrap();
        let host = Host::at(root.path());
        assert_eq!(check(&host), []);
        for (path, subject) in [
            ("proc/sys/kernel/io_uring_disabled", "io_uring"),
            ("sys/module/zfs/parameters/zfs_dmu_offset_next_sync", "zfs"),
        ] {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, "1\n").unwrap();
            assert!(lines(&check(&host)).starts_with(&format!("note     {subject}")));
            std::fs::write(&path, "0\n").unwrap();
            assert_eq!(check(&host), []);
        }
    }
}
