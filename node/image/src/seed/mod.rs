//! The seed: a FAT volume in cloud-init's NoCloud layout, which configures a guest at its first boot. Other provisioners
//! read the same volume, but need different contents.

mod cloud_init;
mod detect;
mod ignition;
mod keys;
mod nuageinit;
#[cfg(test)]
mod tests;
mod tiny_cloud;
mod user_data;
mod yaml;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Cursor, Write};

use fatfs::{FileSystem, FormatVolumeOptions, FsOptions, format_volume};
use godwit_proto::api::{Provisioner, Provisioning};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::random;
use sha_crypt::{PasswordHasher, ShaCrypt};

pub use detect::detect;
pub use user_data::{decode_user_data, plain_text};
use user_data::{is_cloud_config, written_for};
use yaml::{Node, quoted};

/// The smallest volume, in bytes. Its size is a multiple of this.
const STEP: usize = 1 << 20;
/// Room for the tables of the file system, in bytes.
const TABLES: usize = 64 << 10;
/// No seed has more files.
const MAX_FILES: usize = 16;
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
    /// Whether the disk may later boot with this seed and another MAC address.
    pub mac_may_change: bool,
    /// The program that reads the seed. Defaults to the one that the user data is written for, or cloud-init.
    pub provisioner: Option<Provisioner>,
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
    #[error("the user data exceeds the limit of {MOST_USER_DATA} bytes")]
    TooLong,
    /// The user data is a damaged gzip file.
    #[error("cannot decompress the user data")]
    Gzip(#[source] io::Error),
    /// Ignition would stop the boot.
    #[error(
        "the image uses Ignition, but the user data is not valid JSON with an `ignition.version`"
    )]
    NotIgnition,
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
            SeedError::TooLong => coded.with_fix(
                "have the guest download it: put #include on line 1 and the URL on line 2",
            ),
            SeedError::NotIgnition => {
                coded.with_fix("convert a Butane config first: butane --strict FILE")
            }
            SeedError::Gzip(_) | SeedError::Password(_) | SeedError::Volume(_) => coded,
        }
    }
}

impl Seed {
    /// The bytes of the volume, a disk of 1 MiB if nothing in it is long.
    ///
    /// # Errors
    /// A key, the user data or the network configuration would do nothing in the guest.
    pub fn volume(&self) -> Result<Vec<u8>, SeedError> {
        let id = crc32c::crc32c(self.instance_id.as_bytes());
        write(&self.contents()?.files, id).map_err(SeedError::Volume)
    }

    /// Validates the seed, and returns a warning for each setting that will not have the expected effect.
    ///
    /// # Errors
    /// As for [`Seed::volume`].
    pub fn check(&self) -> Result<Vec<String>, SeedError> {
        Ok(self.contents()?.warnings)
    }

    /// The user who gets the keys, if the seed determines that instead of the image.
    #[must_use]
    pub fn user(&self) -> Option<String> {
        let data = self.decoded_user_data().ok()?;
        let text = String::from_utf8_lossy(&data);
        match self.provisioner.or_else(|| written_for(&text)) {
            Some(Provisioner::Ignition) => Some(ignition::USER.into()),
            Some(Provisioner::Nuageinit) => Some(nuageinit::USER.into()),
            _ if is_cloud_config(&text) || text.starts_with("#alpine-config") => {
                let config = Node::parse(&text)?;
                let name = config.get("user")?.name()?;
                Provisioning::is_user_name(name).then(|| name.into())
            }
            _ => None,
        }
    }

    fn decoded_user_data(&self) -> Result<Vec<u8>, SeedError> {
        decode_user_data(self.user_data.as_deref().unwrap_or_default())
    }

    fn contents(&self) -> Result<Contents, SeedError> {
        let data = self.decoded_user_data()?;
        let text = &*String::from_utf8_lossy(&data);
        let input = Input {
            seed: self,
            data: &data,
            text,
            keys: keys::read(&self.ssh_keys)?,
            password_hash: self.password.as_deref().map(hash).transpose()?,
        };
        let mut contents = Contents::default();
        if is_cloud_config(text) {
            yaml::check("user data", text)?;
        }
        let first = text.trim_start().split('\n').next().unwrap_or_default();
        if first.starts_with("#!") && first.ends_with('\r') {
            contents.warn("the user data script has Windows line endings and may not run: convert it with dos2unix");
        }
        contents.add("meta-data", meta_data(&self.instance_id, &self.hostname));
        if let Some(config) = &self.network_config {
            network_config(config.trim_start_matches('\u{feff}'), &mut contents)?;
        }
        match self.provisioner.or_else(|| written_for(text)) {
            None | Some(Provisioner::CloudInit | Provisioner::CloudInitNetplan) => {
                cloud_init::write(&input, &mut contents);
            }
            Some(Provisioner::Nuageinit) => nuageinit::write(&input, &mut contents),
            Some(Provisioner::TinyCloud) => tiny_cloud::write(&input, &mut contents),
            Some(Provisioner::Ignition) => ignition::write(&input, &mut contents)?,
            Some(Provisioner::Talos) => talos(&input, &mut contents),
        }
        Ok(contents)
    }
}

