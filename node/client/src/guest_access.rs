//! Commands, files and credentials in a guest, and rescue boots.

use std::io::{Read, Write};
use std::time::Duration;

use godwit_proto::api::{
    AddGuestSshKeys, ExecInGuest, ExecResult, Guest, GuestFile, GuestUser, RescueGuest, SerialLog,
    SetGuestPassword, Written,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use http_body_util::BodyExt;
use hyper::Method;
use tokio::time::timeout;

use crate::error::SendError;
use crate::{Call, Client, Error};

/// Longer than a node waits for a guest agent, with all its attempts.
const AGENT_TIMEOUT: Duration = Duration::from_secs(180);

/// Where a file goes in a guest.
#[derive(Clone, Copy, Debug)]
pub struct GuestPath<'a> {
    /// The absolute path of the file, or of its directory.
    pub path: &'a str,
    /// Its name if `path` is a directory.
    pub name: &'a str,
    /// Its permissions if it is new.
    pub mode: u32,
}

impl Client {
    /// Runs a command through a VM's guest agent, in one attempt.
    pub fn exec_in_guest(&self, guest: &str, request: &ExecInGuest) -> Call<ExecResult> {
        let seconds = request
            .timeout_seconds
            .unwrap_or(ExecInGuest::DEFAULT_TIMEOUT_SECONDS);
        let client = self
            .without_retries()
            .with_timeout(AGENT_TIMEOUT + Duration::from_secs(seconds.into()));
        client.post::<Guest, _>(guest, "exec", request)
    }

    /// Sets a user's password through a VM's guest agent.
    pub fn set_guest_password(&self, guest: &str, request: &SetGuestPassword) -> Call<GuestUser> {
        self.with_timeout(AGENT_TIMEOUT)
            .put::<Guest, _>(guest, "password", request)
    }

    /// Authorizes SSH keys for a user through a VM's guest agent.
    pub fn add_guest_ssh_keys(&self, guest: &str, request: &AddGuestSshKeys) -> Call<GuestUser> {
        self.with_timeout(AGENT_TIMEOUT)
            .post::<Guest, _>(guest, "ssh-keys", request)
    }

    /// Makes a stopped VM boot an ISO image at its next start.
    pub fn rescue_guest(&self, guest: &str, request: &RescueGuest) -> Call<Written<Guest>> {
        self.post::<Guest, _>(guest, "rescue", request)
    }

    /// Cancels the rescue boot of a VM that has not started.
    pub fn cancel_rescue(&self, guest: &str) -> Call<Written<Guest>> {
        self.action::<Guest, _>(Method::DELETE, guest, "rescue")
    }

    /// Reads the end of a VM's serial log from before its last start or migration.
    pub fn previous_serial_log(&self, guest: &str) -> Call<SerialLog> {
        self.serial_log(guest, None).flag("previous", true)
    }

    /// Copies a file of a guest to `to`, and returns its size.
    ///
    /// # Errors
    /// The file cannot be read, or `to` cannot be written. `to` may have a part of the file then.
    pub async fn read_guest_file(
        &self,
        guest: &str,
        path: &str,
        to: &mut impl Write,
    ) -> Result<u64, Error> {
        let call = self
            .action::<Guest, ()>(Method::GET, guest, "file")
            .param("path", Some(path));
        let response = timeout(AGENT_TIMEOUT, self.send_once(call.request()?)).await;
        let response = response.map_err(|_| SendError::TimedOut)??;
        if !response.status().is_success() {
            return Err(Error::from_response(response).await);
        }
        let (mut body, mut size) = (response.into_body(), 0);
        loop {
            let bytes = match timeout(AGENT_TIMEOUT, body.frame()).await {
                Ok(None) => return Ok(size),
                Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
                _ => {
                    let text = format!("the copy was interrupted after {size} bytes");
                    let fix = "the file was truncated, the VM or its agent has stopped, or your roles have changed; the log of the API's node says which";
                    return Err(Error::not_sent(
                        CodedError::new(ErrorCode::WrongState, text).with_fix(fix),
                    ));
                }
            };
            to.write_all(&bytes).map_err(|error| {
                Error::not_sent(CodedError::new(
                    ErrorCode::Disk,
                    format!("cannot write the copy: {error}"),
                ))
            })?;
            size += bytes.len() as u64;
        }
    }

    /// Copies `size_bytes` of `content` into a guest, in one attempt and without a timeout.
    ///
    /// # Errors
    /// The file cannot be written, or `content` is shorter. The guest's file is unchanged then.
    pub async fn write_guest_file(
        &self,
        guest: &str,
        to: GuestPath<'_>,
        content: impl Read + Send + 'static,
        size_bytes: u64,
    ) -> Result<GuestFile, Error> {
        let call = self
            .action::<Guest, ()>(Method::PUT, guest, "file")
            .param("path", Some(to.path))
            .param("name", Some(to.name))
            .param("mode", Some(format!("{:o}", to.mode)));
        self.upload(&call, size_bytes, content, |_| {}).await
    }
}
