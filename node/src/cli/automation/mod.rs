//! `godwit apply` and the Ansible inventory.

pub(super) mod ansible_user;
pub(super) mod apply;
pub(super) mod inventory;
