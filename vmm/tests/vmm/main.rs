//! Whole VMs in the process of the test.

#![allow(clippy::unwrap_used)] // clippy does not recognize helpers of tests as tests

mod bios;
mod busy;
mod checkpoint;
mod chipset;
mod cloudhv;
mod crash;
mod dirty_log;
mod firmware;
mod hand_over;
mod hot_plug;
mod kvm_unit_tests;
mod lifecycle;
mod opened;
mod payload_qemu;
mod pci_devices;
mod snapshot;
mod support;
mod throttle;
