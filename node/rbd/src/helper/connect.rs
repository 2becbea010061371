//! Connects to Ceph with options that the cluster cannot change.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use godwit_proto::codes::CodedError;
use serde_json::Value;

use super::ffi::{Api, Cluster, Pool};
use super::{cannot, class};
use crate::config::ALLOWED;
use crate::{Connection, PoolStatus, disk_error};

pub(super) const LIBRARY: &str = "librbd.so.1";
/// No file can exist below this path.
const NOWHERE: &str = "/dev/null";
const BLOCKLIST_EXPIRY: &str = "rbd_blocklist_expire_seconds";
const OVERRIDE_TIMEOUT: Duration = Duration::from_secs(2);

/// Options that are set locally take precedence over the monitors' central configuration.
const PINNED: &[(&str, &str)] = &[
    // No code is loaded, and no file is read or written.
    ("plugin_dir", NOWHERE),
    ("erasure_code_dir", NOWHERE),
    ("run_dir", NOWHERE),
    ("crash_dir", ""),
    ("crush_location_hook", ""),
    ("admin_socket", ""),
    ("keyring", ""),
    ("keyfile", ""),
    ("log_file", ""),
    ("log_to_file", "false"),
    ("log_to_stderr", "false"),
    ("err_to_stderr", "false"),
    ("log_to_syslog", "false"),
    ("err_to_syslog", "false"),
    ("log_to_graylog", "false"),
    ("err_to_graylog", "false"),
    ("auth_client_required", "cephx"),
    // A completed write is on the OSDs, where the next host finds it.
    ("rbd_cache", "false"),
    ("rbd_plugins", ""),
    ("rbd_persistent_cache_mode", "disabled"),
    ("rbd_parent_cache_enabled", "false"),
    // A write that timed out could still be applied after a later one.
    ("rados_osd_op_timeout", "0"),
    ("rados_mon_op_timeout", "0"),
    ("rbd_blocklist_on_break_lock", "true"),
    // librbd breaks the lock of a silent owner whenever it needs it. With this value, version 16 fails to do so (EINVAL)
    // instead of blocklisting the owner for only an hour. `Lock::evict` works with every version.
    (BLOCKLIST_EXPIRY, "31536000"),
    ("rbd_default_clone_format", "2"),
];

pub(super) fn connect(api: &'static Api, connection: &Connection) -> Result<Pool, CodedError> {
    let user = &connection.user;
    let cluster = Cluster::new(api, user).map_err(cannot("create the Ceph client", user))?;
    let options = connection
        .options
        .iter()
        .map(|(name, value)| (&**name, &**value));
    let options = options.filter(|(name, _)| ALLOWED.contains(name));
    for (name, value) in options
        .chain(PINNED.iter().copied())
        .chain([("key", &*connection.key.0)])
    {
        cluster.set(name, value).map_err(|error| {
            cannot("set the Ceph option", name)(error)
                .with_fix("check its value, and that librbd is version 16 or newer")
        })?;
    }
    cluster
        .connect()
        .map_err(|error| match error.raw_os_error() {
            Some(libc::EPERM | libc::EACCES) => {
                disk_error(format!("Ceph rejected the key of client.{user}")).with_fix(format!(
                    "export the current keyring with `ceph auth get client.{user}`"
                ))
            }
            _ => disk_error(format!("cannot connect to Ceph: {error}"))
                .with_fix("check mon_host, the keyring and `ceph status`"),
        })?;
    let fsid = cluster
        .fsid()
        .map_err(cannot("identify", "the Ceph cluster"))?;
    if let Some(expected) = connection
        .options
        .get("fsid")
        .filter(|expected| !expected.eq_ignore_ascii_case(&fsid))
    {
        let text = format!("the monitors belong to Ceph cluster {fsid}, not {expected}");
        return Err(disk_error(text).with_fix("check mon_host and fsid"));
    }
    cluster
        .open_pool(&connection.pool)
        .map_err(cannot("open Ceph pool", &connection.pool))
}

