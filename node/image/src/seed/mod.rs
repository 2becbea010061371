//! The volume that cloud-init reads at a guest's first start: its NoCloud data source takes a FAT file system called CIDATA.

mod keys;
mod user_data;
mod warnings;
mod yaml;

use std::fmt;
use std::io::{self, Cursor, Write};

use fatfs::{FileSystem, FormatVolumeOptions, FsOptions, format_volume};
use godwit_proto::codes::{CodedError, ErrorCode};

pub use user_data::plain_text;
use yaml::quoted;

/// The smallest volume, in bytes. Its size is a multiple of this.
const STEP: usize = 1 << 20;
/// Room for the tables of the file system, in bytes.
const TABLES: usize = 64 << 10;
/// The most that `user_data` may have, in bytes.
const MOST_USER_DATA: usize = 16 << 20;

/// What a guest learns at its first start.
#[derive(Clone, Default)]
pub struct Seed {
    /// A new one makes cloud-init do its work again, so it stays with the guest.
    pub instance_id: String,
    /// The name that the guest gives itself.
    pub hostname: String,
    /// Public keys that log in as the image's own user. Each text may have several lines, as `authorized_keys` does. A file of
    /// keys is read by [`plain_text`].
    pub ssh_keys: Vec<String>,
    /// The password of the image's own user. The volume holds its hash alone.
    pub password: Option<String>,
    /// Whether the password opens SSH too, and not only the console.
    pub ssh_password: bool,
    /// Whether the serial console is logged in as `root` from the start, for a guest whose console only its user has.
    pub console_login: bool,
    /// Configuration of the user, of any kind that cloud-init knows. What it says goes before `password`; keys add up.
    pub user_data: Option<Vec<u8>>,
    /// Configuration of the networks, as cloud-init has it.
    pub network_config: Option<String>,
    /// The addresses of the network cards. Without `network_config`, each gets DHCP; of cards that are not listed, cloud-init
    /// asks on the first alone.
    pub cards: Vec<[u8; 6]>,
}

impl fmt::Debug for Seed {
    /// Without the password, and what else may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            instance_id,
            hostname,
            ..
        } = self;
        write!(f, "Seed({instance_id:?}, {hostname:?})")
    }
}

/// Why there is no volume.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// A secret would leave the machine.
    #[error("expected a public key, but this is a private key")]
    PrivateKey,
    /// A public key, but not as OpenSSH writes it.
    #[error("the key is in {format} format, but OpenSSH format is required")]
    OtherKey {
        /// Its format.
        format: &'static str,
    },
    /// A line is no key.
    #[error("line {line} is not an OpenSSH public key: {text:?}")]
    NoKey {
        /// Its number, from 1.
        line: usize,
        /// How it begins.
        text: String,
    },
    /// A text is not what cloud-init needs.
    #[error("line {line} of the {part} is not valid YAML: {what}")]
    NoYaml {
        /// The text.
        part: &'static str,
        /// The number of the line, from 1.
        line: usize,
        /// What is wrong.
        what: String,
    },
    /// There is too much.
    #[error("the user data is {size} bytes, which exceeds the limit of {MOST_USER_DATA} bytes")]
    TooLong {
        /// Its length.
        size: usize,
    },
    /// The password cannot be hashed.
    #[error("cannot hash the password: {0}")]
    Password(String),
    /// The file system could not be written.
    #[error("cannot write the cloud-init volume")]
    Volume(#[source] io::Error),
}

impl From<SeedError> for CodedError {
    fn from(error: SeedError) -> Self {
        let coded = Self::from_error(ErrorCode::ConfigInvalid, &error);
        match error {
            SeedError::PrivateKey => {
                coded.with_fix("use the matching .pub file, or run: ssh-keygen -y -f FILE")
            }
            SeedError::OtherKey { format: "PEM" } => {
                coded.with_fix("convert it: ssh-keygen -i -m PKCS8 -f FILE")
            }
            SeedError::OtherKey { .. } => coded.with_fix("convert it: ssh-keygen -i -f FILE"),
            SeedError::NoKey { .. } => coded
                .with_fix("put each key on one line, for example: ssh-ed25519 AAAAC3Nza... name"),
            SeedError::NoYaml { .. } => coded.with_fix("fix that line; indent YAML with spaces"),
            SeedError::TooLong { .. } => coded.with_fix(
                "have the guest download it: put #include on line 1 and the URL on line 2",
            ),
            SeedError::Password(_) | SeedError::Volume(_) => coded,
        }
    }
}

impl Seed {
    /// The bytes of the volume, a disk of 1 MiB if nothing in it is long.
    ///
    /// # Errors
    /// A key, the user data or the network configuration would do nothing in the guest.
    pub fn volume(&self) -> Result<Vec<u8>, SeedError> {
        let mut files = vec![
            ("meta-data", self.meta_data().into_bytes()),
            ("user-data", user_data::write(self)?),
        ];
        if let Some(config) = self.networks()? {
            files.push(("network-config", config.into_bytes()));
        }
        write(&files, crc32c::crc32c(self.instance_id.as_bytes())).map_err(SeedError::Volume)
    }

    fn meta_data(&self) -> String {
        let (id, name) = (quoted(&self.instance_id), quoted(&self.hostname));
        format!("instance-id: {id}\nlocal-hostname: {name}\n")
    }

