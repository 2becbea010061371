//! The seed for Alpine's tiny-cloud, which reads no MIME and takes SSH keys from the metadata, in EC2's layout.

use super::user_data::CLOUD_CONFIG;
use super::yaml::quoted;
use super::{Contents, Input};

pub(super) const USER: &str = "alpine";

pub(super) fn write(input: &Input<'_>, contents: &mut Contents) {
    if !input.keys.is_empty() {
        contents.add("meta-data", "public-keys:\n");
        for key in &input.keys {
            contents.add("meta-data", format!("  - openssh-key: {}\n", quoted(key)));
        }
    }
    if input.seed.network_config.is_some() {
        contents
            .warn("tiny-cloud ignores the network configuration: use Alpine's cloud-init image");
    }
    if input.text.trim().is_empty() {
        // A hash contains no quotes.
        let script = input.password_hash.as_ref().map(|hash| {
            format!("#!/bin/sh\n. /etc/tiny-cloud.conf\necho \"${{CLOUD_USER:-{USER}}}\":'{hash}' | chpasswd -e\n")
        });
        return contents.add("user-data", script.unwrap_or_default());
    }
    if input.password_hash.is_some() {
        contents.warn(
            "the password is ignored: tiny-cloud cannot combine it with user data, so set it there",
        );
    }
    if input.text.starts_with(CLOUD_CONFIG) {
        contents.warn("tiny-cloud ignores some or all of #cloud-config, depending on its version: use #alpine-config or a script");
    } else if !input.text.starts_with("#!") && !input.text.starts_with("#alpine-config") {
        contents.warn("tiny-cloud will ignore the user data: use #alpine-config or a script");
    }
    contents.add("user-data", input.data);
}
