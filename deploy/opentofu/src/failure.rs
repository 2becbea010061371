//! Errors and warnings, as OpenTofu shows them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use godwit_client::{CodedError, ErrorCode};

/// The file name under which manifests are parsed.
pub(crate) const FILE: &str = "stdin";

#[derive(Debug, PartialEq)]
pub(crate) struct Failure {
    pub(crate) message: String,
    pub(crate) detail: String,
    pub(crate) code: ErrorCode,
}

/// The warnings of one call. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<Failure>>>);

impl Failure {
    pub(crate) fn new(message: impl Into<String>, fix: &str) -> Self {
        CodedError::new(ErrorCode::Other, message)
            .with_fix(fix)
            .into()
    }

    pub(crate) fn with_note(mut self, note: &str) -> Self {
        self.detail = format!("{}\n{note}", self.detail).trim().into();
        self
    }
}

impl From<CodedError> for Failure {
    fn from(error: CodedError) -> Self {
        let causes = error
            .causes
            .iter()
            .map(|cause| format!("Cause: {}", plain(cause)));
        let fix = error.fix.as_ref().map(|fix| format!("Fix: {fix}"));
        Self {
            message: plain(&error.message).into(),
            detail: causes.chain(fix).collect::<Vec<_>>().join("\n"),
            code: error.code(),
        }
    }
}

impl From<godwit_client::Error> for Failure {
    fn from(error: godwit_client::Error) -> Self {
        CodedError::from(error).into()
    }
}

impl Warnings {
    pub(crate) fn add(&self, warning: Failure) {
        let mut all = lock(&self.0);
        if !all.contains(&warning) {
            all.push(warning);
        }
    }

    pub(crate) fn say(&self, text: &str) {
        self.add(CodedError::new(ErrorCode::Other, text).into());
    }

    pub(crate) fn take(&self) -> Vec<Failure> {
        std::mem::take(&mut *lock(&self.0))
    }
}

/// A call that has panicked does not fail the others.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The user never sees the manifest, so a line in it means nothing.
fn plain(text: &str) -> &str {
    let placed = text
        .strip_prefix(FILE)
        .and_then(|rest| rest.split_once(": "));
    placed.map_or(text, |(_, rest)| rest)
}
