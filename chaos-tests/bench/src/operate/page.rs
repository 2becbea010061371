//! The dashboard in a browser: `chaos-tests/dashboard/paint.mjs`, which needs what docs/TESTING.md says.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use godwit_chaos_tests::nested::external;
use serde_json::Value;

use super::super::godwit;
use super::super::{Aim, Bench, BenchError, Row, Samples, failed};

const LIMIT: Duration = Duration::from_secs(300);

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dashboard/paint.mjs");
    let mut node = Command::new("node");
    node.arg(script).arg(bench.repeats(5, 20).to_string());
    let said = external::run(node.env("GODWIT_BIN", godwit::program()?), LIMIT)?;
    let (mut paint, mut live, mut bytes) = (Samples::new(), Samples::new(), Samples::new());
    for line in said.lines() {
        let visit: Value = serde_json::from_str(line)
            .map_err(|error| failed("read the browser's measurements")(error.into()))?;
        paint.extend(visit["paint_ms"].as_f64());
        live.extend(visit["live_ms"].as_f64());
        bytes.extend(visit["bytes"].as_f64().map(|bytes| bytes / 1024.0));
    }
    let what = |figure| format!("first dashboard load, {figure}");
    Ok(vec![
        Row::new(what("first paint"), "ms", &paint, Aim::AtMost(300.0)),
        Row::new(what("cluster visible"), "ms", &live, Aim::Nothing),
        Row::new(what("transferred"), "KiB", &bytes, Aim::AtMost(200.0)),
    ])
}
