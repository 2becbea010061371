//! A repository in an S3 bucket.

use std::io::Read;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use ureq::http::Response;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Body};

use super::{Folder, Location, MAX_FILE_BYTES, Store};
use crate::{Error, Id};

const DEFAULT_REGION: &str = "us-east-1";
const SIGNATURE_LIFETIME: Duration = Duration::from_mins(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may be silent. A slow one has [`REQUEST_TIMEOUT`] for a pack, which needs 10 KB/s.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_mins(30);
/// The pauses double, and add up to 13 s.
const ATTEMPTS: u32 = 8;
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// At 1,000 packs per page, this is 1.5 PiB.
const MAX_PAGES: usize = 100_000;

pub(super) struct S3 {
    agent: Agent,
    bucket: Bucket,
    credentials: Option<Credentials>,
    /// Empty, or ends with a slash.
    prefix: String,
}

impl S3 {
    /// `path` is `BUCKET/PREFIX`.
    pub(super) fn new(path: &str, location: &Location) -> Result<Self, Error> {
        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        let is_name = |text: &str| {
            text.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        };
        let parts: Vec<_> = prefix.split('/').filter(|part| !part.is_empty()).collect();
        if name.len() < 3 || !is_name(name) || parts.iter().any(|part| [".", ".."].contains(part)) {
            return Err(Error::Location(format!(
                "{:?} is not a bucket and a path",
                location.url
            )));
        }
        let region = location.region.as_deref().unwrap_or(DEFAULT_REGION);
        // The wildcard certificate of AWS does not cover a bucket with a dot in its name.
        let (endpoint, style) = match &location.endpoint {
            Some(endpoint) => (
                format!("{}/", endpoint.trim_end_matches('/')),
                UrlStyle::Path,
            ),
            None if name.contains('.') => {
                (format!("https://s3.{region}.amazonaws.com"), UrlStyle::Path)
            }
            None => (
                format!("https://s3.{region}.amazonaws.com"),
                UrlStyle::VirtualHost,
            ),
        };
        let url = endpoint
            .parse()
            .ok()
            .filter(|_| is_name(region) && !endpoint.contains(['@', '?', '#']));
        let bucket =
            url.and_then(|url| Bucket::new(url, style, name.to_owned(), region.to_owned()).ok());
        let invalid =
            "the endpoint must be a URL such as https://s3.example.com:9000, and the region a name";
        let credentials = location.credentials.as_ref();
        Ok(Self {
            agent: agent(endpoint.starts_with("https:")),
            bucket: bucket.ok_or_else(|| Error::Location(invalid.into()))?,
            credentials: credentials
                .map(|keys| Credentials::new(&keys.access_key, &keys.secret_key)),
            prefix: parts.iter().flat_map(|part| [*part, "/"]).collect(),
        })
    }

    /// Sends a request until the server is neither busy nor unreachable. `None` if the object does not exist.
    fn request(
        &self,
        operation: &'static str,
        path: &str,
        send: impl Fn(&str) -> Result<Response<Body>, ureq::Error>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let key = format!("{}{path}", self.prefix);
        let mut attempt = 0;
        loop {
            let response =
                send(&key)
                    .map_err(|error| error.to_string())
                    .and_then(|mut response| {
                        let mut body = Vec::new();
                        let read = response
                            .body_mut()
                            .as_reader()
                            .take(MAX_FILE_BYTES)
                            .read_to_end(&mut body);
                        read.map(|_| (response.status().as_u16(), body))
                            .map_err(|error| error.to_string())
                    });
            let (status, reason) = match response {
                Ok((200..300, body)) => return Ok(Some(body)),
                // The range begins past the end of the object.
                Ok((416, _)) => return Ok(Some(Vec::new())),
                Ok((404, body)) if element(&body, "Code") == "NoSuchKey" => return Ok(None),
                Ok((status, body)) => {
                    let reason = format!(
                        "HTTP {status} {} {}",
                        element(&body, "Code"),
                        element(&body, "Message")
                    );
                    (Some(status), reason.trim_end().to_owned())
                }
                Err(reason) => (None, reason),
            };
            attempt += 1;
            if attempt == ATTEMPTS || !matches!(status, None | Some(408 | 429 | 500 | 502..=504)) {
                let path = format!("s3://{}/{key}", self.bucket.name());
                return Err(Error::S3 {
                    operation,
                    path,
                    status,
                    reason,
                });
            }
            std::thread::sleep(FIRST_PAUSE * (1 << (attempt - 1)));
        }
    }

    fn invalid(&self, operation: &'static str, path: &str, reason: &str) -> Error {
        let path = format!("s3://{}/{}{path}", self.bucket.name(), self.prefix);
        Error::S3 {
            operation,
            path,
            status: None,
            reason: reason.into(),
        }
    }
}

fn agent(uses_tls: bool) -> Agent {
    let found = if uses_tls {
        rustls_native_certs::load_native_certs().certs
    } else {
        Vec::new()
    };
    let roots: Vec<_> = found
        .iter()
        .map(|der| Certificate::from_der(der).to_owned())
        .collect();
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .root_certs(RootCerts::new_with_certs(&roots));
    Agent::config_builder()
        .tls_config(tls.build())
        .http_status_as_error(false)
        // A redirect could lead the node to any address.
        .max_redirects(0)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(STALL_TIMEOUT))
        .timeout_per_write(Some(STALL_TIMEOUT))
        .timeout_global(Some(REQUEST_TIMEOUT))
        .build()
        .new_agent()
}