/// A seed's validated settings.
struct Input<'a> {
    seed: &'a Seed,
    /// The decoded user data, which is empty if there is none.
    data: &'a [u8],
    /// The same as text, with invalid UTF-8 replaced.
    text: &'a str,
    keys: Vec<String>,
    password_hash: Option<String>,
}

impl Input<'_> {
    const fn has_login(&self) -> bool {
        !self.keys.is_empty() || self.password_hash.is_some()
    }
}

/// The files of a seed, and the warnings about them.
#[derive(Default)]
struct Contents {
    files: BTreeMap<&'static str, Vec<u8>>,
    warnings: Vec<String>,
}

impl Contents {
    /// Appends to a file.
    fn add(&mut self, name: &'static str, data: impl AsRef<[u8]>) {
        self.files.entry(name).or_default().extend(data.as_ref());
    }

    fn warn(&mut self, text: &str) {
        self.warnings.push(text.into());
    }
}

fn network_config(text: &str, contents: &mut Contents) -> Result<(), SeedError> {
    yaml::check("network configuration", text)?;
    let is_known = Node::parse(text).is_some_and(|config| {
        let setting = |key| config.get("network").unwrap_or(&config).get(key)?.text();
        matches!(setting("version"), Some("1" | "2")) || setting("config") == Some("disabled")
    });
    if !is_known {
        contents.warn("the guest may have no network: the network configuration needs `version: 1` or `version: 2`");
    }
    contents.add("network-config", text);
    Ok(())
}

/// Talos takes the user data as its machine configuration. Without the file, it waits in maintenance mode.
fn talos(input: &Input<'_>, contents: &mut Contents) {
    if input.has_login() {
        contents.warn("the SSH key and password are ignored: Talos has no login, so use talosctl");
    }
    if !input.data.is_empty() {
        contents.add("user-data", input.data);
    }
}

/// The SSH public keys in `texts`.
///
/// # Errors
/// A line is no public key in OpenSSH's format.
pub fn public_keys(texts: &[String]) -> Result<Vec<String>, SeedError> {
    keys::read(texts)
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

/// Gives a seed a new instance ID and hostname, so that cloud-init treats a clone as a new machine. Returns false, and the
/// content must not be used then, if `volume` is not a seed that Godwit has written.
#[must_use]
pub fn change_seed_identity(volume: &mut [u8], instance_id: &str, hostname: &str) -> bool {
    let mut read = || -> io::Result<BTreeMap<String, Vec<u8>>> {
        let mut left = volume.len() as u64;
        let system = FileSystem::new(Cursor::new(&mut *volume), FsOptions::new())?;
        let mut files = BTreeMap::new();
        for entry in system
            .root_dir()
            .iter()
            .take(MAX_FILES + 1)
            .filter(|_| system.volume_label() == "cidata")
        {
            let (entry, mut content) = (entry?, Vec::new());
            if !entry.is_file() || files.len() == MAX_FILES {
                return Err(io::ErrorKind::InvalidData.into());
            }
            left -= io::Read::read_to_end(&mut io::Read::take(entry.to_file(), left), &mut content)?
                as u64;
            files.insert(entry.file_name(), content);
        }
        Ok(files)
    };
    let files = read().unwrap_or_default();
    let mut files: BTreeMap<&str, Vec<u8>> = files
        .iter()
        .map(|(name, content)| (name.as_str(), content.clone()))
        .collect();
    let is_own = files
        .insert("meta-data", meta_data(instance_id, hostname).into())
        .is_some_and(|old| old.starts_with(b"instance-id: "));
    let new = write(&files, crc32c::crc32c(instance_id.as_bytes()))
        .ok()
        .filter(|new| is_own && new.len() == volume.len());
    new.map(|new| volume.copy_from_slice(&new)).is_some()
}

/// tiny-cloud and Talos read `hostname`.
fn meta_data(instance_id: &str, hostname: &str) -> String {
    let (id, name) = (quoted(instance_id), quoted(hostname));
    format!("instance-id: {id}\nlocal-hostname: {name}\nhostname: {name}\n")
}

/// A file system with `files`.
fn write(files: &BTreeMap<&str, Vec<u8>>, id: u32) -> io::Result<Vec<u8>> {
    let length: usize = files.values().map(Vec::len).sum();
    let mut volume = vec![0; (length + TABLES).next_multiple_of(STEP)];
    let options = FormatVolumeOptions::new();
    // Ignition and older versions of nuageinit find only the lowercase label.
    let options = options.volume_label(*b"cidata     ").volume_id(id);
    format_volume(Cursor::new(&mut volume[..]), options)?;
    let system = FileSystem::new(Cursor::new(&mut volume[..]), FsOptions::new())?;
    for (name, bytes) in files {
        system.root_dir().create_file(name)?.write_all(bytes)?;
    }
    system.unmount()?;
    Ok(volume)
}
