//! The interface between a vCPU and the rest of its VM, the same for KVM and the emulator.

#![forbid(unsafe_code)]

pub mod boot;
pub mod bus;
mod exit;
pub mod fence;
pub mod interrupt;

pub use exit::{CrashCause, Exit, Outside};