pub(super) fn status(pool: Pool, name: &str) -> Result<PoolStatus, CodedError> {
    let report = pool
        .cluster
        .command(r#"{"prefix":"df","format":"json"}"#)
        .unwrap_or_default();
    let report: Value = serde_json::from_slice(&report).unwrap_or_default();
    let name = data_pool(pool, name);
    let found = report["pools"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|found| name.as_deref().is_some_and(|name| found["name"] == name));
    let bytes = |field: &str| {
        found
            .and_then(|found| found["stats"][field].as_u64())
            .unwrap_or(0)
    };
    Ok(PoolStatus {
        fsid: pool
            .cluster
            .fsid()
            .map_err(cannot("identify", "the Ceph cluster"))?,
        used_bytes: bytes("stored"),
        free_bytes: bytes("max_avail"),
        data_pool: name,
    })
}

/// The pool that gets the data of new images in the pool `name`. `None` if that cannot be read in time.
fn data_pool(pool: Pool, name: &str) -> Option<String> {
    // An OSD has the override, and a placement group that is down must not make the pool unavailable.
    let (sender, result) = mpsc::channel();
    let read = move || drop(sender.send(class::metadata(pool, "conf_rbd_default_data_pool")));
    thread::Builder::new().spawn(read).ok()?;
    let overridden = result.recv_timeout(OVERRIDE_TIMEOUT).ok()?.ok()?;
    let chosen = overridden.or_else(|| pool.cluster.get(c"rbd_default_data_pool").ok())?;
    Some(if chosen.is_empty() {
        name.into()
    } else {
        chosen
    })
}

/// Rejects the metadata of a pool or an image (`scope`) that overrides a pinned option, which librbd would obey.
pub(super) fn check_overrides(
    scope: &str,
    metadata: &[(String, String)],
) -> Result<(), CodedError> {
    for (key, value) in metadata {
        let Some(name) = key.strip_prefix("conf_") else {
            continue;
        };
        let name = name.replace([' ', '-'], "_");
        let differs = match PINNED.iter().find(|(pinned, _)| *pinned == name) {
            // Earlier releases accept this value, and their VMs must still start.
            Some(&(BLOCKLIST_EXPIRY, _)) if value == "0" => false,
            Some((_, pinned)) => pinned != value,
            None => name.starts_with("rbd_persistent_cache_"),
        };
        if differs {
            let text =
                format!("the RBD {scope} overrides {name}, which could lose writes in a failover");
            return Err(disk_error(text).with_fix(format!(
                "remove the override with `rbd config {scope} remove`"
            )));
        }
    }
    Ok(())
}

pub(super) fn load(library: &str) -> Result<&'static Api, CodedError> {
    if cfg!(target_feature = "crt-static") {
        return Err(
            disk_error("the static godwit binary cannot load Ceph's client library").with_fix(
                "install Godwit's Debian package or build it from source, and install librbd1",
            ),
        );
    }
    Api::load(library).map_err(|error| {
        disk_error(format!("cannot load Ceph's client library: {error}"))
            .with_fix("install librbd 16 or newer: `apt install librbd1` or `dnf install librbd1`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_library_names_the_package() {
        let error = load("librbd-absent.so.1").err().unwrap();
        assert!(error.fix.unwrap().contains("install librbd1"));
    }

    #[test]
    fn librbd_blocklists_for_as_long_as_an_eviction() {
        let seconds = crate::helper::ffi::BLOCKLIST_SECONDS.to_string();
        assert!(PINNED.contains(&(BLOCKLIST_EXPIRY, &seconds)));
    }

    #[test]
    fn only_overrides_of_caching_and_fencing_are_rejected() {
        let check = |key: &str, value: &str| check_overrides("pool", &[(key.into(), value.into())]);
        assert!(check("conf_rbd_plugins", "pwl_cache").is_err());
        assert!(check("conf_rbd_persistent_cache_path", "/cache").is_err());
        assert!(check("conf_rbd_blocklist_on_break_lock", "false").is_err());
        assert!(check("conf_rbd_cache", "false").is_ok());
        assert!(check("conf_rbd_qos_iops_limit", "100").is_ok());
    }
}
