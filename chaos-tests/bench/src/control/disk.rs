//! What one `fdatasync` takes here.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Barrier;
use std::time::Instant;

use crate::{BenchError, Samples, failed};

/// Bytes that are appended each time: about an entry of the log.
const BYTES: [u8; 512] = [0x5a; 512];

/// Microseconds of appending to a file and syncing it, `count` times.
pub(super) fn sync(folder: &Path, count: usize) -> Result<Samples, BenchError> {
    let path = folder.join("fdatasync");
    let mut file = File::create(&path).map_err(failed("create a file"))?;
    let mut times = Samples::new();
    for _ in 0..count {
        let begin = Instant::now();
        file.write_all(&BYTES).map_err(failed("write a file"))?;
        file.sync_data().map_err(failed("sync a file"))?;
        times.push(begin.elapsed().as_secs_f64() * 1e6);
    }
    std::fs::remove_file(&path).map_err(failed("remove a file"))?;
    Ok(times)
}

/// Microseconds until two of three threads have written and synced a file each, when all begin at once; `count` times. That is
/// the least that a commit of three voters on one disk takes. The files have their length already, as a log's have.
pub(super) fn majority(folder: &Path, count: usize) -> Result<Samples, BenchError> {
    let together = Barrier::new(3);
    let files = [(); 3].map(|()| {
        let mut file = tempfile::tempfile_in(folder)?;
        file.write_all(&BYTES.repeat(count))?;
        file.sync_all().map(|()| file)
    });
    let files: Result<Vec<_>, _> = files.into_iter().collect();
    let write = |file: &File| {
        let once = |at| {
            together.wait();
            let begin = Instant::now();
            file.write_all_at(&BYTES, (at * BYTES.len()) as u64)?;
            file.sync_data().map(|()| (begin, Instant::now()))
        };
        // All of them, so that a thread that fails leaves no other waiting.
        let all: Vec<io::Result<_>> = (0..count).map(once).collect();
        all.into_iter().collect::<io::Result<Vec<_>>>()
    };
    let files = files.map_err(failed("create a file"))?;
    let written: io::Result<Vec<_>> = std::thread::scope(|scope| {
        let threads = [0, 1, 2].map(|at| {
            let file = &files[at];
            scope.spawn(|| write(file))
        });
        let joined = threads.map(|thread| thread.join().expect("writing does not panic"));
        joined.into_iter().collect()
    });
    let written = written.map_err(failed("sync a file"))?;
    let mut times = Samples::new();
    for ((first, second), third) in written[0].iter().zip(&written[1]).zip(&written[2]) {
        let mut three = [*first, *second, *third];
        three.sort_by_key(|&(begin, _)| begin);
        let begin = three[0].0;
        three.sort_by_key(|&(_, end)| end);
        times.push((three[1].1 - begin).as_secs_f64() * 1e6);
    }
    Ok(times)
}
