//! The uploads under way: one for each caller, and a few at most.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use godwit_proto::codes::{CodedError, ErrorCode};

/// The most uploads at a time. Each writes to the same disk.
const MAX_UPLOADS: usize = 4;

/// The callers whose uploads are under way.
#[derive(Clone, Debug, Default)]
pub(super) struct Uploads(Arc<Mutex<BTreeSet<String>>>);

/// An upload that counts until this is dropped.
#[derive(Debug)]
pub(super) struct Upload {
    uploads: Uploads,
    caller: String,
}

impl Uploads {
    /// Begins an upload.
    ///
    /// # Errors
    /// The caller has one under way already, or there are too many.
    pub(super) fn begin(&self, caller: &str) -> Result<Upload, CodedError> {
        let mut callers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let busy = |text: String| {
            let error = CodedError::new(ErrorCode::Busy, text);
            Err(error.with_fix("wait for the upload to finish, or use another node"))
        };
        if callers.contains(caller) {
            return busy(format!(
                "{caller} is already uploading an image to this node"
            ));
        }
        if callers.len() >= MAX_UPLOADS {
            return busy(format!(
                "{MAX_UPLOADS} image uploads to this node are already in progress"
            ));
        }
        callers.insert(caller.into());
        Ok(Upload {
            uploads: self.clone(),
            caller: caller.into(),
        })
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let mut callers = self
            .uploads
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        callers.remove(&self.caller);
    }
}