    /// The user's text, or DHCP for each card. Cards are matched by address, since only some of the systems that cloud-init
    /// configures can match names. A guest does not wait for the second card when it starts.
    fn networks(&self) -> Result<Option<String>, SeedError> {
        if let Some(config) = &self.network_config {
            let config = config.trim_start_matches('\u{feff}');
            yaml::check("network configuration", config)?;
            return Ok(Some(config.into()));
        }
        if self.cards.is_empty() {
            return Ok(None);
        }
        let mut text = String::from("version: 2\nethernets:\n");
        for (index, card) in self.cards.iter().enumerate() {
            let address: Vec<_> = card.iter().map(|byte| format!("{byte:02x}")).collect();
            text += &format!(
                "  card{index}:\n    match:\n      macaddress: \"{}\"\n    dhcp4: true\n",
                address.join(":")
            );
            if index > 0 {
                text += "    optional: true\n";
            }
        }
        Ok(Some(text))
    }
}

/// A file system with `files`.
fn write(files: &[(&str, Vec<u8>)], id: u32) -> io::Result<Vec<u8>> {
    let length: usize = files.iter().map(|file| file.1.len()).sum();
    let mut volume = vec![0; (length + TABLES).next_multiple_of(STEP)];
    let options = FormatVolumeOptions::new();
    let options = options.volume_label(*b"CIDATA     ").volume_id(id);
    format_volume(Cursor::new(&mut volume[..]), options)?;
    let system = FileSystem::new(Cursor::new(&mut volume[..]), FsOptions::new())?;
    for (name, bytes) in files {
        system.root_dir().create_file(name)?.write_all(bytes)?;
    }
    system.unmount()?;
    Ok(volume)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f joan";

    fn read(volume: &mut [u8], name: &str) -> Option<String> {
        let system = FileSystem::new(Cursor::new(volume), FsOptions::new()).unwrap();
        let mut text = String::new();
        let file = system.root_dir().open_file(name);
        file.ok()?.read_to_string(&mut text).unwrap();
        Some(text)
    }

    #[test]
    fn a_guest_gets_its_name_and_dhcp_without_any_option() {
        let seed = Seed {
            instance_id: "6f1c".into(),
            hostname: "web".into(),
            cards: vec![[0x52, 0x54, 0, 0, 0, 1], [0x52, 0x54, 0, 0, 0, 0xab]],
            ..Seed::default()
        };
        let mut volume = seed.volume().unwrap();
        assert_eq!(volume.len(), 1 << 20);
        let system = FileSystem::new(Cursor::new(&mut volume[..]), FsOptions::new()).unwrap();
        assert_eq!(system.volume_label(), "CIDATA");
        let label = system.read_volume_label_from_root_dir().unwrap();
        assert_eq!(label.as_deref(), Some("CIDATA"));
        drop(system);
        assert_eq!(
            read(&mut volume, "meta-data").unwrap(),
            "instance-id: \"6f1c\"\nlocal-hostname: \"web\"\n"
        );
        assert_eq!(
            read(&mut volume, "user-data").unwrap(),
            "#cloud-config\n{}\n"
        );
        let networks = read(&mut volume, "network-config").unwrap();
        yaml::check("", &networks).unwrap();
        for address in ["52:54:00:00:00:01", "52:54:00:00:00:ab"] {
            assert!(networks.contains(address), "{networks}");
        }
        assert_eq!(networks.matches("dhcp4: true").count(), 2);
        // Without addresses cloud-init finds the first card by itself.
        let mut volume = Seed::default().volume().unwrap();
        assert_eq!(read(&mut volume, "network-config"), None);
    }

    #[test]
    fn long_texts_get_a_larger_volume() {
        let script = format!("#!/bin/sh\n{}", "# a line\n".repeat(300_000));
        let seed = Seed {
            user_data: Some(script.clone().into_bytes()),
            network_config: Some("\u{feff}version: 2\r\nethernets: {}\r\n".into()),
            ..Seed::default()
        };
        let mut volume = seed.volume().unwrap();
        assert!(read(&mut volume, "user-data").unwrap() == script);
        let networks = read(&mut volume, "network-config").unwrap();
        assert!(networks.starts_with("version"), "{networks}");
    }

    #[test]
    fn errors_tell_what_to_do_and_no_secret_is_shown() {
        let mut seed = Seed {
            ssh_keys: vec!["-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNz\n".into()],
            password: Some("hunter2".into()),
            ..Seed::default()
        };
        let text = CodedError::from(seed.volume().unwrap_err()).to_string();
        assert!(
            text.contains("private key") && text.contains(".pub"),
            "{text}"
        );
        assert!(!format!("{seed:?}").contains("hunter2"));
        seed.ssh_keys = vec![KEY.into()];
        seed.network_config = Some("version: 2\nethernets: [\n".into());
        let text = seed.volume().unwrap_err().to_string();
        assert!(text.contains("line ") && text.contains("network"), "{text}");
    }

    /// `mtools` reads the volume as it reads a floppy disk.
    #[test]
    fn mtools_reads_the_volume() {
        use std::process::Command;
        let seed = Seed {
            ssh_keys: vec![KEY.into()],
            ..Seed::default()
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), seed.volume().unwrap()).unwrap();
        let said = Command::new("mtype")
            .arg("-i")
            .arg(file.path())
            .arg("::user-data")
            .output();
        let Ok(said) = said else {
            return godwit_testkit::skipped!("mtools is not installed");
        };
        let text = String::from_utf8_lossy(&said.stdout);
        assert!(
            text.starts_with("#cloud-config\n") && text.contains(KEY),
            "{said:?}"
        );
    }
}
