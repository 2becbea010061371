//! Errors that many commands build in the same way.

use godwit_proto::codes::{CodedError, ErrorCode};

/// A mistake in the command line, and how to correct it.
pub(crate) fn usage(text: impl Into<String>, fix: impl Into<String>) -> CodedError {
    CodedError::new(ErrorCode::Usage, text).with_fix(fix)
}

/// Puts `context` before the message. Unlike [`CodedError::causing`], it adds no cause.
pub(crate) fn prefixed(context: &str, mut error: CodedError) -> CodedError {
    error.message = format!("{context}: {}", error.message);
    error
}
