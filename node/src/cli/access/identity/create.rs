//! `godwit identity create`.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args};
use godwit_client::parse;
use godwit_peers::identity::ClientIdentity;
use godwit_proto::api::{CreateIdentity, CredentialKind, Identity, Written};
use godwit_proto::cluster::{OidcUser, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::roles::{Roles, describe};
use crate::cli::cluster::client::load_authority;
use crate::cli::common::args::DATA_DIR;
use crate::cli::common::error::usage;
use crate::cli::common::session::{Session, print};
use crate::cli::common::text::parse_span;

const DAY_S: u32 = 86_400;
const CERTIFICATE_VALID_S: u32 = 90 * DAY_S;

const EXAMPLES: &str = "\
Examples:
  godwit identity create red/ci --role operator --out ci.token
  godwit identity create alice --role admin:red --role viewer:blue --valid 30d
  sudo godwit identity create prometheus --role viewer --certificate
  godwit identity create laptop --role operator --client-name
  godwit identity create bob --role operator:red --oidc-issuer https://login.example.org --oidc-email bob@example.org";

/// Create an identity, and print its API token
///
/// The cluster does not store the token, so it cannot be shown again. An identity named PROJECT/NAME has roles only in that
/// project, whose administrators manage it.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("oidc_user"))]
pub(super) struct Create {
    /// Identity name: a-z, 0-9 and dashes
    #[arg(value_name = "[PROJECT/]NAME")]
    name: String,
    #[command(flatten)]
    roles: Roles,
    /// How long the identity is valid, such as 12h or 30d; at most 3650d [default: 90d, or 3650d with --client-name or --oidc-issuer]
    #[arg(long, value_name = "TIME", value_parser = parse_validity)]
    valid: Option<u32>,
    /// Issue a client certificate instead of a token; run this on a voter, with access to its data directory
    #[arg(long)]
    certificate: bool,
    /// Data directory of the node, for --certificate
    #[arg(long, value_name = "DIR", default_value = DATA_DIR, requires = "certificate")]
    data_dir: PathBuf,
    /// Instead of issuing a credential, limit all certificates of `godwit cluster client NAME` to these roles
    #[arg(long, conflicts_with_all = ["certificate", "out"])]
    client_name: bool,
    /// Instead of issuing a credential, let a user of this OpenID Connect provider log in to the dashboard
    #[arg(long, value_name = "URL", requires = "oidc_user", conflicts_with_all = ["certificate", "client_name", "out"])]
    oidc_issuer: Option<String>,
    /// The provider's ID for the user (the claim `sub`)
    #[arg(long, value_name = "ID", group = "oidc_user", requires = "oidc_issuer")]
    oidc_subject: Option<String>,
    /// The user's email address, which the provider must have verified
    #[arg(
        long,
        value_name = "ADDRESS",
        group = "oidc_user",
        requires = "oidc_issuer"
    )]
    oidc_email: Option<String>,
    /// A group at the provider; its members get these roles unless they have a personal identity
    #[arg(
        long,
        value_name = "GROUP",
        group = "oidc_user",
        requires = "oidc_issuer"
    )]
    oidc_group: Option<String>,
    /// Write the credential to this file, which must not exist [default: stdout for a token, NAME.pem for a certificate]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// A new file for a credential, which is removed unless it gets one.
struct CredentialFile {
    path: PathBuf,
    file: File,
    is_written: bool,
}

