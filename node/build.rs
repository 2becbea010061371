//! Links development builds at a fixed address. Unoptimized, the program has over 500,000 relocations, and applying them
//! would be most of the start of each command, daemon and VM process. Optimized builds stay position-independent.

use std::env::var;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name, value| var(name).is_ok_and(|found| found == value);
    if is("PROFILE", "debug") && is("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
