//! The requests that change a running VM.

use std::fs::File;

use godwit_proto::process::{Control, HardwareStatus, Request, Response, StandbyRequest};

use super::{Client, ClientError, wrong_answer};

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
