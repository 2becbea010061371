//! Chooses the daemon, the credential and the project of a command.
//!
//! Each comes from the first of these that has it: the options, the context of `--context`, the environment, and the
//! current context. A context counts only if it provides the address, so its credential never goes anywhere else.

pub mod context_file;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Once;

use godwit_client::{Address, Client, Endpoint};
use godwit_peers::identity::{ApiToken, ClientIdentity, KnownNodes};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::encoding;
use serde::{Deserialize, Serialize};

use self::context_file::ContextFile;

/// Enough for a token in UTF-16, with blank lines around it.
const MAX_TOKEN_FILE_BYTES: u64 = 4096;

/// What the options, the environment or a context say about the connection.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    /// A node's URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
    /// The local daemon's socket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<PathBuf>,
    /// A file with a client certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<PathBuf>,
    /// A file with an API token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// The token itself, which a context never has.
    #[serde(skip)]
    pub token: Option<Result<ApiToken, CodedError>>,
    /// The project to which requests are confined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

/// How a command reaches its daemon.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Without it, the socket is used.
    api: Option<String>,
    socket: PathBuf,
    credential: Option<Credential>,
    /// The project to which requests are confined.
    pub project: Option<String>,
}

#[derive(Clone, Debug)]
enum Credential {
    Identity(PathBuf),
    /// With its file, if that can be read again.
    Token(ApiToken, Option<PathBuf>),
}

impl Settings {
    /// Whether they name a daemon.
    pub const fn has_address(&self) -> bool {
        self.api.is_some() || self.socket.is_some()
    }

    /// The same settings with an API token. If it is invalid, [`Connection::choose`] fails.
    #[must_use]
    pub fn with_token(self, text: &str) -> Self {
        let token = Some(text.parse::<ApiToken>().map_err(|error| error.coded()));
        Self { token, ..self }
    }

    fn from_environment() -> Self {
        let token = variable("GODWIT_TOKEN").map(|text| {
            let token = text.parse::<ApiToken>();
            token.map_err(|error| error.coded().causing("cannot use $GODWIT_TOKEN"))
        });
        let path = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        Self {
            api: variable("GODWIT_API"),
            socket: std::env::var_os("GODWIT_SOCKET").map(PathBuf::from),
            identity: path("GODWIT_IDENTITY").map(PathBuf::from),
            token_file: path("GODWIT_TOKEN_FILE").map(PathBuf::from),
            token,
            project: variable("GODWIT_PROJECT"),
        }
    }

    /// A socket has no use for a certificate.
    fn credential(&self, is_remote: bool) -> Option<Result<Credential, CodedError>> {
        if let Some(token) = self.token.clone() {
            return Some(token.map(|token| Credential::Token(token, None)));
        }
        if let Some(path) = &self.token_file {
            let file = (path.is_file() && !path.starts_with("/dev")).then(|| path.clone());
            return Some(read_token(path).map(|token| Credential::Token(token, file)));
        }
        let identity = self.identity.clone().filter(|_| is_remote);
        identity.map(|path| Ok(Credential::Identity(path)))
    }
}

impl Connection {
    /// `context` is the value of `--context`. Unless a context is needed, their file is not read.
    pub fn choose(
        options: Settings,
        context: Option<&str>,
        follows_current: bool,
    ) -> Result<Self, CodedError> {
        // Without the context's token and project, the command would have other rights, and act on other objects.
        if context.is_some() && options.has_address() {
            let text = "--context cannot be combined with --api or --socket";
            return Err(CodedError::new(ErrorCode::Usage, text).with_fix("use only one of them"));
        }
        let mut sources = vec![options];
        if let Some(name) = context {
            sources.push(ContextFile::load()?.named(name)?.clone());
        }
        sources.push(Settings::from_environment());
        if follows_current && !sources.iter().any(Settings::has_address) {
            let file = ContextFile::load()?;
            if let Some(name) = file.selected() {
                sources.push(file.named(&name)?.clone());
            }
        }
        let address = sources.iter().find(|source| source.has_address());
        let api = address.and_then(|source| source.api.clone());
        let socket = address.and_then(|source| source.socket.clone());
        let credential = sources
            .iter()
            .find_map(|source| source.credential(api.is_some()));
        Ok(Self {
            api,
            socket: socket.unwrap_or_else(default_socket),
            credential: credential.transpose()?,
            project: sources.iter().find_map(|source| source.project.clone()),
        })
    }

    /// Whether a token limits the rights that the socket would give.
    pub const fn has_local_token(&self) -> bool {
        self.api.is_none() && self.credential.is_some()
    }

    /// A new client.
    pub fn client(&self) -> Result<Client, CodedError> {
        self.client_with(Endpoint::socket)
    }

    /// As [`Self::client`], with the function that creates the endpoint of a socket.
    pub fn client_with(&self, local: fn(PathBuf) -> Endpoint) -> Result<Client, CodedError> {
        let client = Client::new(self.endpoint(local)?).with_project(self.project.as_deref());
        Ok(match &self.credential {
            Some(Credential::Token(token, _)) => client.with_token(&token.to_text()),
            _ => client,
        })
    }

