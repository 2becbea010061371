//! Settings of the host's kernel that slow down the disks of VMs.

use super::finding::Finding;
use super::host::Host;

pub(crate) fn check(host: &Host) -> Vec<Finding> {
    let is_set = |path| host.read(path).is_some_and(|text| text.trim() != "0");
    let mut findings = Vec::new();
    // With 1, only privileged processes may use it, and that of a VM is not.
    if is_set("proc/sys/kernel/io_uring_disabled") {
        let text = "disabled: each disk of a VM serves one request at a time";
        findings.push(Finding::note("io_uring", text).with_fix(
            "echo kernel.io_uring_disabled=0 | sudo tee /etc/sysctl.d/90-godwit.conf && sudo sysctl --system",
        ));
    }
    if is_set("sys/module/zfs/parameters/zfs_dmu_offset_next_sync") {
        let text =
            "looking for holes in a volume briefly blocks its VM, during backups and resyncs";
        let fix = "set the module parameter zfs_dmu_offset_next_sync=0 if a pool is on ZFS";
        findings.push(Finding::note("zfs", text).with_fix(fix));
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
            host.write(path, "1\n");
            assert!(lines(&check(&host)).starts_with(&format!("note     {subject}")));
            host.write(path, "0\n");
            assert_eq!(check(&host), []);
        }
    }
}
