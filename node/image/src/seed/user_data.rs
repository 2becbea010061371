//! The configuration of the user, and Godwit's beside it.

use data_encoding::BASE64_MIME;
use godwit_system::random;
use sha_crypt::{PasswordHasher, ShaCrypt};

use super::yaml::{self, quoted};
use super::{MOST_USER_DATA, Seed, SeedError, keys};

/// With what configuration begins that is YAML.
const CLOUD_CONFIG: &str = "#cloud-config";
/// The second part adds to lists and leaves everything else as the first has it.
const MERGE: &str = "list(append)+dict(no_replace,recurse_list)+str()";

/// Makes systemd log in on the serial console. It runs at each start, before there is a login there; systems without
/// systemd ask for a password.
const CONSOLE_LOGIN: &str = r#"bootcmd:
  - - sh
    - -c
    - |
      unit=/run/systemd/system/serial-getty@ttyS0.service.d
      [ -d /run/systemd/system ] && mkdir -p "$unit" || exit 0
      printf '[Service]\nExecStart=\nExecStart=-/sbin/agetty --autologin root --noclear --keep-baud 115200,57600,38400,9600 - $TERM\n' >"$unit/godwit.conf"
      systemctl daemon-reload
"#;

/// The file `user-data`.
pub(super) fn write(seed: &Seed) -> Result<Vec<u8>, SeedError> {
    let own = own(seed)?;
    let Some(data) = &seed.user_data else {
        let own = own.unwrap_or_else(|| "{}\n".into());
        return Ok(format!("{CLOUD_CONFIG}\n{own}").into_bytes());
    };
    if data.len() > MOST_USER_DATA {
        return Err(SeedError::TooLong { size: data.len() });
    }
    let data = plain_text(data);
    if let Ok(text) = std::str::from_utf8(&data)
        && is_cloud_config(text)
    {
        yaml::check("user data", text)?;
    }
    Ok(match own {
        None => data,
        Some(own) => join(&data, &format!("{CLOUD_CONFIG}\n{own}")),
    })
}

/// Whether cloud-init takes `text` for YAML. It also knows `#cloud-config-archive` and `#cloud-config-jsonp`.
pub(super) fn is_cloud_config(text: &str) -> bool {
    let first = text.trim_start().lines().next().unwrap_or("");
    let rest = first.get(CLOUD_CONFIG.len()..);
    first.to_ascii_lowercase().starts_with(CLOUD_CONFIG)
        && rest.is_some_and(|rest| !rest.starts_with('-'))
}

/// What Godwit was told, without the first line; `None` if that is nothing.
fn own(seed: &Seed) -> Result<Option<String>, SeedError> {
    let mut text = String::new();
    let keys = keys::read(&seed.ssh_keys)?;
    if !keys.is_empty() {
        text += "ssh_authorized_keys:\n";
        keys.iter()
            .for_each(|key| text += &format!("  - {}\n", quoted(key)));
    }
    if let Some(password) = &seed.password {
        // Or it would have to be changed at the first login.
        text += &format!(
            "password: {}\nchpasswd:\n  expire: false\nssh_pwauth: {}\n",
            quoted(&hash(password)?),
            seed.ssh_password
        );
    }
    if seed.console_login {
        text += CONSOLE_LOGIN;
    }
    Ok((!text.is_empty()).then_some(text))
}

/// The password as `/etc/shadow` has it: SHA-512 with 5000 rounds, which every image understands.
fn hash(password: &str) -> Result<String, SeedError> {
    let failed = |error: &dyn std::fmt::Display| SeedError::Password(error.to_string());
    if password.is_empty() || password.contains(['\n', '\r', '\0']) {
        return Err(failed(&"it must be a single, non-empty line"));
    }
    // 16 characters, the longest salt.
    let salt = random::bytes::<12>().map_err(|error| failed(&error))?;
    let hash = ShaCrypt::SHA512.hash_password_with_salt(password.as_bytes(), &salt);
    hash.map(|hash| hash.to_string())
        .map_err(|error| failed(&error))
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
        .chunks_exact(2)
        .map(|pair| number([pair[0], pair[1]]));
    match char::decode_utf16(units).collect::<Result<String, _>>() {
        Ok(text) => text.into_bytes(),
        Err(_) => data.to_vec(),
    }
}

/// Both as the parts of a MIME message, which cloud-init takes one after the other (RFC 2046, section 5.1).
fn join(data: &[u8], own: &str) -> Vec<u8> {
    let boundaries = (0..).map(|number| format!("==godwit{number}=="));
    let is_free = |boundary: &String| !has(data, boundary.as_bytes());
    let boundary = boundaries.into_iter().find(is_free).unwrap_or_default();
    let mut message = format!(
        "Content-Type: multipart/mixed; boundary=\"{boundary}\"\nMIME-Version: 1.0\n\n--{boundary}\n"
    )
    .into_bytes();
    match is_message(data) {
        // It has a header of its own, and so is a part as it is.
        true => message.extend(data),
        false => {
            // By its first line cloud-init finds out what this is.
            let kind = match data.starts_with(b"\x1f\x8b") {
                true => "application/gzip",
                false => "text/plain",
            };
            message.extend(part(kind, "user-data", data).bytes());
        }
    }
    message.extend(format!("\n--{boundary}\nMerge-Type: {MERGE}\n").bytes());
    message.extend(part("text/cloud-config", "godwit", own.as_bytes()).bytes());
    message.extend(format!("\n--{boundary}--\n").bytes());
    message
}

fn part(kind: &str, name: &str, data: &[u8]) -> String {
    format!(
        "Content-Type: {kind}\nContent-Transfer-Encoding: base64\n\
         Content-Disposition: attachment; filename=\"{name}\"\n\n{}",
        BASE64_MIME.encode(data).replace('\r', "")
    )
}

/// Whether `data` is a MIME message itself, as cloud-init recognises one.
pub(super) fn is_message(data: &[u8]) -> bool {
    has(
        &data[..data.len().min(4096)].to_ascii_lowercase(),
        b"mime-version:",
    )
}

fn has(data: &[u8], what: &[u8]) -> bool {
    data.windows(what.len()).any(|part| part == what)
}

#[cfg(test)]
mod tests {
    use super::*;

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
