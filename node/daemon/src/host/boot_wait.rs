//! Waits for the node's addresses and for the disk of its data directory, which may come late when a machine boots. When
//! the daemon gives up, systemd starts it again.

use std::fs;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::time::{Instant, sleep};

use crate::config::{DataDir, NodeConfig};
use crate::host::not_running;
use crate::host::systemd;

/// How long the daemon waits. systemd ends a service that takes 90 s to start (`DefaultTimeoutStartSec`).
const PATIENCE: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Returns when the disk and the addresses of the node in `data_dir` are there. `listen_api` and `listen_dashboard`
/// replace the addresses in the node's configuration. Meanwhile, commands at `socket` report the reason for the wait.
///
/// # Errors
/// The disk or an address is not there in time.
pub async fn until_there(
    data_dir: &Path,
    listen_api: Option<SocketAddr>,
    listen_dashboard: Option<SocketAddr>,
    socket: &Path,
) -> Result<(), CodedError> {
    wait(socket, PATIENCE, || disk_of(data_dir)).await?;
    let config = DataDir::existing(data_dir).and_then(|data| NodeConfig::load(&data));
    // The daemon reports mistakes in the configuration when it starts.
    let Ok(config) = config else {
        return Ok(());
    };
    let addresses = [
        Some(config.listen),
        listen_api.or(config.listen_api),
        config.listen_metrics,
        listen_dashboard.or(config.dashboard.listen),
    ];
    wait(socket, PATIENCE, || {
        addresses.iter().flatten().find_map(|at| missing(*at))
    })
    .await
}

async fn wait(
    socket: &Path,
    patience: Duration,
    late: impl Fn() -> Option<CodedError>,
) -> Result<(), CodedError> {
    let deadline = Instant::now() + patience;
    let mut told = false;
    while let Some(error) = late() {
        if Instant::now() >= deadline {
            return Err(error);
        }
        if !told {
            told = true;
            tracing::warn!("waiting up to {} s: {error}", patience.as_secs());
            systemd::notify(&format!("STATUS=waiting: {error}"));
            not_running::note(socket, &error);
        }
        sleep(LOOK_EVERY).await;
    }
    if told {
        systemd::notify("STATUS=");
    }
    Ok(())
}

/// The reason why the daemon cannot listen at `address` yet. If another program uses the address, there is no reason to
/// wait.
#[must_use]
pub fn missing(mut address: SocketAddr) -> Option<CodedError> {
    address.set_port(0);
    let error = UdpSocket::bind(address).err()?;
    (error.kind() == io::ErrorKind::AddrNotAvailable).then(|| {
        let text = format!("address {} is not configured on this host yet", address.ip());
        CodedError::new(ErrorCode::Other, text).with_fix(
            "check this host's network configuration; if its address has changed, update `listen`, `listen_api`, \
             `listen_metrics` or `dashboard.listen` in the node's config.json",
        )
    })
}

/// The reason why there is no node in `data_dir` yet, if a disk on the way there is not mounted.
fn disk_of(data_dir: &Path) -> Option<CodedError> {
    if DataDir::existing(data_dir).err()?.code() != ErrorCode::NotFound {
        return None;
    }
    let path = std::path::absolute(data_dir).ok()?;
    let read = |path: &str| fs::read_to_string(path).ok();
    let place = unmounted(&read("/etc/fstab")?, &read("/proc/self/mountinfo")?, &path)?;
    let text = format!(
        "no node data in {} yet: {} is listed in /etc/fstab but not mounted",
        path.display(),
        place.display()
    );
    Some(CodedError::new(ErrorCode::NotFound, text).with_fix("mount the disk"))
}

/// The directory on the way to `path` for which fstab(5) names a disk that is not mounted, by proc_pid_mountinfo(5).
fn unmounted(fstab: &str, mountinfo: &str, path: &Path) -> Option<PathBuf> {
    let column = |line: &str, index: usize| {
        let column = line.split_whitespace().nth(index)?;
        // Both files write these characters in octal digits.
        let text = column.replace("\\040", " ").replace("\\011", "\t");
        Some(PathBuf::from(text.replace("\\134", "\\")))
    };
    let lines = fstab.lines().filter(|line| !line.trim().starts_with('#'));
    let places = lines.filter_map(|line| column(line, 1));
    let mut on_the_way = places.filter(|place| place.is_absolute() && path.starts_with(place));
    on_the_way.find(|place| {
        let mut mounted = mountinfo.lines().filter_map(|line| column(line, 4));
        !mounted.any(|mounted| mounted == *place)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_of_no_interface_is_waited_for_and_one_that_is_taken_is_not() {
        // RFC 5737: for documentation, on no machine.
        let error = missing("192.0.2.1:7400".parse().unwrap()).unwrap();
        assert!(error.to_string().contains("192.0.2.1"), "{error}");
        let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
        assert_eq!(missing(taken.local_addr().unwrap()), None);
    }

    #[test]
    fn a_disk_that_is_to_be_mounted_is_told_from_one_that_is_and_from_none() {
        let fstab =
            "# /srv is large\n/dev/a / ext4 defaults 0 1\nUUID=1 /srv/my\\040vms xfs nofail 0 0\n";
        let root = "22 1 8:1 / / rw - ext4 /dev/a rw\n";
        let both = format!("{root}23 22 8:2 / /srv/my\\040vms rw - xfs /dev/b rw\n");
        let inside = Path::new("/srv/my vms/godwit");
        let place = Some(PathBuf::from("/srv/my vms"));
        assert_eq!(unmounted(fstab, root, inside), place);
        assert_eq!(unmounted(fstab, &both, inside), None);
        assert_eq!(unmounted(fstab, root, Path::new("/var/lib/godwit")), None);
        assert_eq!(unmounted("", "", inside), None);
    }

    #[tokio::test]
    async fn what_comes_late_is_waited_for_and_what_does_not_come_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let error = || CodedError::new(ErrorCode::Other, "no address");
        let looks = std::cell::Cell::new(0);
        let late = || {
            looks.set(looks.get() + 1);
            (looks.get() < 3).then(error)
        };
        assert_eq!(wait(&socket, PATIENCE, late).await, Ok(()));
        assert_eq!(not_running::reason(&socket), Some(error()));
        let never = wait(&socket, LOOK_EVERY, || Some(error())).await;
        assert_eq!(never, Err(error()));
    }
}
