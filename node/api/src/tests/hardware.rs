//! Changes of the hardware of running and stopped VMs.

use godwit_control_plane::state::JobPlace;
use godwit_proto::api::CreateGuest;
use godwit_proto::cluster::{
    BackupCommand, ChangeStatus, Command, GuestCommand, GuestControl, HardwareReport,
    ObservedState, Task,
};
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::id::{GuestId, JobId};
use serde_json::{Value, json};

use super::{Answer, World};
use crate::definition::{definition, remove_identity, without_volumes};

const GIB: u64 = 1 << 30;
const UUID: &str = "01234567-89ab-cdef-0123-456789abcdef";

impl World {
    /// A cluster at the current level with the volumes `root`, `data` and `iso`, and the VM `web`, which has `root` and a NIC.
    pub(super) async fn with_web(start: bool) -> Self {
        let world = Self::current();
        world.volumes(&["root", "data", "iso"]).await;
        let web = json!({
            "name": "web", "memory_bytes": GIB, "start": start,
            "disks": [{"volume": "root"}], "networks": [{"network": "lan"}],
        });
        world.create("guests", web).await;
        if start {
            world.fake.report("web", ObservedState::Running);
        }
        world
    }

    /// A request such as `PUT size` about `web`. `null` is no body.
    pub(super) async fn web(&self, request: &str, body: Value) -> Answer {
        let (method, action) = request.split_once(' ').unwrap();
        let body = Some(body).filter(|body| !body.is_null());
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let path = format!("/v1/guests/web/{action}");
        self.with_body(method, &path, &body, None).await
    }

    pub(super) async fn web_empty(&self, request: &str) -> Answer {
        self.web(request, Value::Null).await
    }

    /// Removes a disk or a NIC from `web`.
    async fn remove_device(&self, id: &str) {
        self.changed("POST remove-device", json!({"id": id})).await;
    }

    /// `web` after a request that succeeds.
    pub(super) async fn changed(&self, request: &str, body: Value) -> Value {
        self.web(request, body).await.ok()["object"].clone()
    }

    /// Takes the snapshot `s` of `web`, as a node would.
    fn snapshot_web(&self) {
        let apply = |command| self.fake.apply(Command::Backup(command)).unwrap();
        let job = JobId::from_bytes([7; 16]);
        let web = self.fake.state().guest_named("web").unwrap().clone();
        let task = Task::Snapshot {
            guest: web.id,
            name: "s".into(),
            memory: false,
            description: String::new(),
        };
        let JobPlace::On(node) = self.fake.state().place_of_task(job, &task) else {
            panic!("the job has no node");
        };
        apply(BackupCommand::CreateJob(job, Box::new(task)));
        apply(BackupCommand::BeginJob(job, node));
        apply(BackupCommand::FinishJob {
            job,
            attempt: 1,
            sizes: vec![1 << 20; web.template.volumes.len()],
            result: Box::default(),
        });
    }

    /// Reports as the node of `web` that it has reached its target, or that it has changed nothing. Returns the VM.
    async fn applied(&self, problem: Option<ChangeStatus>) -> Value {
        let command = {
            let state = self.fake.state();
            let guest = state.guest_named("web").unwrap();
            let (node, epoch) = guest.ownership.runners().next().unwrap();
            let target = state.hardware_target(guest).unwrap();
            let disks = guest.template.volumes.iter().map(|disk| disk.id.clone());
            let nics = guest.template.networks.iter().map(|nic| nic.id.clone());
            let is_kept = |id: &String| problem.is_some() || !target.remove.contains(id);
            let report = HardwareReport {
                node,
                epoch,
                generation: guest.meta.generation,
                devices: disks.chain(nics).filter(is_kept).collect(),
                vcpus: target.vcpus,
                memory_bytes: target.memory_bytes,
                problem,
            };
            GuestCommand::Control {
                guest: guest.id,
                control: Box::new(GuestControl::Report(report)),
                expected: None,
            }
        };
        self.fake.apply(Command::Guest(command)).unwrap();
        self.get("/v1/guests/web").await.ok()
    }
}

/// The disks and NICs as `ID@SLOT`.
fn devices(vm: &Value) -> String {
    let lists = ["disks", "networks"].map(|list| vm[list].as_array().unwrap());
    let shown = |device: &Value| format!("{}@{}", device["id"].as_str().unwrap(), device["slot"]);
    Vec::from_iter(lists.into_iter().flatten().map(shown)).join(" ")
}

