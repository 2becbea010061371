//! The commands for a VM without a cluster, and the VM process.

pub(super) mod bench;
pub(super) mod chaos;
pub(super) mod guest_args;
pub(super) mod inspect;
pub(super) mod keep_memory;
pub(super) mod migrate;
pub(super) mod receive;
pub(super) mod restore;
pub(super) mod run;
pub(super) mod run_firmware;
pub(super) mod run_image;
pub(super) mod run_uuid;
pub(super) mod vmm;
pub(super) mod vmm_ctl;
