//! Many clients that watch one node: half of them its events and changes, half what everything uses, as a page of the
//! dashboard does.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use godwit_client::{Error, Watch};
use godwit_proto::api::Cordon;
use serde_json::Value;
use tokio::task::JoinSet;

use super::super::control::nodes::{Leases, Nodes};
use super::super::control::process::{busy, resident_mib};
use super::super::control::system;
use super::super::godwit;
use super::super::{Aim, Bench, BenchError, Row, Samples};

const WATCHERS: usize = 1000;
/// For how long they watch, while something changes.
const WATCHED: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(50);

/// Reads a watch until it fails. `served` counts the watches that have received a line.
async fn read(mut watch: Watch<Value>, served: Arc<AtomicUsize>) -> Result<(), Error> {
    watch.next_line().await?;
    served.fetch_add(1, Ordering::Relaxed);
    while watch.next_line().await?.is_some() {}
    Ok(())
}

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let nodes = Nodes::start(&godwit::program()?, 1, Leases::Default)?;
    let gone = || ended("the daemon has exited");
    let daemon = nodes.daemon(0).ok_or_else(gone)?;
    let (mut memory, mut share) = (Samples::new(), Samples::new());
    let before = resident_mib(daemon)?;
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build();
    let runtime = runtime.map_err(system("start a runtime"))?;
    let (client, served) = (nodes.client(0), Arc::new(AtomicUsize::new(0)));
    let mut watchers = JoinSet::new();
    for number in 0..WATCHERS {
        let watch = match number % 2 {
            0 => client.watch_events(None, true).raw(),
            _ => client.watch_usage().raw(),
        };
        watchers.spawn_on(read(watch, served.clone()), runtime.handle());
    }
    for _ in 0..bench.repeats(1, 4) {
        let (began, spent) = (Instant::now(), busy(daemon)?);
        let mut turn = 0;
        while began.elapsed() < WATCHED {
            let change = match turn % 2 {
                0 => client.cordon_node("node-0", &Cordon::default()),
                _ => client.uncordon_node("node-0"),
            };
            change.idempotency_key(None).wait()?;
            turn += 1;
            if let Some(result) = watchers.try_join_next() {
                return Err(ended(&format!("a watch closed early: {result:?}")));
            }
            sleep(PAUSE);
        }
        let spent = (busy(daemon)? - spent).as_secs_f64();
        share.push(spent * 100.0 / began.elapsed().as_secs_f64());
        memory.push(resident_mib(daemon)? - before);
        if served.load(Ordering::Relaxed) < WATCHERS {
            return Err(ended("a watcher received no events"));
        }
    }
    let what = format!("{WATCHERS} watchers on one node, memory");
    Ok(vec![
        Row::new(what, "MiB", &memory, Aim::AtMost(50.0)),
        Row::new(
            "same watchers, CPU usage at about 15 changes/s",
            "% of a core",
            &share,
            Aim::Nothing,
        ),
    ])
}

fn ended(said: &str) -> BenchError {
    BenchError::NotSeen {
        program: "godwit node".into(),
        expected: format!("{WATCHERS} watches"),
        said: said.into(),
    }
}