impl Create {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let mut request = CreateIdentity {
            name: self.name.clone(),
            credential: CredentialKind::Token,
            certificate_sha256: None,
            oidc: None,
            roles: self.roles.grants(session, &self.name)?,
            valid_seconds: self.valid,
        };
        let (mut client, mut out, mut pem) = (session.client.clone(), self.out.clone(), None);
        if self.client_name {
            request.credential = CredentialKind::ClientName;
            // The name is that in the certificates, whatever the current project.
            client = client.with_project(None);
        }
        if let Some(issuer) = &self.oidc_issuer {
            request.credential = CredentialKind::Oidc;
            request.oidc = Some(OidcUser {
                issuer: issuer.clone(),
                subject: self.oidc_subject.clone(),
                email: self.oidc_email.clone(),
                group: self.oidc_group.clone(),
            });
            client = client.with_project(None);
        }
        if self.certificate {
            let seconds = *request.valid_seconds.get_or_insert(CERTIFICATE_VALID_S);
            let lifetime = Duration::from_secs(seconds.into());
            let issued =
                ClientIdentity::issue_for_identity(&load_authority(&self.data_dir)?, lifetime);
            let issued = issued.map_err(|error| error.coded())?;
            let digits = issued.fingerprint().map(|byte| format!("{byte:02x}"));
            request.credential = CredentialKind::Certificate;
            request.certificate_sha256 = Some(digits.concat());
            out = out.or_else(|| Some(format!("{}.pem", project_name::local(&self.name)).into()));
            pem = Some(issued.to_pem());
        }
        // First, so that a wrong path does not leave an identity whose credential is lost.
        let file = out.as_deref().map(CredentialFile::create).transpose()?;
        let mut created: Written<Identity> = parse(session.change(client.create(&request))?)?;

        let name = created
            .object
            .as_ref()
            .map_or(&self.name, |object| &object.name)
            .clone();
        let mut line = format!(
            "created identity {name} with roles {}",
            describe(&request.roles)
        );
        if self.client_name || request.oidc.is_some() {
            return session.done(&created, &line);
        }
        let lost = |error: CodedError| {
            error
                .causing(format!("identity {name} was created, but its credential is lost"))
                .with_fix(format!(
                    "run `godwit identity revoke {name}` and `godwit identity delete {name}`, then try again"
                ))
        };
        let token = created
            .object
            .as_ref()
            .and_then(|object| object.token.as_ref());
        let secret = pem.or_else(|| token.map(|token| format!("{token}\n")));
        let secret = secret.ok_or_else(|| {
            lost(CodedError::new(
                ErrorCode::Other,
                "the response has no token",
            ))
        })?;
        match file {
            Some(mut file) => {
                file.fill(&secret).map_err(lost)?;
                if let Some(object) = &mut created.object {
                    object.token = None;
                }
                let option = if self.certificate {
                    "--identity"
                } else {
                    "--token-file"
                };
                line += &format!("; use it with {option} {}", file.path.display());
                session.done(&created, &line)
            }
            None if session.output.is_for_people() => {
                session.say(&format!("{line}; its token cannot be shown again"));
                print(&secret).map_err(lost)
            }
            None => session.print(&created).map_err(lost),
        }
    }
}

impl CredentialFile {
    fn create(path: &Path) -> Result<Self, CodedError> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(path);
        let file = file.map_err(|error| {
            let text = format!("cannot create {}: {error}", path.display());
            usage(text, "choose a new file with --out")
        })?;
        Ok(Self {
            path: path.into(),
            file,
            is_written: false,
        })
    }

    fn fill(&mut self, secret: &str) -> Result<(), CodedError> {
        let written = self.file.write_all(secret.as_bytes());
        written
            .and_then(|()| self.file.sync_all())
            .map_err(|error| {
                let text = format!("cannot write {}: {error}", self.path.display());
                CodedError::new(ErrorCode::Disk, text)
            })?;
        self.is_written = true;
        Ok(())
    }
}

impl Drop for CredentialFile {
    fn drop(&mut self) {
        if !self.is_written {
            // The command already reports why it has failed.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Seconds. A number alone means days, as for `godwit cluster client`.
fn parse_validity(text: &str) -> Result<u32, String> {
    let seconds = parse_span(text).or_else(|| parse_span(&format!("{text}d")));
    let seconds = seconds.and_then(|seconds| u32::try_from(seconds).ok());
    seconds
        .filter(|seconds| (1..=3650 * DAY_S).contains(seconds))
        .ok_or_else(|| "use a time such as 12h or 30d, up to 3650d".into())
}