#[tokio::test]
async fn new_vms_get_the_optional_hardware_that_fits() {
    let nics = |count| vec![json!({"network": "lan"}); count];
    let in_slot_31 = json!([{"network": "lan", "slot": 31}]);
    let old = World::new();
    let world = World::current();
    let mut disks = Vec::new();
    for name in (0..12).map(|number| format!("v{number}")) {
        let volume = json!({"name": name, "pool": "shared", "size_bytes": 512});
        world.create("volumes", volume).await;
        disks.push(json!({"volume": name}));
    }
    for (world, mut request, expected) in [
        (&old, json!({}), [false, false, false]),
        (&world, json!({}), [true, true, true]),
        (&world, json!({"huge_pages": "2m"}), [true, false, true]),
        (
            &world,
            json!({"hardware": {"watchdog": false}}),
            [true, true, false],
        ),
        (&world, json!({"networks": in_slot_31}), [false, true, true]),
        (
            &world,
            json!({"disks": disks, "networks": nics(15)}),
            [false, true, true],
        ),
        (
            &world,
            json!({"disks": disks, "networks": nics(16)}),
            [false, false, true],
        ),
    ] {
        (request["name"], request["start"]) = ("web".into(), false.into());
        let vm = world.create("guests", request.clone()).await;
        let options = &vm["object"]["hardware"];
        let found = ["hot_plug", "balloon", "watchdog"].map(|name| options[name] == true);
        assert_eq!(found, expected, "{request}");
        world.delete("/v1/guests/web").await.ok();
    }
    for (hardware, problem) in [
        (json!({"hot_plug": true}), "use 1 to 29"),
        (json!({"uuid": "x"}), "not a valid UUID"),
        (json!({"headroom": {}}), "unknown field"),
    ] {
        let request = json!({"name": "web", "networks": in_slot_31, "hardware": hardware});
        let answer = world.post("/v1/guests", request).await;
        answer.refused(400, 65).says(problem);
    }
}

#[tokio::test]
async fn the_devices_of_a_stopped_vm_keep_their_slots() {
    let world = World::with_web(false).await;
    let vm = world.changed("POST disks", json!({"volume": "data"})).await;
    assert_eq!(devices(&vm), "disk0@1 disk1@6 net0@2");
    let taken = json!({"network": "lan", "slot": 6});
    world.web("POST networks", taken).await.refused(400, 65);
    world
        .changed("POST networks", json!({"network": "lan", "slot": 20}))
        .await;
    world
        .changed("PUT hardware", json!({"balloon": false}))
        .await;
    let vm = world
        .changed("POST disks", json!({"volume": "iso", "cdrom": true}))
        .await;
    assert_eq!(devices(&vm), "disk0@1 disk1@6 cdrom0@4 net0@2 net1@20");
    assert!(vm.get("pending").is_none());

    let boot = json!({"id": "disk0"});
    world
        .web("POST remove-device", boot.clone())
        .await
        .refused(409, 24);
    let vm = world.changed("POST remove-device?force=true", boot).await;
    assert_eq!(devices(&vm), "disk1@6 cdrom0@4 net0@2 net1@20");
    let volume = world.get("/v1/volumes/root").await.ok();
    assert!(volume.get("attached").is_none());
}

#[tokio::test]
async fn a_new_disk_cannot_take_an_id_that_a_rollback_would_replace() {
    let world = World::with_web(false).await;
    let cdrom = json!({"volume": "iso", "cdrom": true});
    world.changed("POST disks", json!({"volume": "data"})).await;
    world.changed("POST disks", cdrom.clone()).await;
    world.snapshot_web();
    world.remove_device("disk1").await;
    world.changed("POST eject", Value::Null).await;

    let same_id = json!({"volume": "data", "id": "disk1"});
    let rejected = world.web("POST disks", same_id.clone()).await;
    rejected.refused(409, 66).says("snapshot web.s");
    let vm = world.changed("POST disks", cdrom).await;
    assert_eq!(vm["disks"][1]["id"], "cdrom1");
    world.delete("/v1/snapshots/web.s").await.ok();
    world.changed("POST disks", same_id).await;
}

#[tokio::test]
async fn the_uefi_variables_keep_their_id_although_a_snapshot_has_it() {
    let world = World::with_web(false).await;
    let variables = json!({"volume": "data", "id": "uefi-variables"});
    world.changed("POST disks", variables.clone()).await;
    world.snapshot_web();
    let removal = json!({"id": "uefi-variables"});
    world
        .changed("POST remove-device?force=true", removal)
        .await;
    world.changed("POST disks", variables).await;
}

