//! The first migration of a VM whose disk came from an image that the target has.

use super::super::{Aim, Bench, BenchError, Row, Samples};
use super::cluster::Nodes;
use super::{IDLE, Shape, fill};

const IMAGE_MIB: u64 = 256;

/// The baseline is a disk with the same content, but from no image. Both guests write to a sixteenth of it.
pub(super) fn first_migration(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let cmdline = format!(
        "{IDLE} blk-bench=op:write,block:128K,unique:on,size:{}M,for:1000",
        IMAGE_MIB / 16
    );
    let image = bench.file("image.raw");
    fill(&image, IMAGE_MIB)?;
    let [mut from_image, mut plain] = [const { Samples::new() }; 2];
    for _ in 0..bench.turns(5) {
        let nodes = Nodes::new(bench)?;
        nodes.run(&format!("image import {} --name base", image.display()))?;
        nodes.run("volume create from-image --node a --image base")?;
        nodes.create_volume("plain", Shape::full(IMAGE_MIB), 1)?;
        for (volume, samples) in [("from-image", &mut from_image), ("plain", &mut plain)] {
            let mut vm = nodes.start(volume, Some(volume), &cmdline)?;
            vm.last_line("blk-bench")?;
            nodes.settle();
            let before = nodes.wire_mb()?;
            vm.migrate()?;
            samples.push(nodes.wire_mb()? - before);
        }
    }
    let what = format!("first migration of a VM from an image of {IMAGE_MIB} MiB, wire bytes");
    let row = Row::new(what, "MB", &from_image, Aim::AtMostOfPeer(0.25));
    Ok(vec![row.beside("a disk from no image", &plain)])
}
