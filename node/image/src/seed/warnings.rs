//! Finds user data that cloud-init accepts without an error, but that does not do what its author expects.

use saphyr_parser::{Event, Parser};

use super::Seed;
use super::user_data::{is_cloud_config, is_message, plain_text};

/// The first lines that cloud-init knows, in lowercase (its documentation, "User-data formats").
const HEADERS: [&str; 6] = [
    "#cloud-config",
    "#!",
    "#include",
    "#cloud-boothook",
    "#part-handler",
    "## template: jinja",
];

impl Seed {
    /// Describes each likely mistake in the user data, with its fix.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let data = plain_text(self.user_data.as_deref().unwrap_or_default());
        // Compressed data and MIME messages have no header line.
        let text = str::from_utf8(&data).ok().filter(|_| !is_message(&data));
        let Some(first) = text.and_then(|text| text.trim_start().split('\n').next()) else {
            return Vec::new();
        };
        let text = text.unwrap_or_default();
        let lowercase = first.to_ascii_lowercase();
        let has_login = !self.ssh_keys.is_empty() || self.password.is_some();
        let warning = if first.is_empty() {
            return Vec::new();
        } else if !HEADERS.iter().any(|header| lowercase.starts_with(header)) {
            "cloud-init will ignore the user data: its first line must be exactly #cloud-config, or start with #! for a script"
        } else if first.starts_with("#!") && first.ends_with('\r') {
            "the user data script has Windows line endings and may not run: convert it with dos2unix"
        } else if has_login && is_cloud_config(text) && omits_default_user(text) {
            "the SSH key and password apply to the image's default user, which the `users` list in the user data omits: \
             add `- default` to the list, or give your users their own `ssh_authorized_keys`"
        } else {
            return Vec::new();
        };
        vec![warning.into()]
    }
}

/// Whether the configuration replaces the image's users with others. A top-level `user` defines a new default user.
fn omits_default_user(config: &str) -> bool {
    // The containers around the current event, and the top-level key with the number of top-level nodes so far.
    let (mut depth, mut key, mut nodes) = (0_usize, String::new(), 0_usize);
    let (mut has_users, mut has_default) = (false, false);
    for (event, _) in Parser::new_from_str(config).map_while(Result::ok) {
        let is_key = depth == 1 && nodes.is_multiple_of(2);
        match &event {
            Event::Scalar(text, ..) if is_key => {
                key = text.to_string();
                has_users |= key == "users";
                has_default |= key == "user";
            }
            // The list can also be a comma-separated string, or a mapping by name.
            Event::Scalar(text, ..) if key == "users" => {
                has_default |= text.split(',').any(|name| name.trim() == "default");
            }
            _ => {}
        }
        match event {
            Event::MappingStart(..) | Event::SequenceStart(..) => {
                nodes += usize::from(depth == 1);
                depth += 1;
            }
            Event::MappingEnd | Event::SequenceEnd => depth -= 1,
            Event::Scalar(..) | Event::Alias(_) => nodes += usize::from(depth == 1),
            _ => {}
        }
    }
    has_users && !has_default
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(data: &[u8], has_key: bool) -> String {
        let seed = Seed {
            user_data: Some(data.into()),
            ssh_keys: has_key.then(|| "key".into()).into_iter().collect(),
            ..Seed::default()
        };
        seed.warnings().concat()
    }

    #[test]
    fn user_data_that_would_not_run_gets_a_warning() {
        for (data, cause) in [
            ("packages: [nginx]\n", "first line"),
            ("---\n#cloud-config\npackages: [nginx]\n", "first line"),
            ("# cloud-config\npackages: [nginx]\n", "first line"),
            ("#!/bin/sh\r\ntouch /done\r\n", "line endings"),
        ] {
            assert!(warning(data.as_bytes(), false).contains(cause), "{data}");
        }
        for data in [
            &b"\xef\xbb\xbf#cloud-config\r\npackages: [nginx]\r\n"[..],
            b"\n#Cloud-Config\n",
            b"#!/bin/sh\ntouch /done\n",
            b"#include-once\nhttps://example.org/a\n",
            b"## template: jinja\n#cloud-config\n",
            b"Content-Type: multipart/mixed\nMIME-Version: 1.0\n",
            b"\x1f\x8b\x08\x00",
            b"",
        ] {
            assert_eq!(warning(data, true), "", "{data:?}");
        }
    }

    #[test]
    fn a_key_for_a_default_user_that_is_not_created_gets_a_warning() {
        for (config, is_omitted) in [
            ("users:\n  - name: joan\n", true),
            ("packages: [a]\nusers: [joan]\nlocale: default\n", true),
            ("users: []\n", true),
            ("users:\n  - default\n  - name: joan\n", false),
            ("users: joan, default\n", false),
            ("user: joan\nusers: [eve]\n", false),
            ("groups: users\nchpasswd:\n  users: []\n", false),
        ] {
            let data = format!("#cloud-config\n{config}");
            let found = warning(data.as_bytes(), true);
            assert_eq!(found.contains("- default"), is_omitted, "{config}");
            assert_eq!(warning(data.as_bytes(), false), "");
        }
    }
}
