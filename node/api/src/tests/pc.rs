//! The machine type, disk buses and interface names.

use godwit_proto::cluster::ObservedState;
use serde_json::{Value, json};

use super::World;
use crate::definition::definition;

async fn world() -> World {
    let world = super::firmware::world(&["root", "data", "iso"]).await;
    world.fake.raise_level();
    world
}

fn web() -> Value {
    json!({
        "name": "web", "firmware": "auto",
        "disks": [{"volume": "root", "bus": "nvme"}], "networks": [{"network": "lan", "interface_name": "ens18"}],
    })
}

#[tokio::test]
async fn a_new_vm_with_firmware_is_a_pc_from_level_4_which_released_clients_can_read() {
    let world = super::firmware::world(&[]).await;
    for machine in ["minimal", "pc"] {
        let request = json!({"name": machine, "firmware": "auto", "start": false});
        let created = world.create("guests", request).await;
        assert_eq!(created["object"]["pc"], json!({"machine": machine}));
        assert!(created["object"]["hardware"]["pc"].is_null());
        if machine == "minimal" {
            world.fake.raise_level();
        }
    }
    let old = world.get("/v1/guests/minimal").await.ok();
    assert_eq!(old["pc"]["machine"], "minimal");
}

#[tokio::test]
async fn connections_stay_through_hot_plug_and_are_in_the_definition() {
    let world = world().await;
    world.create("guests", web()).await;
    world.fake.report("web", ObservedState::Running);
    let sata = json!({"volume": "iso", "cdrom": true});
    world.web("POST disks", sata).await.refused(409, 24);
    let shown = world.changed("POST disks", json!({"volume": "data"})).await;
    let state = world.fake.state();
    let guest = state.guest_named("web").unwrap();
    let defined = json!(definition(&state, guest, &guest.template).guest);
    assert_eq!(defined["hardware"]["pc"], shown["pc"]);
    for vm in [shown, defined] {
        assert_eq!([0, 1].map(|index| &vm["disks"][index]["bus"]), ["nvme"; 2]);
        assert_eq!(vm["networks"][0]["interface_name"], "ens18");
    }
}

#[tokio::test]
async fn impossible_hardware_is_rejected_with_its_cause() {
    let world = world().await;
    for (field, value, cause) in [
        (
            "disks",
            json!([{"volume": "root", "bus": "sata"}]),
            "virtio, scsi or nvme",
        ),
        (
            "networks",
            json!([{"network": "lan", "interface_name": "eth0"}]),
            "like ens18",
        ),
        (
            "hardware",
            json!({"pc": {"machine": "minimal"}}),
            "--machine pc",
        ),
        (
            "hardware",
            json!({"pc": {"hyperv": true}}),
            "Hyper-V support",
        ),
        (
            "hardware",
            json!({"pc": {"secure_boot": true}}),
            "Secure Boot",
        ),
    ] {
        let mut request = web();
        request[field] = value;
        world.post("/v1/guests", request).await.says(cause);
        assert!(world.fake.state().guest_named("web").is_none());
    }
}

#[tokio::test]
async fn the_state_of_a_tpm_does_not_become_a_visible_disk() {
    let world = world().await;
    let disks = json!([{"volume": "root"}, {"volume": "data", "id": "tpm-state"}]);
    let request = json!({"name": "web", "firmware": "auto", "start": false, "disks": disks});
    world.create("guests", request).await;
    let minimal = json!({"pc": {"machine": "minimal"}});
    world.web("PUT hardware", minimal).await.says("TPM's keys");
}
