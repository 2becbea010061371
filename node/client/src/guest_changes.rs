//! The API's everyday operations on VMs, and changes of their hardware.

use godwit_proto::api::{
    Explanation, Guest, Hardware, NewDisk, NewNetworkCard, RemoveDevice, RenameGuest, SerialLog,
    SetDeleteProtection, Written,
};
use hyper::Method;

use crate::{Call, Client};

/// Everyday operations.
impl Client {
    /// Shuts a VM down gracefully, and starts it again.
    pub fn reboot_guest(&self, guest: &str) -> Call<Written<Guest>> {
        self.action::<Guest, _>(Method::POST, guest, "reboot")
    }

    /// Resets a running VM immediately. The request is never resent, because that would reset the VM again.
    pub fn reset_guest(&self, guest: &str) -> Call<Written<Guest>> {
        self.action::<Guest, _>(Method::POST, guest, "reset")
            .idempotency_key(None)
    }

    /// Requests that a VM pause. Its `state` shows when it has.
    pub fn pause_guest(&self, guest: &str) -> Call<Written<Guest>> {
        self.action::<Guest, _>(Method::POST, guest, "pause")
    }

    /// Requests that a paused VM continue.
    pub fn resume_guest(&self, guest: &str) -> Call<Written<Guest>> {
        self.action::<Guest, _>(Method::POST, guest, "resume")
    }

    /// Renames a VM.
    pub fn rename_guest(&self, guest: &str, name: &str) -> Call<Written<Guest>> {
        self.put::<Guest, _>(guest, "name", &RenameGuest { name: name.into() })
    }

    /// Sets whether a VM can be deleted.
    pub fn set_delete_protection(&self, guest: &str, enabled: bool) -> Call<Written<Guest>> {
        self.put::<Guest, _>(guest, "delete-protection", &SetDeleteProtection { enabled })
    }

    /// Reads a running VM's serial output `after` an earlier part, or else the end of it.
    pub fn serial_log(&self, guest: &str, after: Option<&SerialLog>) -> Call<SerialLog> {
        self.action::<Guest, _>(Method::GET, guest, "serial-log")
            .param("epoch", after.map(|part| part.epoch))
            .param("offset", after.map(|part| part.offset))
    }
}

/// Hardware. A running VM has a change once its `pending` is absent.
impl Client {
    /// Changes a VM's hot plug, balloon, watchdog or system UUID.
    pub fn set_guest_hardware(&self, guest: &str, request: &Hardware) -> Call<Written<Guest>> {
        self.put::<Guest, _>(guest, "hardware", request)
    }

    /// Adds a disk or a CD-ROM. Accepts [`Call::force`].
    pub fn add_guest_disk(&self, guest: &str, request: &NewDisk) -> Call<Written<Guest>> {
        self.post::<Guest, _>(guest, "disks", request)
    }

    /// Adds a NIC. Accepts [`Call::force`].
    pub fn add_guest_nic(&self, guest: &str, request: &NewNetworkCard) -> Call<Written<Guest>> {
        self.post::<Guest, _>(guest, "networks", request)
    }

    /// Removes a disk, a CD-ROM or a NIC. The boot disk of a stopped VM needs [`Call::force`].
    pub fn remove_guest_device(&self, guest: &str, id: &str) -> Call<Written<Guest>> {
        self.post::<Guest, _>(guest, "remove-device", &RemoveDevice { id: id.into() })
    }

    /// Cancels the part of a VM's change that is not in effect.
    pub fn cancel_guest_change(&self, guest: &str) -> Call<Written<Guest>> {
        self.action::<Guest, _>(Method::DELETE, guest, "pending")
    }

    /// As [`Client::explain_guest`], if the VM had this size.
    pub fn explain_guest_with_size(
        &self,
        guest: &str,
        vcpus: u32,
        memory_bytes: u64,
    ) -> Call<Explanation> {
        self.explain_guest(guest)
            .param("vcpus", Some(vcpus))
            .param("memory_bytes", Some(memory_bytes))
    }
}
