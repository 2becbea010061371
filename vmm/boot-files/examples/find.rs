//! Shows what a disk would start: `cargo run -p godwit-boot-files --example find -- IMAGE`.

use std::error::Error;
use std::fs::File;
use std::time::Instant;

use godwit_boot_files::{Limits, find};

fn main() -> Result<(), Box<dyn Error>> {
    let image = std::env::args().nth(1).ok_or("specify a raw disk image")?;
    let started = Instant::now();
    match find(&File::open(image)?, &Limits::default()) {
        Ok(files) => println!("{files:#?}\nin {:?}", started.elapsed()),
        Err(error) => println!("{error}: {}", error.fix()),
    }
    Ok(())
}
