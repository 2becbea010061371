//! The seed for Ignition, whose `proxmoxve` provider reads `user-data` from the volume `cidata`.
//!
//! The `openstack` provider would read a FAT volume too, but Afterburn in those images then queries a metadata service.

use data_encoding::BASE64;
use godwit_proto::api::Provisioner;
use serde_json::json;

use super::user_data::written_for;
use super::{Contents, Input, SeedError};

pub(super) const USER: &str = "core";

pub(super) fn write(input: &Input<'_>, contents: &mut Contents) -> Result<(), SeedError> {
    let source = |data: &[u8]| json!({"source": format!("data:;base64,{}", BASE64.encode(data))});
    let mut config = json!({"ignition": {"version": "3.0.0"}});
    if !input.text.trim().is_empty() {
        if written_for(input.text) != Some(Provisioner::Ignition) {
            return Err(SeedError::NotIgnition);
        }
        // A merged config keeps its own version. Its values override the ones below, and lists of keys are joined.
        config["ignition"]["config"] = json!({"merge": [source(input.data)]});
    }
    if input.has_login() {
        let mut user = json!({"name": USER, "sshAuthorizedKeys": input.keys});
        if let Some(hash) = &input.password_hash {
            user["passwordHash"] = json!(hash);
        }
        config["passwd"] = json!({"users": [user]});
    }
    if !input.seed.hostname.is_empty() {
        let name = source(format!("{}\n", input.seed.hostname).as_bytes());
        let file =
            json!({"path": "/etc/hostname", "mode": 0o644, "overwrite": true, "contents": name});
        config["storage"] = json!({"files": [file]});
    }
    if input.seed.network_config.is_some() {
        contents.warn("Ignition ignores the network configuration: configure the network in the Ignition config");
    }
    contents.add("user-data", config.to_string());
    Ok(())
}
