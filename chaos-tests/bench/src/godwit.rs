//! The program under measurement.

use std::path::PathBuf;
use std::time::Duration;

use godwit_chaos_tests::nested::external;

use super::BenchError;

/// From nothing to a release build.
const BUILD: Duration = Duration::from_secs(1200);

/// The program that the environment variable `GODWIT_BIN` names, or the one that cargo builds now.
///
/// # Errors
/// When it does not build.
pub fn program() -> Result<PathBuf, BenchError> {
    if let Some(path) = std::env::var_os("GODWIT_BIN") {
        return Ok(PathBuf::from(path));
    }
    let mut build = external::cargo();
    build.args([
        "build",
        "--release",
        "--quiet",
        "--package",
        "godwit-node",
        "--message-format",
        "json",
    ]);
    external::run(&mut build, BUILD)?
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter(|message| message["target"]["name"] == "godwit")
        .find_map(|message| message["executable"].as_str().map(PathBuf::from))
        .ok_or(BenchError::NoProgram)
}
