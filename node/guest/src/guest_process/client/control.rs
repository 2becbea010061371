//! The requests that change a running VM.

use std::fs::File;
use std::time::Duration;

use godwit_proto::id::MigrationId;
use godwit_proto::process::{
    Control, HardwareStatus, MigrateRequest, Request, Response, StandbyRequest,
};

use super::{ANSWER_TIME, Client, ClientError, expect_ok, wrong_answer};

impl Client {
    /// Sends a request whose response is `Ok`.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn control(&mut self, control: Control) -> Result<(), ClientError> {
        self.done("control", &Request::Control(Box::new(control)))
    }

    /// Sends a request to a primary or a standby. The result shows in its status.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn standby(&mut self, request: StandbyRequest) -> Result<(), ClientError> {
        match self.request(&Request::Standby(Box::new(request)))? {
            Response::Ok | Response::Awaiting { .. } => Ok(()),
            _ => Err(wrong_answer("standby")),
        }
    }

    /// Sends [`Request::CopyMemory`], and waits for as long as the request's timeout allows the copy to take.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn copy_memory(
        &mut self,
        id: MigrationId,
        request: MigrateRequest,
    ) -> Result<(), ClientError> {
        let limit = ANSWER_TIME + Duration::from_millis(request.terms.timeout_ms.unwrap_or(0));
        let request = Request::CopyMemory(Box::new((id, request)));
        expect_ok("copy-memory", &self.request_within(&request, None, limit)?)
    }

    /// Sends a [`Control::Plug`] with its files.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn plug(&mut self, plug: Control, files: &[File]) -> Result<(), ClientError> {
        self.request_with_files(&Request::Control(Box::new(plug)), files.iter())
            .map(drop)
    }

    /// Sends a request whose response is the VM's hardware.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn hardware(&mut self, control: Control) -> Result<HardwareStatus, ClientError> {
        let status = match self.request(&Request::Control(Box::new(control)))? {
            Response::Json(text) => serde_json::from_str(&text).ok(),
            _ => None,
        };
        status.ok_or(wrong_answer("control"))
    }
}
