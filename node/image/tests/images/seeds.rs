//! The seeds of the fuzz target `image` in `node/fuzz`. If `FUZZ_CORPUS` names a directory, they are written there.

use std::path::Path;
use std::{env, fs};

use crate::Images;
use crate::mutated::{archived, compressed, compressed_samples, samples};

#[test]
fn the_seeds_for_images_are_readable() {
    let images = Images::new();
    let mut seeds = samples();
    seeds.extend(compressed_samples());
    let disk = [
        &b"boot"[..],
        &[0; 4092],
        &[b'a'; 1024],
        &[0; 60 << 10],
        &[b'z'; 512],
    ]
    .concat();
    fs::write(images.path("small"), disk).unwrap();
    for options in [
        "qcow2 -o cluster_size=512",
        "qcow2 -o cluster_size=512,compat=0.10",
        "qcow2 -o cluster_size=1024 -c",
        "qcow2 -o cluster_size=16384,extended_l2=on",
        "vmdk",
        "vmdk -o subformat=streamOptimized",
    ] {
        if images.qemu_img(&format!("convert -f raw -O {options} small seed")) {
            let seed = fs::read(images.path("seed")).unwrap();
            // Decompressing large seeds would take most of the fuzzer's time.
            if seed.len() < 8 << 10 {
                seeds.push(compressed(&archived(&seed)));
            }
            seeds.push(seed);
        }
    }
    for (index, seed) in seeds.iter().enumerate() {
        fs::write(images.path("seed"), seed).unwrap();
        images
            .inspect("seed")
            .unwrap_or_else(|error| panic!("{index}: {error}"));
        if let Some(corpus) = env::var_os("FUZZ_CORPUS") {
            let folder = Path::new(&corpus).join("image");
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join(format!("seed{index}")), seed).unwrap();
        }
    }
}
