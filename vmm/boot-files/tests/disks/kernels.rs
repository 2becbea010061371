//! What is a kernel for this processor.

use crate::find_in;
use crate::image::{fat, kernel};
use godwit_boot_files::{Limits, find};

fn refusal(kernel: &[u8]) -> String {
    let config = b"menuentry L { linux /k }";
    let error = find_in(&fat(&[("grub/grub.cfg", config), ("k", kernel)])).unwrap_err();
    error.to_string()
}

#[test]
fn kernels_for_other_processors_are_named() {
    let mut old = kernel("32 bits");
    old[0x236] = 0;
    assert_eq!(
        refusal(&old),
        "/k is a kernel for 32-bit x86, not for x86-64"
    );
    let mut arm = vec![0; 0x200];
    arm[..2].copy_from_slice(b"MZ");
    arm[0x38..0x3c].copy_from_slice(b"ARM\x64");
    assert_eq!(refusal(&arm), "/k is a kernel for arm64, not for x86-64");
    assert_eq!(
        refusal(b"\x1f\x8bpacked"),
        "/k is a kernel for arm64 or RISC-V, not for x86-64"
    );
    assert_eq!(refusal(b"#!/bin/sh"), "/k is not a Linux kernel");
    assert_eq!(refusal(b""), "/k is not a Linux kernel");
}

#[test]
fn kernel_and_initial_ram_disk_together_have_a_limit() {
    let config = b"menuentry L { linux /k\n initrd /i }";
    let kernel = kernel("");
    let image = fat(&[("grub/grub.cfg", config), ("k", &kernel), ("i", &[1; 100])]);
    let disk = crate::Memory(&image);
    let within = |files_bytes| find(&disk, &Limits { files_bytes });
    assert!(within(0x400 + 100).is_ok());
    let error = within(0x400 + 99).unwrap_err();
    assert_eq!(
        error.to_string(),
        "/i is too large: 100 bytes, but only 99 are available"
    );
}
