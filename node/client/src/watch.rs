//! Responses that stream one JSON document per line.

use std::marker::PhantomData;
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use crate::error::SendError;
use crate::{Call, Error};

const MAX_LINE_BYTES: usize = 1 << 20;

/// A stream of `T`, which connects when its first line is requested and ends after an error. Async code calls
/// [`next_line`](Self::next_line); blocking code iterates.
#[derive(Debug)]
#[must_use = "a watch does nothing until it is read"]
pub struct Watch<T> {
    call: Call<()>,
    /// Whether it is an error for the stream to end.
    is_endless: bool,
    idle_timeout: Duration,
    body: Option<Incoming>,
    buffer: Vec<u8>,
    has_ended: bool,
    line: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Watch<T> {
    pub(crate) fn new(call: Call<()>, is_endless: bool) -> Self {
        Self {
            call: call.flag("watch", true),
            is_endless,
            idle_timeout: Duration::MAX,
            body: None,
            buffer: Vec::new(),
            has_ended: false,
            line: PhantomData,
        }
    }

    /// As [`Call::stale`].
    pub fn stale(mut self, stale: bool) -> Self {
        self.call = self.call.stale(stale);
        self
    }

    /// Fails if the daemon sends nothing for this long. By default, there is no limit.
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.idle_timeout = timeout;
        self
    }

    /// Returns the lines as JSON.
    pub fn raw(self) -> Watch<Value> {
        Watch {
            call: self.call,
            is_endless: self.is_endless,
            idle_timeout: self.idle_timeout,
            body: self.body,
            buffer: self.buffer,
            has_ended: self.has_ended,
            line: PhantomData,
        }
    }

    /// The next line, or `None` at the end.
    ///
    /// # Errors
    /// The request is rejected, or the stream is interrupted.
    pub async fn next_line(&mut self) -> Result<Option<T>, Error> {
        if self.has_ended {
            return Ok(None);
        }
        let line = self.read().await;
        self.has_ended = !matches!(line, Ok(Some(_)));
        line
    }

    /// Blocks for the next line, but at most for `limit`. `None` after that time, or at the end.
    ///
    /// # Errors
    /// The request is rejected, or the stream is interrupted.
    pub fn next_within(&mut self, limit: Duration) -> Result<Option<T>, Error> {
        let client = self.call.client().clone();
        client.block_on(async { timeout(limit, self.next_line()).await.unwrap_or(Ok(None)) })
    }

    async fn read(&mut self) -> Result<Option<T>, Error> {
        let body = match &mut self.body {
            Some(body) => body,
            unopened => unopened.insert(open(&self.call).await?),
        };
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = serde_json::from_slice(&self.buffer[..end]).map_err(SendError::Parse)?;
                self.buffer.drain(..=end);
                return Ok(Some(line));
            }
            if self.buffer.len() > MAX_LINE_BYTES {
                let message = "the daemon sent a line that is too long";
                return Err(Error::unknown(CodedError::new(
                    ErrorCode::PeerProtocol,
                    message,
                )));
            }
            let frame = timeout(self.idle_timeout, body.frame()).await;
            match frame.map_err(|_| SendError::TimedOut)? {
                Some(frame) => {
                    let data = frame.map_err(SendError::ConnectionLost)?.into_data();
                    self.buffer.extend_from_slice(&data.unwrap_or_default());
                }
                None if self.is_endless => {
                    let message = "the daemon closed the watch stream";
                    let error = CodedError::new(ErrorCode::NoDaemon, message);
                    return Err(Error::unknown(error.with_fix("run the command again")));
                }
                None => return Ok(None),
            }
        }
    }
}

async fn open(call: &Call<()>) -> Result<Incoming, Error> {
    let response = timeout(
        call.client().timeout,
        call.client().send_once(call.request()?),
    )
    .await;
    let response = response.map_err(|_| SendError::TimedOut)??;
    match response.status().is_success() {
        true => Ok(response.into_body()),
        false => Err(Error::from_response(response).await),
    }
}

impl<T: DeserializeOwned> Iterator for Watch<T> {
    type Item = Result<T, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let client = self.call.client().clone();
        client.block_on(self.next_line()).transpose()
    }
}