/// The text of an element of an error response, shortened to fit into a message.
fn element(body: &[u8], name: &str) -> String {
    let body = String::from_utf8_lossy(&body[..body.len().min(4096)]);
    let text = body
        .split_once(&format!("<{name}>"))
        .and_then(|(_, rest)| rest.split('<').next());
    text.unwrap_or_default()
        .chars()
        .filter(|c| !c.is_control())
        .take(200)
        .collect()
}

impl Store for S3 {
    fn create(&self) -> Result<(), Error> {
        Ok(())
    }

    fn put(&self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        let stored = self.request("write", path, |key| {
            let url = self
                .bucket
                .put_object(self.credentials.as_ref(), key)
                .sign(SIGNATURE_LIFETIME);
            self.agent.put(url.as_str()).send(bytes)
        });
        stored?
            .map(drop)
            .ok_or_else(|| self.invalid("write", path, "HTTP 404"))
    }

    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, Error> {
        let found = self.request("read", path, |key| {
            let url = self
                .bucket
                .get_object(self.credentials.as_ref(), key)
                .sign(SIGNATURE_LIFETIME);
            let request = self.agent.get(url.as_str());
            match &range {
                Some(range) => request
                    .header("range", format!("bytes={}-{}", range.start, range.end - 1))
                    .call(),
                None => request.call(),
            }
        });
        let bytes = found?.ok_or_else(|| Error::Missing(path.into()))?;
        match range.is_some_and(|range| bytes.len() as u64 > range.end - range.start) {
            true => Err(self.invalid("read", path, "the server ignores ranges")),
            false => Ok(bytes),
        }
    }

    fn list(&self, folder: Folder) -> Result<Vec<(Id, u64)>, Error> {
        let path = format!("{}/", folder.name());
        let (mut files, mut token) = (Vec::new(), None::<String>);
        for _ in 0..MAX_PAGES {
            let page = self.request("list", &path, |prefix| {
                let mut action = self.bucket.list_objects_v2(self.credentials.as_ref());
                action.with_prefix(prefix);
                if let Some(token) = &token {
                    action.with_continuation_token(token.as_str());
                }
                self.agent
                    .get(action.sign(SIGNATURE_LIFETIME).as_str())
                    .call()
            });
            let page =
                ListObjectsV2::parse_response(&String::from_utf8_lossy(&page?.unwrap_or_default()));
            let page =
                page.map_err(|_| self.invalid("list", &path, "the response is not an S3 listing"))?;
            for object in page.contents {
                if let Some(Ok(id)) = object.key.rsplit('/').next().map(str::parse) {
                    files.push((id, object.size.unwrap_or(u64::MAX)));
                }
            }
            match page.next_continuation_token {
                None => return Ok(files),
                next if next == token => break,
                next => token = next,
            }
        }
        Err(self.invalid("list", &path, "the listing does not end"))
    }

    fn remove(&self, path: &str) -> Result<(), Error> {
        let removed = self.request("remove", path, |key| {
            let url = self
                .bucket
                .delete_object(self.credentials.as_ref(), key)
                .sign(SIGNATURE_LIFETIME);
            self.agent.delete(url.as_str()).call()
        });
        removed.map(drop)
    }
}