#[tokio::test]
async fn a_running_vm_has_a_new_device_at_once_and_an_old_one_until_its_node_reports() {
    let world = World::with_web(true).await;
    let vm = world.changed("POST disks", json!({"volume": "data"})).await;
    assert_eq!(devices(&vm), "disk0@1 disk1@6 net0@2");
    assert_eq!(vm["pending"]["status"], "applying");
    assert!(world.applied(None).await.get("pending").is_none());

    world.remove_device("disk1").await;
    let vm = world
        .applied(Some(ChangeStatus::AwaitsGuest("it is mounted".into())))
        .await;
    let pending = json!({
        "status": "awaits-guest", "reason": "it is mounted", "changes": ["remove disk disk1"],
        "vcpus": 1, "memory_bytes": GIB, "remove": ["disk1"],
    });
    assert_eq!(vm["pending"], pending);
    let paused = world.changed("POST pause", Value::Null).await;
    assert_eq!(
        paused["pending"]["reason"],
        "it needs `godwit vm resume`, because the VM is paused; it is mounted"
    );
    world.changed("POST resume", Value::Null).await;
    let same_id = json!({"volume": "iso", "id": "disk1"});
    world.web("POST disks", same_id).await.refused(409, 61);
    let vm = world.changed("POST disks", json!({"volume": "iso"})).await;
    assert_eq!(devices(&vm), "disk0@1 disk1@6 disk2@7 net0@2");
    world.remove_device("disk1").await;
    assert_eq!(
        devices(&world.applied(None).await),
        "disk0@1 disk2@7 net0@2"
    );
}

#[tokio::test]
async fn a_member_is_not_told_why_a_node_could_not_change_a_vm() {
    let world = World::with_web(true).await;
    let roles = json!([{"role": "viewer", "project": "default"}]);
    let member = world.with_token(&world.token("member", roles).await);
    world.remove_device("net0").await;
    let failed = ChangeStatus::Failed("cannot close /dev/net/tun".into());
    let full = world.applied(Some(failed)).await;
    assert!(full["pending"].to_string().contains("/dev/net"), "{full}");
    let shown = member.get("/v1/guests/web").await.ok();
    assert_eq!(shown["pending"]["status"], "failed");
    assert!(!shown.to_string().contains("cannot close"), "{shown}");
}

#[tokio::test]
async fn changes_that_need_a_restart_add_up_and_can_be_canceled() {
    let world = World::with_web(true).await;
    world.web_empty("DELETE pending").await.refused(409, 24);
    let vm = world.changed("PUT size", json!({"vcpus": 5})).await;
    assert_eq!(vm["vcpus"], 1);
    assert_eq!(vm["hardware"]["max_vcpus"], 4);
    assert_eq!(vm["hardware"]["max_memory_bytes"], 4 * GIB);
    let stale = json!({"vcpus": 2, "revision": 1});
    world.web("PUT size", stale).await.refused(409, 62);
    world.changed("PUT agent", json!({"enabled": true})).await;
    world
        .changed("PUT nic", json!({"id": "net0", "anti_spoofing": false}))
        .await;
    let vm = world
        .changed("PUT hardware", json!({"watchdog": false}))
        .await;
    let pending = &vm["pending"];
    assert_eq!(pending["status"], "needs-restart");
    let reason = pending["reason"].as_str().unwrap();
    assert!(reason.contains("maximum of 4 vCPUs"), "{reason}");
    let changes = [
        "change vCPUs from 1 to 5",
        "turn off watchdog",
        "turn on guest agent",
        "turn off anti-spoofing of net0",
    ];
    assert_eq!(pending["changes"], json!(changes));
    assert_eq!(pending["hardware"], json!({"watchdog": false}));
    assert_eq!(pending["guest_agent"], true);
    assert_eq!(pending["networks"][0]["id"], "net0");
    assert_eq!(pending["networks"][0]["anti_spoofing"], false);
    assert!(pending.get("queues").is_none());
    let vm = world.changed("DELETE pending", Value::Null).await;
    assert!(vm.get("pending").is_none());

    world.changed("PUT size", json!({"vcpus": 5})).await;
    world.changed("POST reboot", Value::Null).await;
    world.fake.report("web", ObservedState::Stopped);
    let vm = world.get("/v1/guests/web").await.ok();
    assert_eq!(vm["state"], "starting");
    assert_eq!(vm["vcpus"], 5);
    assert!(vm.get("pending").is_none());
}

