//! Describes this host for a bug report (`godwit doctor --report`).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::api::HostReport;
use godwit_proto::codes::CodedError;
use godwit_system::log::RecentWarnings;
use tokio::sync::{Mutex, oneshot};
use tokio::time::timeout;

use crate::config::DataDir;
use crate::threads::run_blocking;

/// `godwit doctor` ends its checks after 8 s.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Files of which the whole content is a fact. None has a serial number.
const FILES: [(&str, &str); 11] = [
    ("kernel", "/proc/sys/kernel/osrelease"),
    ("kernel build", "/proc/sys/kernel/version"),
    ("init", "/proc/1/comm"),
    ("system vendor", "/sys/class/dmi/id/sys_vendor"),
    ("system model", "/sys/class/dmi/id/product_name"),
    ("firmware", "/sys/class/dmi/id/bios_version"),
    (
        "clock source",
        "/sys/devices/system/clocksource/clocksource0/current_clocksource",
    ),
    ("NUMA nodes", "/sys/devices/system/node/online"),
    ("CPUs", "/sys/devices/system/cpu/online"),
    ("cgroup v2 controllers", "/sys/fs/cgroup/cgroup.controllers"),
    ("security modules", "/sys/kernel/security/lsm"),
];
/// Files of which the first line with each of these keys is a fact.
const KEYS: [(&str, char, &[&str]); 3] = [
    ("/etc/os-release", '=', &["PRETTY_NAME"]),
    (
        "/proc/cpuinfo",
        ':',
        &[
            "model name",
            "cpu family",
            "model",
            "stepping",
            "microcode",
            "flags",
            "bugs",
        ],
    ),
    (
        "/proc/meminfo",
        ':',
        &[
            "MemTotal",
            "MemAvailable",
            "SwapTotal",
            "SwapFree",
            "HugePages_Total",
        ],
    ),
];
const MODULES: [&str; 3] = ["kvm", "kvm_intel", "kvm_amd"];

/// Runs the checks of `godwit doctor` for other nodes.
pub(crate) struct HostReporter {
    program: PathBuf,
    data_dir: PathBuf,
    socket: PathBuf,
    /// The checks time the disk, so two at once would disturb each other.
    turn: Arc<Mutex<()>>,
}

impl HostReporter {
    pub(crate) fn new(program: PathBuf, data: &DataDir, socket: &Path) -> Self {
        Self {
            program,
            data_dir: data.path().into(),
            socket: socket.into(),
            turn: Arc::default(),
        }
    }

    pub(crate) async fn report(&self) -> Result<HostReport, CodedError> {
        let check = async {
            let turn = self.turn.clone().lock_owned().await;
            let mut doctor = Command::new(&self.program);
            doctor
                .arg("doctor")
                .arg("--data-dir")
                .arg(&self.data_dir)
                .arg("--socket")
                .arg(&self.socket);
            let (sender, output) = oneshot::channel();
            // A check of a disk that hangs may never end, and the daemon must not wait for it when it exits.
            std::thread::Builder::new()
                .name("doctor".into())
                .spawn(move || {
                    let _ = sender.send(doctor.stdin(Stdio::null()).output());
                    drop(turn);
                })?;
            output.await.map_err(std::io::Error::other)?
        };
        let checks = match timeout(CHECK_TIMEOUT, check).await {
            Ok(Ok(output)) => String::from_utf8_lossy(&output.stdout).into_owned(),
            Ok(Err(error)) => format!("cannot run the checks: {error}"),
            Err(_) => "the checks timed out".into(),
        };
        Ok(HostReport {
            facts: run_blocking(facts).await?,
            checks: checks.lines().map(Into::into).collect(),
            warnings: RecentWarnings::lines(),
        })
    }
}

/// The hardware and the software of this host, as far as they can be read.
#[must_use]
pub fn facts() -> BTreeMap<String, String> {
    let read = |path: &str| Some(fs::read_to_string(path).ok()?.trim().to_owned());
    let entries = |dir: &str| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut facts = BTreeMap::from([("godwit".into(), godwit_system::version::current().into())]);
    facts.extend(
        FILES
            .iter()
            .filter_map(|(name, path)| Some(((*name).into(), read(path)?))),
    );
    for (path, separator, keys) in KEYS {
        for line in read(path).unwrap_or_default().lines() {
            if let Some((key, value)) = line
                .split_once(separator)
                .filter(|(key, _)| keys.contains(&key.trim()))
            {
                facts
                    .entry(key.trim().into())
                    .or_insert_with(|| value.trim().into());
            }
        }
    }
    for module in MODULES {
        let files = entries(&format!("/sys/module/{module}/parameters"));
        facts.extend(files.filter_map(|file| {
            let name = format!("{module}.{}", file.file_name().to_str()?);
            Some((name, read(file.path().to_str()?)?))
        }));
    }
    for disk in entries("/sys/block") {
        let value = |file: &str| read(disk.path().join(file).to_str()?);
        if let Some(block) =
            value("queue/logical_block_size").filter(|_| disk.path().join("device").exists())
        {
            let [model, cache] =
                ["device/model", "queue/write_cache"].map(|file| value(file).unwrap_or_default());
            let name = format!("disk {}", disk.file_name().to_string_lossy());
            facts.insert(
                name,
                format!("{block}-byte blocks, {cache} {model}")
                    .trim_end()
                    .into(),
            );
        }
    }
    for nic in entries("/sys/class/net") {
        if let Ok(driver) = fs::read_link(nic.path().join("device/driver")) {
            let name = format!("NIC {}", nic.file_name().to_string_lossy());
            let driver = driver.file_name().unwrap_or_default();
            facts.insert(name, driver.to_string_lossy().into());
        }
    }
    facts
}
