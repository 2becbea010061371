//! Decodes user data, and recognizes its format.

use std::io::Read;

use flate2::read::MultiGzDecoder;
use godwit_proto::api::Provisioner;
use serde_json::Value;

use super::{MOST_USER_DATA, SeedError};

/// The first line of cloud-init's YAML format.
pub(super) const CLOUD_CONFIG: &str = "#cloud-config";

/// Decompresses user data if necessary, and converts text to UTF-8.
///
/// # Errors
/// The data is too long, or is a damaged gzip file.
pub fn decode_user_data(data: &[u8]) -> Result<Vec<u8>, SeedError> {
    let mut unpacked = Vec::new();
    let data = match data.starts_with(b"\x1f\x8b") {
        true => {
            let mut decoder = MultiGzDecoder::new(data).take(MOST_USER_DATA as u64 + 1);
            decoder
                .read_to_end(&mut unpacked)
                .map_err(SeedError::Gzip)?;
            &unpacked
        }
        false => data,
    };
    match data.len() > MOST_USER_DATA {
        true => Err(SeedError::TooLong),
        false => Ok(plain_text(data)),
    }
}

/// The provisioner for a format that cloud-init does not read.
pub(super) fn written_for(text: &str) -> Option<Provisioner> {
    let has_line = |start| text.lines().any(|line| line.starts_with(start));
    if text.starts_with("#alpine-config") {
        Some(Provisioner::TinyCloud)
    } else if has_cloud_init_header(text) {
        None
    } else if serde_json::from_str::<Value>(text)
        .is_ok_and(|json| json["ignition"]["version"].is_string())
    {
        Some(Provisioner::Ignition)
    } else {
        (has_line("version: v1alpha1") && has_line("machine:")).then_some(Provisioner::Talos)
    }
}

/// Whether `text` starts like one of cloud-init's formats (its documentation, "User-data formats").
pub(super) fn has_cloud_init_header(text: &str) -> bool {
    const HEADERS: [&str; 6] = [
        CLOUD_CONFIG,
        "#!",
        "#include",
        "#cloud-boothook",
        "#part-handler",
        "## template: jinja",
    ];
    let first = text
        .trim_start()
        .lines()
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    HEADERS.iter().any(|header| first.starts_with(header)) || is_message(text.as_bytes())
}

/// Whether cloud-init takes `text` for YAML. It also knows `#cloud-config-archive` and `#cloud-config-jsonp`.
pub(super) fn is_cloud_config(text: &str) -> bool {
    let first = text.trim_start().lines().next().unwrap_or("");
    let rest = first.get(CLOUD_CONFIG.len()..);
    first.to_ascii_lowercase().starts_with(CLOUD_CONFIG)
        && rest.is_some_and(|rest| !rest.starts_with('-'))
}

/// The text of a file in UTF-8, which guests read. Editors and shells on Windows write a byte-order mark, or UTF-16. What is no
/// text stays as it is.
pub fn plain_text(data: &[u8]) -> Vec<u8> {
    let number: fn([u8; 2]) -> u16 = match data {
        [0xef, 0xbb, 0xbf, text @ ..] => return text.to_vec(),
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return data.to_vec(),
    };
    let units = data[2..]
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| number([pair[0], pair[1]]));
    match char::decode_utf16(units).collect::<Result<String, _>>() {
        Ok(text) => text.into_bytes(),
        Err(_) => data.to_vec(),
    }
}

/// Whether `data` is a MIME message itself, as cloud-init recognises one.
pub(super) fn is_message(data: &[u8]) -> bool {
    has(
        &data[..data.len().min(4096)].to_ascii_lowercase(),
        b"mime-version:",
    )
}

pub(super) fn has(data: &[u8], what: &[u8]) -> bool {
    data.windows(what.len()).any(|part| part == what)
}

#[cfg(test)]
mod tests {
    use data_encoding::BASE64_MIME;

    use super::*;
    use crate::Seed;

    fn write(seed: &Seed) -> Result<Vec<u8>, SeedError> {
        Ok(seed.contents()?.files["user-data"].clone())
    }

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f";

    fn written(data: &[u8], keys: &[&str]) -> Result<String, SeedError> {
        let seed = Seed {
            user_data: Some(data.into()),
            ssh_keys: keys.iter().map(ToString::to_string).collect(),
            ..Seed::default()
        };
        write(&seed).map(|data| String::from_utf8(data).unwrap())
    }

    #[test]
    fn user_data_alone_goes_along_as_it_is() {
        for data in [
            "#!/bin/sh\necho hi\n",
            "#include\nhttps://example.org/a\n",
            "#cloud-config\npackages: [vim]\n",
            "#cloud-config-archive\n- \"#!/bin/sh\"\n",
            "## template: jinja\n#cloud-config\na: {{ v1.region }}\n",
        ] {
            assert_eq!(written(data.as_bytes(), &[]).unwrap(), data);
        }
    }

    #[test]
    fn files_of_windows_editors_are_read() {
        let text = "#cloud-config\r\npackages: [vim]\r\n";
        let utf8 = format!("\u{feff}{text}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| utf8.encode_utf16().flat_map(bytes).collect();
        let (little, big): (Vec<u8>, Vec<u8>) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        for data in [utf8.as_bytes(), &little, &big] {
            assert_eq!(written(data, &[]).unwrap(), text);
        }
    }

    #[test]
    fn configuration_that_is_no_yaml_is_refused_by_its_line() {
        let bad = "#cloud-config\npackages:\n  - vim\n bad: [\n";
        let error = written(bad.as_bytes(), &[]).unwrap_err().to_string();
        assert!(error.contains("line 4 of the user data"), "{error}");
        let script = bad.replace("#cloud-config", "#!/bin/sh");
        written(script.as_bytes(), &[]).unwrap();
    }

    #[test]
    fn keys_and_user_data_are_two_parts() {
        let data = "#cloud-config\npackages: [vim]\n# ==godwit0==\n";
        let message = written(data.as_bytes(), &[KEY]).unwrap();
        assert!(message.starts_with("Content-Type: multipart/mixed; boundary=\"==godwit1==\"\n"));
        let encoded = BASE64_MIME.encode(data.as_bytes()).replace('\r', "");
        assert!(message.contains(&encoded), "{message}");
        assert_eq!(message.matches("\n--==godwit1==\n").count(), 2);
        assert!(message.ends_with("\n--==godwit1==--\n"));
        let own = format!("#cloud-config\nssh_authorized_keys:\n  - \"{KEY}\"\n");
        let encoded = BASE64_MIME.encode(own.as_bytes()).replace('\r', "");
        assert!(message.contains(&encoded), "{message}");
        // A message is a part itself.
        let message = written(message.as_bytes(), &[KEY]).unwrap();
        assert!(message.contains("--==godwit0==\nContent-Type: multipart/mixed;"));
    }

    #[test]
    fn a_password_is_hashed_and_does_not_open_ssh() {
        let mut seed = Seed {
            password: Some("correct horse".into()),
            ..Seed::default()
        };
        let text = String::from_utf8(write(&seed).unwrap()).unwrap();
        assert!(
            !text.contains("horse") && text.contains("ssh_pwauth: false"),
            "{text}"
        );
        assert!(text.contains("password: \"$6$rounds=5000$"), "{text}");
        seed.ssh_password = true;
        let other = String::from_utf8(write(&seed).unwrap()).unwrap();
        assert!(other.contains("ssh_pwauth: true"), "{other}");
        for password in ["", "two\nlines"] {
            seed.password = Some(password.into());
            assert!(matches!(write(&seed), Err(SeedError::Password(_))));
        }
    }
}
