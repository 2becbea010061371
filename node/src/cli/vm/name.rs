//! The argument that selects one VM.

use clap::Args;
use godwit_proto::api::Guest;
use godwit_proto::codes::CodedError;

use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;

// No doc comment, which would replace the description of a deferred command.
#[derive(Args, Clone, Debug)]
pub(super) struct Name {
    /// VM name or ID
    #[arg(value_name = "VM")]
    pub(super) name: String,
}

impl Name {
    /// The name or ID of the VM that is meant, which may have been given as a prefix.
    pub(super) fn find(&self, session: &Session, purpose: Purpose) -> Result<String, CodedError> {
        session.find::<Guest>(&self.name, purpose)
    }

    pub(super) fn lookup(&self, session: &Session, purpose: Purpose) -> Result<Guest, CodedError> {
        session.lookup(&self.name, purpose)
    }
}