    /// The environment variables that select this connection. An empty one overrides what would be inherited.
    pub fn variables(&self) -> Vec<(&'static str, OsString)> {
        let [mut identity, mut token_file, mut token] = <[OsString; 3]>::default();
        match &self.credential {
            Some(Credential::Identity(path)) => identity = path.into(),
            Some(Credential::Token(_, Some(path))) => token_file = path.into(),
            Some(Credential::Token(own, None)) => token = own.to_text().into(),
            None => {}
        }
        let text = |value: &Option<String>| OsString::from(value.as_deref().unwrap_or_default());
        vec![
            ("GODWIT_API", text(&self.api)),
            ("GODWIT_SOCKET", self.socket.clone().into()),
            ("GODWIT_IDENTITY", identity),
            ("GODWIT_TOKEN_FILE", token_file),
            ("GODWIT_TOKEN", token),
            ("GODWIT_PROJECT", text(&self.project)),
        ]
    }

    fn endpoint(&self, local: fn(PathBuf) -> Endpoint) -> Result<Endpoint, CodedError> {
        let Some(api) = &self.api else {
            return Ok(local(self.socket.clone()));
        };
        let credential = self
            .credential
            .as_ref()
            .ok_or_else(|| needs_credential(api))?;
        let address: Address = api.parse()?;
        let invalid = |error: &dyn std::error::Error| {
            CodedError::from_error(ErrorCode::CertificateInvalid, error).with_fix(
                "check this machine's clock, or create a new identity with `godwit identity create`",
            )
        };
        let pins = |beside: &Path| {
            KnownNodes::beside(beside, address.as_str(), |text| {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| eprintln!("warning: {text}"));
            })
        };
        let config = match credential {
            Credential::Identity(path) => {
                let identity = ClientIdentity::load(path).map_err(|error| error.coded())?;
                identity.check().map_err(|error| invalid(&error))?;
                identity.to_pinned_tls(pins(path))
            }
            Credential::Token(token, Some(path)) => token.to_tls(Some(pins(path))),
            Credential::Token(token, None) => {
                let path = context_file::path().ok();
                if let Some(dir) = path.as_deref().and_then(Path::parent) {
                    // If this fails, so does storing a pin, which is reported.
                    let _ = fs::create_dir_all(dir);
                }
                token.to_tls(path.as_deref().map(pins))
            }
        };
        let config = config.map_err(|error| invalid(&error))?;
        Ok(Endpoint::tls(address, config))
    }
}

/// The path of the daemon's socket when no option names one.
pub fn default_socket() -> PathBuf {
    let named = std::env::var_os("GODWIT_SOCKET").map(PathBuf::from);
    named.unwrap_or_else(|| {
        let own = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        let own = own.filter(|_| !rustix::process::geteuid().is_root());
        let base = own.unwrap_or_else(|| PathBuf::from("/run"));
        base.join("godwit/godwit.sock")
    })
}

/// An environment variable, unless it is empty.
fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    value.map(|value| value.to_string_lossy().into_owned())
}

/// The error for a URL without a credential.
pub fn needs_credential(api: &str) -> CodedError {
    let text = format!("{api} requires an API token or a client certificate");
    CodedError::new(ErrorCode::Usage, text)
        .with_fix("use --token-file or --identity with a file from `godwit identity create`")
}

/// Reads a file with an API token.
pub fn read_token(path: &Path) -> Result<ApiToken, CodedError> {
    // The error below would repeat it.
    if path.to_string_lossy().starts_with(ApiToken::PREFIX) {
        let text = "the name of the token file is a token";
        return Err(CodedError::new(ErrorCode::Usage, text)
            .with_fix("save the token in a file, or put it in $GODWIT_TOKEN"));
    }
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(MAX_TOKEN_FILE_BYTES).read_to_end(&mut bytes));
    read.map_err(|error| {
        let text = format!("cannot read the token file {}: {error}", path.display());
        CodedError::new(ErrorCode::Usage, text).with_fix("check the path and its permissions")
    })?;
    let token = encoding::decode(&bytes)
        .unwrap_or_default()
        .parse::<ApiToken>();
    token.map_err(|error| {
        error
            .coded()
            .causing(format!("cannot use {}", path.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_file_is_read_as_editors_save_it_and_no_error_has_the_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let token = ApiToken::generate([7; 32]).unwrap();
        let text = token.to_text();
        let windows = format!("\u{feff}{text}\r\n");
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [text.clone().into_bytes(), windows.into_bytes(), utf16] {
            fs::write(&path, saved).unwrap();
            assert_eq!(read_token(&path).unwrap(), token);
        }
        fs::write(&path, &text[..99]).unwrap();
        for wrong in [path.as_path(), Path::new(&text)] {
            let error = read_token(wrong).unwrap_err().to_string();
            assert!(!error.contains(&text[..99]), "{error}");
        }
    }
}
