//! What a VMM takes beyond its guest's memory.
//!
//! The proportional set size (PSS) of all mappings of the process but the guest's
//! memory. What the kernel holds for the
//! process (page tables, KVM's structures) is not in it.

use std::fs;

use super::{BenchError, failed};

/// Godwit's guest memory: a memfd, or an unlinked file on a private tmpfs.
pub(super) const GUEST_FILE: &str = "godwit-guest-memory";
/// The smallest memory of a VM.
const MIN_GUEST_KIB: u64 = 16 << 10;

/// Of the process `pid`, MiB.
///
/// # Errors
/// When it is gone, or has no guest.
pub fn mib(pid: u32) -> Result<f64, BenchError> {
    let path = format!("/proc/{pid}/smaps");
    let smaps = fs::read_to_string(&path).map_err(failed(&format!("read {path}")))?;
    overhead_kib(&smaps)
        .map(|kib| kib as f64 / 1024.0)
        .ok_or_else(|| BenchError::missing(path, "guest memory mapping"))
}

/// Sum of PSS over all mappings but the guest's memory; `None` when that is not there.
fn overhead_kib(smaps: &str) -> Option<u64> {
    let (mut total, mut in_file, mut anonymous) = (0, None, None);
    let (mut header, mut size, mut pss) = ("", 0, 0);
    for line in smaps.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("Size:") => size = words.next()?.parse().ok()?,
            Some("Pss:") => {
                pss = words.next()?.parse::<u64>().ok()?;
                total += pss;
                if header.contains(GUEST_FILE) {
                    *in_file.get_or_insert(0) += pss;
                }
            }
            // The baselines' guest memory has no name. It is their largest mapping that asks for huge pages.
            Some("VmFlags:") if size >= MIN_GUEST_KIB && words.any(|flag| flag == "hg") => {
                anonymous = anonymous.max(Some((size, pss)));
            }
            Some(first) if !first.ends_with(':') => header = line,
            _ => {}
        }
    }
    Some(total - in_file.or(anonymous.map(|(_, pss)| pss))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMAPS: &str = "\
55d0-55e0 r--p 00000000 fe:00 123  /opt/godwit
Rss:                 100 kB
Pss:                  70 kB
Pss_Dirty:            60 kB
7f00-7fff rw-s 00000000 00:01 9  /memfd:godwit-guest-memory (deleted)
Pss:                5000 kB
7fff-8000 rw-p 00000000 00:00 0  [stack]
Pss:                   8 kB
";

    #[test]
    fn the_guests_memory_does_not_count() {
        assert_eq!(overhead_kib(SMAPS), Some(78));
    }

    #[test]
    fn guest_memory_on_a_private_tmpfs_does_not_count() {
        let smaps = SMAPS.replace("memfd:", "");
        assert_eq!(overhead_kib(&smaps), Some(78));
    }

    #[test]
    fn anonymous_huge_pages_are_guest_memory_only_if_no_file_is() {
        let smaps =
            format!("{SMAPS}9-a rw-p 0 00:00 0\nSize: 65536 kB\nPss: 2048 kB\nVmFlags: rd hg\n");
        assert_eq!(overhead_kib(&smaps), Some(78 + 2048));
        assert_eq!(
            overhead_kib(&smaps.replace("guest-memory", "other")),
            Some(78 + 5000)
        );
    }

    #[test]
    fn a_process_without_guest_memory_is_not_measured() {
        assert_eq!(overhead_kib(&SMAPS.replace("guest-memory", "other")), None);
    }
}
