//! The first-boot options that `godwit run` and `godwit vm create` share.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use godwit_image::Seed;
use godwit_image::seed::{decode_user_data, plain_text};
use godwit_proto::api::Provisioner;
use godwit_proto::codes::CodedError;

use super::error::usage;
use super::login::Login;

/// A guest's first-boot configuration.
#[derive(Args, Clone, Debug)]
pub(crate) struct SeedArgs {
    /// SSH public key to authorize for the image's default user; repeatable
    #[arg(long = "ssh-key", value_name = "FILE")]
    ssh_keys: Vec<PathBuf>,
    /// User data for cloud-init, an Ignition config, or a Talos machine configuration
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// Network configuration for the guest, in cloud-init's format [default: DHCP]
    #[arg(long, value_name = "FILE")]
    network_config: Option<PathBuf>,
    /// Program in the image that applies these options [default: detected]
    #[arg(long, value_name = "NAME", value_parser = provisioner())]
    provisioner: Option<Provisioner>,
    #[command(flatten)]
    pub(crate) login: Login,
}

impl SeedArgs {
    /// The error message for these options without an image.
    pub(crate) const NEED_IMAGE: &str = "--ssh-key, --user-data, --network-config, --provisioner, --hostname and --password require an image";

    /// Whether any of the options is given.
    pub(crate) const fn is_given(&self) -> bool {
        !self.ssh_keys.is_empty()
            || self.user_data.is_some()
            || self.network_config.is_some()
            || self.provisioner.is_some()
            || self.login.is_given()
    }

    /// Reads and validates the files. The caller prompts for a password later, so that mistakes are reported first.
    pub(crate) fn read(&self, guest: &str) -> Result<Seed, CodedError> {
        let user_data = self.user_data.as_deref().map(read).transpose()?;
        let seed = Seed {
            hostname: self.login.hostname(guest)?,
            ssh_keys: self
                .ssh_keys
                .iter()
                .map(|path| keys(path))
                .collect::<Result<_, _>>()?,
            password: self.login.password_from_file()?,
            user_data: user_data.as_deref().map(decode_user_data).transpose()?,
            network_config: self.network_config.as_deref().map(text).transpose()?,
            provisioner: self.provisioner,
            ..Seed::default()
        };
        seed.check()?;
        Ok(seed)
    }

    /// Whether `seed`, which was [read](Self::read) from these options, may give someone access to the guest.
    pub(crate) fn has_login(&self, seed: &Seed) -> bool {
        let user_data = seed.user_data.as_deref().unwrap_or_default();
        !seed.ssh_keys.is_empty() || self.login.has_password() || !user_data.trim_ascii().is_empty()
    }

    /// The provisioner for a VM with `nics` NICs, given the one that was `detected` in its image.
    pub(crate) fn provisioner(
        &self,
        detected: Option<Provisioner>,
        nics: usize,
    ) -> Option<Provisioner> {
        self.provisioner.or(match detected {
            // The guest would wait for a missing NIC, or for DHCP on all of them.
            Some(Provisioner::CloudInitNetplan) if nics != 1 => Some(Provisioner::CloudInit),
            other => other,
        })
    }
}

fn provisioner() -> impl TypedValueParser<Value = Provisioner> {
    PossibleValuesParser::new(Provisioner::ALL.map(Provisioner::name))
        .try_map(|name| Provisioner::named(&name).ok_or("unknown provisioner"))
}

fn read(path: &Path) -> Result<Vec<u8>, CodedError> {
    std::fs::read(path).map_err(|error| {
        let text = format!("cannot read {}: {error}", path.display());
        usage(text, "check the path and its permissions")
    })
}

const MAX_KEY_FILE_BYTES: u64 = 1 << 20;

/// A file without a key is usually the result of a failed download.
pub(crate) fn keys(path: &Path) -> Result<String, CodedError> {
    if path
        .metadata()
        .is_ok_and(|file| file.len() > MAX_KEY_FILE_BYTES)
    {
        let text = format!(
            "{} is too large for a file of SSH public keys",
            path.display()
        );
        return Err(usage(
            text,
            "specify a file with a key, such as ~/.ssh/id_ed25519.pub",
        ));
    }
    let keys = text(path)?;
    let mut lines = keys.lines().map(str::trim);
    if lines.all(|line| line.is_empty() || line.starts_with('#')) {
        let text = format!("{} is empty: it has no SSH public key", path.display());
        return Err(usage(
            text,
            "specify a file with a key, such as ~/.ssh/id_ed25519.pub",
        ));
    }
    Ok(keys)
}

fn text(path: &Path) -> Result<String, CodedError> {
    String::from_utf8(plain_text(&read(path)?)).map_err(|_| {
        let text = format!("{} is not a text file", path.display());
        usage(text, "specify a text file")
    })
}
