//! Makes a stock Linux guest use added vCPUs and memory by itself.
//!
//! Debian and others leave both offline. systemd 252 and later take credentials from SMBIOS, and `tmpfiles.extra` holds
//! lines of tmpfiles.d(5) for this boot. They write only to `/run` and `/sys`, and the guest's own rules override them.

use std::fmt::Write;

use data_encoding::BASE64;
use godwit_proto::hardware::MEMORY_SECTION_BYTES;

use crate::memory::layout::RamRange;

const CPU_RULE: &str = "SUBSYSTEM==\"cpu\", ACTION==\"add\", TEST==\"online\", ATTR{online}==\"0\", ATTR{online}=\"1\"\n";
/// After a reset, Linux adds up to 1 GiB before systemd has set the policy, and then waits for that to come online.
const EARLY_SECTIONS: u64 = 9;
/// The most removable memory for each byte in which the kernel can keep its own data.
const MOVABLE_RATIO: u64 = 3;

/// The OEM string for a guest with `boot_bytes` of memory, and this range for more.
pub(crate) fn credential(boot_bytes: u64, added: Option<RamRange>) -> String {
    let mut lines = format!(
        "f~- /run/udev/rules.d/40-godwit-hot-plug.rules 0644 - - - {}\n",
        BASE64.encode(CPU_RULE.as_bytes())
    );
    let mut write = |path: &str, value: &str| {
        writeln!(lines, "w- /sys/{path} - - - - {value}").expect("a string takes any text");
    };
    if let Some(RamRange { start, len }) = added {
        let mut state = "online_movable";
        if len > MOVABLE_RATIO * boot_bytes {
            write(
                "module/memory_hotplug/parameters/online_policy",
                "auto-movable",
            );
            state = "online";
        }
        write("devices/system/memory/auto_online_blocks", state);
        for section in (start / MEMORY_SECTION_BYTES..(start + len) / MEMORY_SECTION_BYTES)
            .take(EARLY_SECTIONS as usize)
        {
            write(
                &format!("devices/system/memory/memory{section}/state"),
                state,
            );
        }
    }
    format!(
        "io.systemd.credential.binary:tmpfiles.extra={}",
        BASE64.encode(lines.as_bytes())
    )
}
