//! Compares the files, processes and taps of a lab with what the cluster says exists.

use std::fs;
use std::io;
use std::path::Path;

use godwit_lab::processes::Role;
use godwit_lab::{Ceph, Lab, SECOND_POOL, SHARED_POOL};
use godwit_proto::api::{Guest, Volume};
use godwit_proto::codes::CodedError;
use godwit_proto::id::VolumeId;

use crate::canary::key;
use crate::{host, replicas, standby};

/// Describes each file, process and tap that none of `vms` and `volumes` explains. No migration may be in progress.
pub(crate) fn find(lab: &Lab, vms: &[Guest], volumes: &[Volume]) -> Vec<String> {
    let mut found = stray_files(&lab.dir().join(SHARED_POOL), None, volumes);
    for (index, (name, dir)) in lab.names().iter().zip(lab.data_dirs()).enumerate() {
        for pool in ["default", SECOND_POOL].map(|name| lab.pool_dir(name)) {
            let mut here = volumes.to_vec();
            here.retain(|volume| replicas::file(lab, volume).starts_with(pool));
            found.extend(stray_files(&dir.join(pool), Some(name), &here));
        }
        let here = vms.iter().filter(|vm| {
            host(vm) == *name || standby::node(vm).is_some_and(|node| node.name == *name)
        });
        let mut expected: Vec<_> = here.clone().map(|vm| key(&vm.id)).collect();
        // Without a router the nodes share the host's network, whose taps are not theirs.
        if lab.no_router.is_none() {
            let here = here.filter(|vm| !vm.networks.is_empty());
            // A LAN address has an interface too.
            let nics: usize = here
                .map(|vm| 1 + usize::from(vm.settings.0.get("address").is_some()))
                .sum();
            let taps = lab.in_network_of(index, taps).unwrap_or_default();
            if taps.len() > nics {
                found.push(format!(
                    "tap devices {} on {name}, which has {nics} VM NICs and LAN addresses",
                    taps.join(", ")
                ));
            }
        }
        let processes = lab.processes(index);
        for server in processes
            .iter()
            .filter(|found| found.role == Role::ReplicaServer)
        {
            let mut here = volumes
                .iter()
                .filter(|volume| replicas::is_on(volume, name));
            if !here.any(|volume| replicas::is_server_of(server, volume)) {
                found.push(format!(
                    "process {} at {}",
                    server.pid,
                    server.path.display()
                ));
            }
        }
        let processes = processes.into_iter();
        let mut sockets: Vec<_> = processes.filter(|found| found.role == Role::Vm).collect();
        sockets.dedup_by(|one, other| one.path == other.path);
        for process in sockets {
            let socket = process.path.to_string_lossy();
            match expected.iter().position(|id| socket.contains(id)) {
                Some(at) => drop(expected.swap_remove(at)),
                None => found.push(format!("process {} at {socket}", process.pid)),
            }
        }
    }
    found
}

/// Describes each RBD image that belongs to none of `volumes`.
pub(crate) fn rbd_images(ceph: &Ceph, volumes: &[Volume]) -> Result<Vec<String>, CodedError> {
    let images = ceph.run("rbd ls")?;
    let is_orphan = |image: &&str| {
        !volumes
            .iter()
            .any(|volume| image.ends_with(volume.file_name()))
    };
    let orphans = images.lines().filter(is_orphan);
    Ok(orphans.map(|image| format!("RBD image {image}")).collect())
}

/// The taps of VMs in the calling thread's network.
fn taps() -> io::Result<Vec<String>> {
    let links = fs::read_to_string("/proc/thread-self/net/dev")?;
    let names = links.lines().filter_map(|line| line.split_once(':'));
    let names = names.map(|(name, _)| name.trim().to_owned());
    Ok(names.filter(|name| name.starts_with("gw")).collect())
}

/// The files in a pool's directory that are named after a volume and belong to none of its replicas.
fn stray_files(dir: &Path, node: Option<&str>, volumes: &[Volume]) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let stray =
        entries.filter(|entry| is_stray(&entry.file_name().to_string_lossy(), node, volumes));
    let describe = |entry: fs::DirEntry| format!("file {}", entry.path().display());
    stray.map(describe).collect()
}

fn is_stray(file: &str, node: Option<&str>, volumes: &[Volume]) -> bool {
    // Saved blocks outlast their volume (REP-32).
    if file.contains(godwit_proto::replica_file::SAVED_BLOCKS_INFIX) {
        return false;
    }
    let stem = file.split('.').next().unwrap_or_default();
    let file = file.strip_suffix(".replica").unwrap_or(file);
    let is_it = |volume: &Volume| {
        let is_home = volume.node.as_ref().map(|node| node.name.as_str()) == node;
        volume.file_name() == file
            && (is_home || node.is_some_and(|node| replicas::is_on(volume, node)))
    };
    stem.parse::<VolumeId>().is_ok() && !volumes.iter().any(is_it)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_copy_that_the_cluster_names_is_no_orphan() {
        let id = VolumeId::from_bytes([7; 16]).to_string();
        let named = serde_json::json!({ "id": "1", "name": "a" });
        let volume = serde_json::json!({
            "id": id, "name": "data", "revision": 1, "created": "2026-01-01T00:00:00.000Z",
            "pool": named, "node": named, "size_bytes": 1, "deleting": false,
        });
        let volumes = [serde_json::from_value(volume).unwrap()];
        assert!(!is_stray(&id, Some("a"), &volumes));
        assert!(!is_stray("godwit-pool.json", Some("a"), &volumes));
        assert!(is_stray(&id, Some("b"), &volumes));
        assert!(is_stray(&id, Some("a"), &[]));
        assert!(!is_stray(&format!("{id}.replica"), Some("a"), &volumes));
        assert!(is_stray(&format!("{id}.replica"), Some("b"), &volumes));
        assert!(is_stray(&format!("{id}.arriving"), Some("a"), &volumes));
    }
}
