//! Lightly loaded VMs with local disks leave a node over a link of 1 Gb/s, with and without `--prepare`, in turns.
//!
//! Memory and disks are random data. Each guest rewrites 20 pages and 10 flushed blocks per second, and the prepared drain
//! begins 30 s after its preparation is complete.

use std::fs::File;
use std::io::{self, Read};
use std::time::{Duration, Instant};

use super::super::nodes::{Cluster, LONG, SHORT};
use super::super::{Aim, Bench, BenchError, Row, Samples, failed, rounds};
use super::drain::{SHAPE, items};

const GUESTS: usize = 6;
const WRITTEN: u64 = 384 << 20;
const DISK_BYTES: u64 = 512 << 20;
const AGE: Duration = Duration::from_secs(30);

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let cluster = Cluster::on(bench, "auto")?;
    // The way back is not measured.
    cluster.nodes[0].shape("wan", SHAPE)?;
    cluster.godwit(&["cluster", "settings", "--cpu-overcommit", "16"], SHORT)?;
    fill(&cluster, bench)?;
    let [mut times, mut bytes] = [
        [Samples::new(), Samples::new()],
        [Samples::new(), Samples::new()],
    ];
    rounds(bench.turns(5), LONG * 4, || {
        for is_prepared in [false, true] {
            if is_prepared {
                cluster.godwit(
                    &["node", "drain", "a", "--prepare", "--bandwidth", "1G"],
                    LONG,
                )?;
                std::thread::sleep(AGE);
            }
            let before = cluster.nodes[0].shaped_bytes("wan")?;
            let began = Instant::now();
            cluster.godwit(&["node", "drain", "a", "--retain", "0"], LONG)?;
            let took = began.elapsed().as_secs_f64();
            let sent = (cluster.nodes[0].shaped_bytes("wan")? - before) as f64 / 1e6;
            eprintln!("bench: {sent:.0} MB in {took:.1} s");
            times[usize::from(is_prepared)].push(took);
            bytes[usize::from(is_prepared)].push(sent);
            cluster.godwit(&["node", "restore", "a"], LONG)?;
            cluster.until("b has deleted its copies", |cluster| {
                let volumes = cluster.godwit(&["volume", "list"], SHORT).ok()?;
                let is_single = |volume: &serde_json::Value| {
                    volume["replication"]["replicas"]
                        .as_array()
                        .is_none_or(|all| all.len() == 1)
                };
                items(&volumes).iter().all(is_single).then_some(())
            })?;
        }
        Ok(())
    })?;
    let what = format!("prepared drain of {GUESTS} VMs over 1 Gb/s");
    Ok(vec![
        Row::new(
            format!("{what}, time"),
            "s",
            &times[1],
            Aim::AtMostOfPeer(0.1),
        )
        .beside("unprepared", &times[0]),
        Row::new("same drain, wire bytes", "MB", &bytes[1], Aim::Nothing)
            .beside("unprepared", &bytes[0]),
    ])
}

fn fill(cluster: &Cluster, bench: &Bench) -> Result<(), BenchError> {
    let path = bench.file("random.raw");
    let write = || {
        io::copy(
            &mut File::open("/dev/urandom")?.take(DISK_BYTES),
            &mut File::create(&path)?,
        )
    };
    write().map_err(failed("write a disk of random data"))?;
    let words = format!(
        "heartbeat=1000 tick=50000 every=1000 dirty={WRITTEN},entropy:100,rate:20 blk=rate:10,flush:1"
    );
    let names = Vec::from_iter((0..GUESTS).map(|number| format!("guest-{number}")));
    for name in &names {
        let from = path.to_string_lossy();
        cluster.godwit(
            &["volume", "create", name, "--from", &from, "--node", "a"],
            LONG,
        )?;
        let create = [
            "vm", "create", name, "--memory", "512M", "--node", "a", "--disk", name,
        ];
        cluster.godwit(&[&create[..], &["--cmdline", &words]].concat(), SHORT)?;
    }
    cluster.until("all guests have written their memory", |cluster| {
        let is_full = |name: &String| {
            let guest = cluster.godwit(&["vm", "show", name], SHORT);
            guest.is_ok_and(|guest| guest["usage"]["resident_bytes"].as_u64() >= Some(WRITTEN))
        };
        names.iter().all(is_full).then_some(())
    })
}
