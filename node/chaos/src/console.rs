//! Reads the serial consoles of canaries through the API, for clusters whose logs are on other machines.

use std::io::{BufRead, BufReader, Read};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use godwit_lab::api::Api;

use crate::canary::Canaries;
use crate::text;
use crate::workload::path;

const RECONNECT: Duration = Duration::from_millis(200);
/// Canaries print several times a second, so a silent console belongs to a process that the VM has left.
const SILENCE: Duration = Duration::from_secs(2);
const MAX_LINE_BYTES: u64 = 1024;

/// Follows `vm` from process to process, until `canaries` is dropped by everybody else.
pub(crate) fn follow(api: Api, vm: String, canaries: &Arc<Canaries>) {
    let canaries = Arc::downgrade(canaries);
    thread::spawn(move || {
        while canaries.strong_count() > 0 {
            read(&api, &vm, |id, epoch, node, line| {
                let canaries = canaries.upgrade()?;
                canaries.read(id, (epoch, None), node, line);
                Some(())
            });
            thread::sleep(RECONNECT);
        }
    });
}

fn read(api: &Api, vm: &str, take: impl Fn(&str, u64, &str, &str) -> Option<()>) -> Option<()> {
    let before = api.get(&path(vm)).ok()?;
    let epoch = before["epoch"].as_u64()?;
    // A new client first gets the recent output, so the boot's lines are not missed.
    let mut console = BufReader::new(api.console(vm, SILENCE).ok()?);
    // Otherwise it is unknown which process the console belongs to.
    (api.get(&path(vm)).ok()?["epoch"] == epoch).then_some(())?;
    loop {
        let mut line = Vec::new();
        let mut limited = console.by_ref().take(MAX_LINE_BYTES);
        limited.read_until(b'\n', &mut line).ok()?;
        let line = String::from_utf8_lossy(line.strip_suffix(b"\n")?);
        take(
            text(&before["id"]),
            epoch,
            text(&before["node"]["name"]),
            &line,
        )?;
    }
}
