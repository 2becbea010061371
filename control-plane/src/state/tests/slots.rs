//! The PCI slots of a VM.

use super::{commands, restored};
use crate::controller::machine;
use crate::workload::{Size, Workload};

fn workload() -> Workload {
    let size = Size {
        nodes: 2,
        guests: 0,
        services: 1,
    };
    Workload::new(size, 4)
}

#[test]
fn slots_survive_a_snapshot_reach_the_node_and_must_match_the_devices() {
    let mut workload = workload();
    let mut new = workload.guest();
    new.template.slots = new.template.device_set().request(&[("lan", 9)]).unwrap();
    let (guest, mut template) = (new.id, new.template.clone());
    workload.make(new);
    let state = restored(&workload.state);
    let slots = machine(&state, state.guest(guest).unwrap()).slots;
    assert!(!slots.is_implied());
    assert_eq!(slots, template.slots);

    let mut update = |template| workload.apply(commands::update(guest, template));
    template.volumes.clear();
    let rejection = update(template.clone()).unwrap_err().to_string();
    assert!(rejection.starts_with("PCI slots"), "{rejection}");
    template.slots = template.device_set().keep(slots.stored()).unwrap();
    update(template).unwrap();
    let devices = workload.state.guest(guest).unwrap().template.devices();
    assert_eq!(devices.unwrap().disk_or_nic("lan").unwrap().slot, 9);
}
