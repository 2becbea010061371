//! A copy of a Debian image that boots into `watcher.py`, with its kernel and initrd as files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use godwit_chaos_tests::nested::external;

use super::super::nodes::LONG;
use super::super::{BenchError, failed};

/// Starts udev and the watcher, and little else that could run during a measurement. Added memory comes online by the policy
/// that Godwit's SMBIOS credential also sets.
pub(super) const CMDLINE: &str = "root=/dev/vda1 rw console=ttyS0 quiet noresume fsck.mode=skip fstab=no \
    cloud-init=disabled systemd.unit=watcher.service systemd.mask=systemd-resolved.service \
    memhp_default_state=online_movable";

const SERVICE: &str = "\
[Service]
ExecStart=/usr/bin/python3 -I /opt/watcher.py
StandardInput=tty
StandardOutput=tty
TTYPath=/dev/ttyS0
";
/// The rule of Godwit's SMBIOS credential, which QEMU's guest would lack. Its file has the same name, and so replaces that one.
const CPU_RULE: &str = "SUBSYSTEM==\"cpu\", ACTION==\"add\", TEST==\"online\", ATTR{online}==\"0\", ATTR{online}=\"1\"\n";

/// Edits the first partition of the copy without mounting it. debugfs exits with 0 after an error, so the result is read back.
const PREPARE: &str = r#"
qemu-img convert -O raw "$1" debian.raw
start=$(sfdisk -d debian.raw | sed -n 's/^debian.raw1 : start= *\([0-9]*\),.*/\1/p')
root="debian.raw?offset=$((start * 512))"
version=$(debugfs -R 'ls -p /boot' "$root" | sed -n 's|.*/vmlinuz-\([^/]*\)/.*|\1|p' | sort -V | tail -n 1)
debugfs -w -f - "$root" <<COMMANDS
dump /boot/vmlinuz-$version vmlinuz
dump /boot/initrd.img-$version initrd
cd /etc/systemd/system
write watcher.service watcher.service
cd /etc/udev/rules.d
write cpu.rules 40-godwit-hot-plug.rules
cd /opt
write watcher.py watcher.py
COMMANDS
debugfs -R 'cat /opt/watcher.py' "$root" | cmp - watcher.py
test -s vmlinuz
test -s initrd
"#;

/// The files from which both VMMs boot.
pub(super) struct DebianDisk {
    pub(super) raw: PathBuf,
    pub(super) kernel: PathBuf,
    pub(super) initrd: PathBuf,
}

impl DebianDisk {
    /// Writes them to `dir`. The first partition of `image` must be an ext4 root with systemd and Python.
    pub(super) fn create(image: &Path, dir: &Path) -> Result<Self, BenchError> {
        for (name, content) in [
            ("watcher.py", include_str!("watcher.py")),
            ("watcher.service", SERVICE),
            ("cpu.rules", CPU_RULE),
        ] {
            fs::write(dir.join(name), content).map_err(failed("write the guest's files"))?;
        }
        let image = image.canonicalize().map_err(failed("find the image"))?;
        let mut prepare = Command::new("sh");
        prepare.args(["-ec", PREPARE, "sh"]).arg(image);
        external::run(prepare.current_dir(dir), LONG)?;
        Ok(Self {
            raw: dir.join("debian.raw"),
            kernel: dir.join("vmlinuz"),
            initrd: dir.join("initrd"),
        })
    }
}
