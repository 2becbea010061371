//! Reads the serial consoles of canaries through the API, for clusters whose logs are on other machines.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use godwit_client::{Channel, Client, Error};
use godwit_proto::api::Guest;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::time::timeout;

use crate::canary::Canaries;
use crate::cluster::Apis;
use crate::host;

const RECONNECT: Duration = Duration::from_millis(200);
/// Canaries print several times a second, so a silent console belongs to a process that the VM has left.
const SILENCE: Duration = Duration::from_secs(2);
const MAX_LINE_BYTES: u64 = 1024;

/// Follows `vm` from process to process, until `canaries` is dropped by everybody else.
pub(crate) fn follow(apis: Arc<Apis>, vm: String, canaries: &Arc<Canaries>) {
    let canaries = Arc::downgrade(canaries);
    thread::spawn(move || {
        while canaries.strong_count() > 0 {
            read(&apis.choose(), &vm, |id, epoch, node, line| {
                let canaries = canaries.upgrade()?;
                canaries.read(id, (epoch, None), node, line);
                Some(())
            });
            thread::sleep(RECONNECT);
        }
    });
}

fn read(api: &Client, vm: &str, take: impl Fn(&str, u64, &str, &str) -> Option<()>) -> Option<()> {
    let show = api.show::<Guest>(vm);
    let before = show.wait().ok()?;
    let epoch = before.epoch?;
    // A new client first gets the recent output, so the boot's lines are not missed.
    let mut console = BufReader::new(api.block_on(api.connect(vm, Channel::Serial)).ok()?);
    // Otherwise it is unknown which process the console belongs to.
    (show.wait().ok()?.epoch == Some(epoch)).then_some(())?;
    loop {
        let mut line = Vec::new();
        let mut limited = (&mut console).take(MAX_LINE_BYTES);
        let read = api.block_on(async {
            Ok::<_, Error>(timeout(SILENCE, limited.read_until(b'\n', &mut line)).await)
        });
        matches!(read, Ok(Ok(Ok(_)))).then_some(())?;
        let line = String::from_utf8_lossy(line.strip_suffix(b"\n")?);
        take(&before.id, epoch, host(&before), &line)?;
    }
}
