//! Errors.

use serde::{Deserialize, Serialize};

use crate::codes::CodedError;

/// An error: what failed, why, and how to fix it. This is the body of every error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Failure {
    /// The error code. A command that fails with this error uses it as its exit code.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Code"))]
    pub code: u8,
    /// The name of the error code.
    pub name: String,
    /// The operation that failed.
    pub message: String,
    /// The chain of causes, starting with the immediate cause.
    pub causes: Vec<String>,
    /// Advice on how to fix the problem.
    pub fix: Option<String>,
}

impl From<&CodedError> for Failure {
    fn from(error: &CodedError) -> Self {
        Self {
            code: error.exit_code(),
            name: format!("{:?}", error.code()),
            message: error.message.clone(),
            causes: error.causes.clone(),
            fix: error.fix.clone(),
        }
    }
}

impl From<Failure> for CodedError {
    fn from(failure: Failure) -> Self {
        let mut error = Self::new(crate::codes::ErrorCode::Other, failure.message);
        error.causes = failure.causes;
        error.fix = failure.fix;
        error.with_number(failure.code)
    }
}
