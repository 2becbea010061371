//! A repository in an S3 bucket. Credentials are always given: no file or metadata service is searched for them.

mod response;
mod retry;

use std::cell::Cell;
use std::io::Read;
use std::ops::Range;
use std::time::Duration;

use data_encoding::BASE64;
use godwit_tls::{Verifier, http_agent};
use md5::{Digest, Md5};
use rusty_s3::{Bucket, S3Action, UrlStyle};
use ureq::http::Response;
use ureq::{Agent, Body};

use self::response::{Page, interpret};
pub use self::retry::Retries;
use self::retry::{Attempt, Session};
use super::{Folder, Location, MAX_FILE_BYTES, Store};
use crate::{Error, Id};

const DEFAULT_REGION: &str = "us-east-1";
const SIGNATURE_LIFETIME: Duration = Duration::from_mins(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may be silent. A slow one has [`REQUEST_TIMEOUT`] for a pack, which needs 10 KB/s.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_mins(30);
/// At 1,000 packs per page, this is 1.5 PiB.
const MAX_PAGES: usize = 100_000;

pub(super) struct S3 {
    agent: Agent,
    bucket: Bucket,
    session: Session,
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
        Ok(Self {
            agent: agent(!endpoint.starts_with("http:")),
            bucket: bucket.ok_or_else(|| Error::Location(invalid.into()))?,
            session: Session::new(location),
            prefix: parts.iter().flat_map(|part| [*part, "/"]).collect(),
        })
    }

    /// Sends a request until the server is neither busy nor unreachable. `None` if the object does not exist.
    fn request(
        &self,
        operation: &'static str,
        path: &str,
        send: impl Fn(&str, &Attempt) -> Result<Response<Body>, ureq::Error>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let key = format!("{}{path}", self.prefix);
        let result = self.session.repeat(|attempt| {
            let (head, body) = send(&key, attempt)?.into_parts();
            let mut bytes = Vec::new();
            body.into_reader()
                .take(MAX_FILE_BYTES)
                .read_to_end(&mut bytes)
                .map_err(ureq::Error::from)?;
            interpret(head.status.as_u16(), &head.headers, bytes)
        });
        result.map_err(|failure| Error::S3 {
            operation,
            path: format!("s3://{}/{key}", self.bucket.name()),
            status: failure.status,
            reason: failure.reason,
        })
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
    let roots = (!uses_tls).then(Vec::new);
    let config = Agent::config_builder()
        .http_status_as_error(false)
        // A redirect could lead the node to any address.
        .max_redirects(0)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(STALL_TIMEOUT))
        .timeout_per_write(Some(STALL_TIMEOUT))
        .timeout_global(Some(REQUEST_TIMEOUT))
        .build();
    http_agent(config, Verifier::new(roots))
}

impl Store for S3 {
    fn create(&self) -> Result<(), Error> {
        Ok(())
    }

    fn put(&self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        // Object Lock requires a checksum, and this is the one that all services know.
        let checksum = BASE64.encode(&Md5::digest(bytes));
        let was_repeated = Cell::new(false);
        let stored = self.request("write", path, |key, attempt| {
            let mut action = self.bucket.put_object(attempt.credentials.as_ref(), key);
            action
                .headers_mut()
                .insert("content-md5", checksum.as_str());
            let mut request = self.agent.put(action.sign(SIGNATURE_LIFETIME).as_str());
            // A server that rejects an upload closes the connection, and its reason is lost unless we wait for it.
            if attempt.is_repeated && !bytes.is_empty() {
                was_repeated.set(true);
                request = request.header("expect", "100-continue");
            }
            request.header("content-md5", checksum.as_str()).send(bytes)
        });
        match stored {
            // Only the response to an earlier attempt was lost, and the bucket does not allow overwriting.
            Err(Error::S3 {
                status: Some(403), ..
            }) if was_repeated.get() && self.get(path, None).is_ok_and(|found| found == bytes) => {
                Ok(())
            }
            stored => stored?
                .map(drop)
                .ok_or_else(|| self.invalid("write", path, "HTTP 404")),
        }
    }

    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, Error> {
        let found = self.request("read", path, |key, attempt| {
            let url = self
                .bucket
                .get_object(attempt.credentials.as_ref(), key)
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
            let page = self.request("list", &path, |prefix, attempt| {
                // A listing is a GET of the bucket itself.
                let mut action = self.bucket.get_object(attempt.credentials.as_ref(), "");
                let query = action.query_mut();
                query.insert("list-type", "2");
                query.insert("encoding-type", "url");
                query.insert("prefix", prefix);
                if let Some(token) = &token {
                    query.insert("continuation-token", token.as_str());
                }
                self.agent
                    .get(action.sign(SIGNATURE_LIFETIME).as_str())
                    .call()
            });
            let page = Page::parse(&page?.unwrap_or_default(), folder)
                .map_err(|reason| self.invalid("list", &path, reason))?;
            files.extend(page.files);
            match page.next {
                None => return Ok(files),
                next if next == token => break,
                next => token = next,
            }
        }
        Err(self.invalid("list", &path, "the listing does not end"))
    }

    fn remove(&self, path: &str) -> Result<(), Error> {
        let removed = self.request("remove", path, |key, attempt| {
            let url = self
                .bucket
                .delete_object(attempt.credentials.as_ref(), key)
                .sign(SIGNATURE_LIFETIME);
            self.agent.delete(url.as_str()).call()
        });
        removed.map(drop)
    }
}
