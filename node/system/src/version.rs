//! The version of the running binary.
//!
//! The binary supplies its commit at run time, so that a new commit does not rebuild the libraries.

use std::sync::OnceLock;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

static WITH_COMMIT: OnceLock<String> = OnceLock::new();

/// Records the commit that the binary was built from, if it is known. Call it once, at the start of `main`.
pub fn set_commit(commit: Option<&str>) {
    if let Some(commit) = commit {
        WITH_COMMIT.get_or_init(|| format!("{RELEASE}+{commit}"));
    }
}

/// The release number, with the commit as SemVer build metadata if it is known: `0.2.0+1a2b3c4d`.
#[must_use]
pub fn current() -> &'static str {
    WITH_COMMIT.get().map_or(RELEASE, String::as_str)
}
