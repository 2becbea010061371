//! HTTP downloads that retry and resume.

use std::fs::File;
use std::io::{self, Read, Write};
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_tls::{Verifier, http_agent};
use ureq::http::Response;
use ureq::{Agent, Body};
use url::{Host, Url};

const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// The pauses between attempts that get no further.
const BACKOFF_MS: [u64; 4] = [100, 500, 2000, 5000];
const MAX_TEXT_BYTES: u64 = 1 << 20;
const BUFFER_BYTES: usize = 256 << 10;
/// The code of failures that a later attempt may not have.
pub(super) const TRANSIENT: ErrorCode = ErrorCode::Busy;

/// Gets the bytes in the file, and the total if the server reports one. An error stops the download.
type Progress<'a> = &'a dyn Fn(u64, Option<u64>) -> Result<(), CodedError>;

/// A file on a web server.
pub(super) struct Download {
    agent: Agent,
    url: Url,
}

impl Download {
    /// `None` unless this is an HTTP or HTTPS URL.
    pub(super) fn new(url: &str) -> Option<Self> {
        let url = Url::parse(url)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"))?;
        let is_local = match url.host()? {
            Host::Domain(name) => name == "localhost",
            Host::Ipv4(address) => address.is_loopback(),
            Host::Ipv6(address) => address.is_loopback(),
        };
        let config = Agent::config_builder()
            .proxy(ureq::Proxy::try_from_env().filter(|_| !is_local))
            .user_agent("godwit")
            .http_status_as_error(false)
            // Only TLS authenticates a checksum file, so a redirect must not drop it.
            .https_only(url.scheme() == "https")
            .max_redirects(10)
            .timeout_resolve(Some(IO_TIMEOUT))
            .timeout_connect(Some(IO_TIMEOUT))
            .timeout_recv_response(Some(IO_TIMEOUT))
            .timeout_per_read(Some(IO_TIMEOUT))
            .build();
        let agent = http_agent(config, Verifier::new(None));
        Some(Self { agent, url })
    }

    /// The URL without the parts that may have credentials.
    pub(super) fn location(&self) -> String {
        self.url.origin().ascii_serialization() + self.url.path()
    }

    /// The URL's path, with its escapes.
    pub(super) fn path(&self) -> &str {
        self.url.path()
    }

    /// Downloads a small text file, in whatever encoding it has.
    pub(super) fn text(&self, progress: Progress<'_>) -> Result<Vec<u8>, CodedError> {
        let mut text = Vec::new();
        retry(&|| 0, &mut || {
            progress(0, None)?;
            text.clear();
            let mut body = self
                .request(0)?
                .into_body()
                .into_reader()
                .take(MAX_TEXT_BYTES);
            body.read_to_end(&mut text)
                .map(drop)
                .map_err(|error| self.interrupted(&error.to_string()))
        })?;
        Ok(text)
    }

    /// Appends what `file` lacks. The caller verifies the result, so the server's claims about ranges are not trusted.
    pub(super) fn complete(&self, file: &File, progress: Progress<'_>) -> Result<(), CodedError> {
        let length = || file.metadata().map_or(0, |found| found.len());
        retry(&length, &mut || self.append(file, length(), progress))
    }

    fn append(
        &self,
        mut file: &File,
        mut done: u64,
        progress: Progress<'_>,
    ) -> Result<(), CodedError> {
        progress(done, None)?;
        let response = self.request(done)?;
        let total = match response.status().as_u16() {
            // Nothing follows what the file has.
            416 => return Ok(()),
            // `bytes FIRST-LAST/TOTAL`, RFC 9110, section 14.4.
            206 => response
                .headers()
                .get("content-range")
                .and_then(|range| range.to_str().ok()?.rsplit('/').next()?.parse::<u64>().ok()),
            _ => {
                file.set_len(0).map_err(|error| unwritable(&error))?;
                done = 0;
                response.body().content_length()
            }
        };
        let (mut body, mut buffer) = (response.into_body().into_reader(), vec![0; BUFFER_BYTES]);
        loop {
            progress(done, total)?;
            match body.read(&mut buffer) {
                Ok(0) if total.is_none_or(|total| done >= total) => return Ok(()),
                Ok(0) => return Err(self.interrupted("the response is truncated")),
                Ok(count) => {
                    file.write_all(&buffer[..count])
                        .map_err(|error| unwritable(&error))?;
                    done += count as u64;
                }
                Err(error) => return Err(self.interrupted(&format!("{error} after {done} bytes"))),
            }
        }
    }

    fn request(&self, from: u64) -> Result<Response<Body>, CodedError> {
        let mut request = self.agent.get(self.url.as_str());
        if from > 0 {
            request = request.header("range", format!("bytes={from}-"));
        }
        let rejected = |code, why: &str| {
            self.failure(code, why)
                .with_fix("check the URL or the image mirror")
        };
        let response = request.call().map_err(|error| match error {
            ureq::Error::RequireHttpsOnly(_) => rejected(
                ErrorCode::RequestInvalid,
                "the server redirects from HTTPS to HTTP",
            ),
            ureq::Error::TooManyRedirects => {
                rejected(ErrorCode::RequestInvalid, "too many redirects")
            }
            ureq::Error::Io(error) => self.interrupted(&error.to_string()),
            other => self.interrupted(&other.to_string()),
        })?;
        let why = format!("the server responded with {}", response.status());
        match response.status().as_u16() {
            200 => Ok(response),
            206 | 416 if from > 0 => Ok(response),
            408 | 429 | 500.. => Err(self.interrupted(&why)),
            404 | 410 => Err(rejected(ErrorCode::NotFound, &why)),
            _ => Err(rejected(ErrorCode::RequestInvalid, &why)),
        }
    }

    fn interrupted(&self, why: &str) -> CodedError {
        self.failure(TRANSIENT, why)
            .with_fix("check the node's network access, CA certificates and HTTPS_PROXY; then pull again to resume")
    }

    fn failure(&self, code: ErrorCode, why: &str) -> CodedError {
        CodedError::new(code, format!("cannot download {}: {why}", self.location()))
    }
}

/// Repeats `attempt` as long as `length` reaches new highs, and a few times more.
fn retry(
    length: &dyn Fn() -> u64,
    attempt: &mut dyn FnMut() -> Result<(), CodedError>,
) -> Result<(), CodedError> {
    let (mut longest, mut pauses) = (length(), BACKOFF_MS.into_iter());
    loop {
        let error = match attempt() {
            Err(error) if error.code() == TRANSIENT => error,
            result => return result,
        };
        if length() > longest {
            (longest, pauses) = (length(), BACKOFF_MS.into_iter());
        }
        std::thread::sleep(Duration::from_millis(pauses.next().ok_or(error)?));
    }
}

pub(super) fn unwritable(error: &io::Error) -> CodedError {
    let text = format!("cannot store the download: {error}");
    CodedError::new(ErrorCode::Disk, text)
        .with_fix("check that the node's data directory is writable and has free space")
}