#[tokio::test]
async fn a_size_that_the_node_lacks_is_rejected_and_can_be_explained() {
    let world = World::with_web(true).await;
    let node = world.get("/v1/guests/web").await.ok()["node"]["name"].clone();
    let big = json!({"name": "big", "memory_bytes": 6 * GIB, "node": node});
    world.create("guests", big).await;
    let rejected = world
        .web("PUT size", json!({"memory_bytes": 3 * GIB}))
        .await;
    rejected.refused(422, 63).says("--migrate");
    let explain = async |query: String| world.web_empty(&format!("GET explain?{query}")).await;
    let fits = explain(format!("vcpus=2&memory_bytes={}", 3 * GIB))
        .await
        .ok();
    assert!(fits["chosen"].is_object() && fits["chosen"]["name"] != node);
    assert!(explain(format!("memory_bytes={}", 9 * GIB)).await.ok()["chosen"].is_null());
    explain("vcpus=0".into()).await.refused(400, 65);
    explain(format!("memory_bytes={}", u64::MAX))
        .await
        .refused(400, 65);
}

#[tokio::test]
async fn a_change_that_a_running_vm_cannot_take_changes_nothing() {
    let world = World::with_web(true).await;
    let before = world.fake.state().revision();
    for (request, body, status, problem) in [
        (
            "POST remove-device?force=true",
            json!({"id": "disk0"}),
            409,
            "boot disk",
        ),
        (
            "POST remove-device",
            json!({"id": "rng"}),
            404,
            "no disk or NIC",
        ),
        ("POST disks", json!({"volume": "root"}), 400, "twice"),
        ("POST disks", json!({"volume": "none"}), 404, "not found"),
        (
            "POST disks",
            json!({"volume": "data", "slot": 9}),
            400,
            "omit the slot",
        ),
        (
            "POST disks",
            json!({"volume": "data", "id": "A B"}),
            400,
            "device name",
        ),
        (
            "POST disks",
            json!({"volume": "data", "id": "uefi-variables"}),
            409,
            "UEFI",
        ),
        (
            "POST disks",
            json!({"volume": "iso", "id": "x", "cdrom": true}),
            400,
            "cdrom",
        ),
        (
            "POST networks",
            json!({"network": "lan", "id": "disk0"}),
            409,
            "already has",
        ),
        (
            "POST networks",
            json!({"network": "lan", "mac": "x"}),
            400,
            "mac must be",
        ),
        ("PUT size", json!({"vcpus": 65}), 400, "vCPUs"),
        (
            "PUT hardware",
            json!({"min_memory_bytes": 2 * GIB}),
            400,
            "minimum memory",
        ),
    ] {
        let answer = world.web(request, body).await;
        assert_eq!(answer.says(problem).status, status, "{answer:?}");
    }
    assert_eq!(world.fake.state().revision(), before);
    world.web("POST migrate", json!({})).await.ok();
    let rejected = world.web("PUT size", json!({"vcpus": 2})).await;
    rejected.refused(409, 24).says("being migrated");
}

#[tokio::test]
async fn a_definition_keeps_the_options_and_an_older_one_has_none() {
    let world = World::with_web(false).await;
    world
        .changed("PUT hardware", json!({"max_vcpus": 2, "uuid": UUID}))
        .await;
    world.changed("POST start", json!({})).await;
    let state = world.fake.state();
    let guest = state.guest_named("web").unwrap();
    let mut access = crate::access::Access::none(world.fake.clone());
    access.grants = vec![godwit_proto::cluster::Grant::CLUSTER_ADMIN];
    let scoped = crate::access::Scoped::new(&state, &access);
    let options = |request: &CreateGuest| {
        let new = without_volumes(&scoped, request, GuestId::from_bytes([9; 16]));
        new.unwrap().template.hardware
    };
    let mut request = definition(&state, guest, &guest.template).guest;
    let mut expected = guest.template.hardware;
    assert!(expected.headroom.take().is_some());
    assert_eq!(options(&request), expected);
    remove_identity(&mut request);
    assert!(expected.uuid.take().is_some());
    assert_eq!(options(&request), expected);
    request.hardware = Default::default();
    assert_eq!(options(&request), HardwareOptions::default());
}
