//! `godwit cluster client`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use godwit_proto::codes::CodedError;

use godwit_daemon::config::DataDir;
use godwit_peers::identity::{Authority, ClientIdentity, Credentials, IdentityError};

use crate::cli::common::args::DATA_DIR;

const DAY: Duration = Duration::from_secs(86_400);

/// Create a client certificate with all rights, for remote API access over TLS
///
/// Writes a file containing a certificate, its private key and the cluster's CA certificate. Anyone who has the file has
/// full control of the cluster until the certificate expires, or until `godwit identity revoke NAME --client-name`
/// revokes all certificates with its name. Run this command on a voter.
///
/// Prefer `godwit identity create`, whose tokens and certificates have roles and can be revoked individually.
#[derive(Args, Debug)]
pub(crate) struct Client {
    /// Client name, which also appears in events
    #[arg(value_name = "NAME")]
    name: String,
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    /// Certificate lifetime, in days
    #[arg(long, value_name = "DAYS", default_value_t = 30)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=3_650))]
    valid: u64,
    /// Output file, which must not exist [default: NAME.pem]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Accept any node of the cluster at any address, as behind a load balancer, instead of pinning the first one
    #[arg(long)]
    no_pin: bool,
}

impl Client {
    pub(crate) fn run(&self) -> Result<(), CodedError> {
        let authority = load_authority(&self.data_dir)?;
        let lifetime = DAY * u32::try_from(self.valid).unwrap_or(u32::MAX);
        let issued = ClientIdentity::issue(&authority, &self.name, lifetime);
        let path = self.out.clone();
        let path = path.unwrap_or_else(|| format!("{}.pem", self.name).into());
        issued
            .and_then(|identity| identity.with_pinning(!self.no_pin).save(&path))
            .map_err(|error| error.coded())?;
        eprintln!(
            "{} is valid for {} days; use it with --identity, as in\n  godwit node list \
             --api https://HOST:PORT --identity {0}",
            path.display(),
            self.valid
        );
        Ok(())
    }
}

/// The cluster's CA, whose key only voters have.
pub(crate) fn load_authority(data_dir: &Path) -> Result<Authority, CodedError> {
    let data = DataDir::existing(data_dir)?;
    let (_, authority) = Credentials::load(&data.identity()).map_err(|error| error.coded())?;
    authority.ok_or_else(|| IdentityError::NoAuthority.coded())
}
