//! A cluster with projects and identities, for the tests of access control.

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::middleware::{Next, from_fn};
use godwit_control_plane::state::JobPlace;
use godwit_proto::cluster::{
    BackupCommand, Command, ImageCommand, Job, ObservedState, TargetAccess, project_name,
};
use godwit_proto::id::{ImageId, JobId, TargetId};
use serde_json::{Value, json};

use super::World;
use super::fake::node_id;

/// The ID of the backup of `red/db` (1), of `blue/hidden-db` (2) or of `hidden-db` (3).
pub(super) fn backup_id(number: u8) -> String {
    format!("{number:02x}").repeat(32)
}

impl World {
    /// The projects `red`, `blue` and `default`, with one object of each kind. Outside `red`, every name contains `hidden`.
    pub(super) async fn with_teams() -> Self {
        let world = Self::current();
        for name in ["red", "blue"] {
            world.create("projects", json!({"name": name})).await;
        }
        let nat = json!({"name": "nat", "bridge": "godwit0"});
        world.create("networks", nat).await;
        let rule = json!({"name": "hidden-rule", "guests": {"a": "b"}, "rule": {"affinity": {"scope": "node"}}});
        world.create("rules", rule).await;
        let target = BackupCommand::PutTarget {
            id: TargetId::from_bytes([1; 16]),
            name: "offsite".into(),
            access: Box::new(TargetAccess {
                location: "/srv/hidden".into(),
                endpoint: None,
                region: None,
                repository: "1".into(),
                secret_digest: [0; 32],
            }),
            expected: None,
        };
        world.fake.apply(Command::Backup(target)).unwrap();
        for (number, prefix) in (1..).zip(["red/", "blue/hidden-", "hidden-"]) {
            world.populate(number, prefix).await;
        }
        world
    }

    /// Creates the running VM `web`, the stopped VM `db` with a snapshot `s`, a queued job and a backup, the volumes `root`
    /// and `data`, the image `base`, the security group `ssh` and the identity `spare`.
    async fn populate(&self, number: u8, prefix: &str) {
        let [web, db, root, data, base, spare] =
            ["web", "db", "root", "data", "base", "spare"].map(|name| format!("{prefix}{name}"));
        self.volumes(&[&root, &data]).await;
        self.create("guests", json!({"name": web})).await;
        self.fake.report(&web, ObservedState::Running);
        let stopped = json!({"name": db, "start": false, "disks": [{"volume": root}], "networks": [{"network": "nat"}]});
        self.create("guests", stopped).await;
        let snapshots = format!("/v1/guests/{}/snapshots", db.replace('/', "%2F"));
        let job = self.post(&snapshots, json!({"name": "s"})).await.ok();
        self.run_job(job["id"].as_str().unwrap().parse().unwrap());
        self.post(&snapshots, json!({"name": "queued"})).await.ok();
        let image = ImageCommand::Create {
            id: ImageId::from_bytes([0xa0 + number; 16]),
            name: base,
            size_bytes: 1 << 20,
            digest: [7; 32],
            home: node_id(0),
            startup: None,
            provisioning: Default::default(),
        };
        self.fake.apply(Command::Image(image)).unwrap();
        let group = json!({"name": format!("{prefix}ssh"), "rules": ["tcp:22,from=nodes"]});
        self.create("security-groups", group).await;
        let role = json!([{"role": "viewer", "project": project_name::project(&spare)}]);
        self.token(&spare, role).await;
        let state = self.fake.state();
        let guest = state.guest_named(&db).unwrap();
        let definition = crate::definition(&state, guest, &guest.template);
        let mut backups = self.fake.backups.lock().unwrap();
        let source = godwit_proto::api::BackupSource {
            vm_id: guest.id.to_string(),
            ..Default::default()
        };
        backups.insert(backup_id(number), (state.now(), definition, source));
    }

    /// Completes a job that copies one volume, as a node would.
    pub(super) fn run_job(&self, job: JobId) {
        let place = {
            let state = self.fake.state();
            state.place_of(state.object::<Job>(job).unwrap())
        };
        let JobPlace::On(node) = place else {
            panic!("{place:?}")
        };
        let finish = BackupCommand::FinishJob {
            job,
            attempt: 1,
            sizes: vec![1 << 20],
            result: Box::default(),
        };
        for command in [BackupCommand::BeginJob(job, node), finish] {
            self.fake.apply(Command::Backup(command)).unwrap();
        }
    }

    /// Creates an identity, and returns its token.
    pub(super) async fn token(&self, name: &str, roles: Value) -> String {
        let identity = json!({"name": name, "credential": "token", "roles": roles});
        let created = self.create("identities", identity).await;
        created["object"]["token"].as_str().unwrap().into()
    }

    pub(super) async fn revoke(&self, name: &str) {
        let path = format!("/v1/identities/{}/revoke", name.replace('/', "%2F"));
        self.post_empty(&path).await.ok();
    }

    /// The cluster as the new identity `red/ROLE` uses it.
    pub(super) async fn member(&self, role: &str) -> Self {
        let roles = json!([{"role": role, "project": "red"}]);
        self.with_token(&self.token(&format!("red/{role}"), roles).await)
    }

    pub(super) fn with_token(&self, token: &str) -> Self {
        self.with_header("authorization", &format!("Bearer {token}"))
    }

    /// The same cluster, with a header in every request.
    pub(super) fn with_header(&self, name: &'static str, value: &str) -> Self {
        let value = HeaderValue::from_bytes(value.as_bytes()).unwrap();
        let add = from_fn(move |mut request: Request, next: Next| {
            request.headers_mut().insert(name, value.clone());
            next.run(request)
        });
        Self {
            fake: self.fake.clone(),
            router: self.router.clone().layer(add),
        }
    }

    /// Who caused the latest event.
    pub(super) fn last_actor(&self) -> String {
        self.fake.state().events().last().unwrap().actor.clone()
    }

    /// The sorted names in a list.
    pub(super) async fn names(&self, collection: &str) -> Vec<String> {
        let page = self.get(&format!("/v1/{collection}")).await.ok();
        let items = page["items"].as_array().unwrap().iter();
        let mut names: Vec<String> = items
            .map(|item| item["name"].as_str().unwrap().into())
            .collect();
        names.sort();
        names
    }
}
