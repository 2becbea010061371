//! The cluster, or the copy of it in a dry run. A plan and its apply run the same code on them.

use std::thread;
use std::time::{Duration, Instant};

use godwit_apply::{Applier, Change, DryRun, Event};
use godwit_client::api::{Guest, Image, Network, Project, Volume};
use godwit_client::{Client, ErrorCode};
use serde_json::Value;

use crate::failure::{FILE, Failure, Warnings};
use crate::godwit::{Godwit, local, split};
use crate::interrupt;
use crate::manifest::manifest;
use crate::schema::Kind;
use crate::value::{items, text};

/// How long a change waits for uploads, migrations and shutdowns that are ahead of it.
pub(crate) const QUEUE_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a request tolerates an election, or a restart of the daemon.
const MAX_INTERRUPTION: Duration = Duration::from_secs(30);

/// Calls a method of the client with the type of a kind.
macro_rules! request {
    ($client:expr, $kind:expr, $method:ident($($argument:expr)?)) => {
        match $kind {
            Kind::Vm => $client.$method::<Guest>($($argument)?).raw(),
            Kind::Volume => $client.$method::<Volume>($($argument)?).raw(),
            Kind::Image => $client.$method::<Image>($($argument)?).raw(),
            Kind::Network => $client.$method::<Network>($($argument)?).raw(),
        }
        .wait()
    };
}

pub(crate) struct Cluster<'a> {
    pub(crate) godwit: &'a Godwit,
    pub(crate) client: Client,
    pub(crate) warnings: Warnings,
    pub(crate) dry_run: Option<&'a DryRun<'a>>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(godwit: &'a Godwit, warnings: &Warnings) -> Result<Self, Failure> {
        Ok(Self {
            godwit,
            client: godwit.connection.client()?.with_retries(MAX_INTERRUPTION),
            warnings: warnings.clone(),
            dry_run: None,
        })
    }

    /// Calls `work` with a new copy, or with `None` if the node or the caller's role has no dry runs.
    pub(crate) fn with_copy<T>(
        &self,
        work: impl FnOnce(Option<&Cluster<'_>>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.with_applier(|applier| {
            let dry_run = applier.dry_run()?;
            let copy = dry_run.as_ref().map(|dry_run| Cluster {
                godwit: self.godwit,
                client: dry_run.client().clone(),
                warnings: self.warnings.clone(),
                dry_run: Some(dry_run),
            });
            work(copy.as_ref())
        })
    }

    /// Checks the fields and values of a manifest.
    pub(crate) fn parse(&self, manifest: &Value) -> Result<Vec<godwit_apply::Object>, Failure> {
        self.with_applier(|applier| Ok(applier.parse(FILE, manifest.to_string().as_bytes())?))
    }

    /// Also compares it with the real cluster.
    pub(crate) fn validate(&self, manifest: &Value) -> Result<(), Failure> {
        let objects = self.parse(manifest)?;
        self.with_applier(|applier| Ok(applier.plan(&objects).map(drop)?))
    }

    /// With `current` this only updates that object, and without it only creates one.
    pub(crate) fn apply(
        &self,
        kind: Kind,
        config: &Value,
        current: Option<&Value>,
    ) -> Result<(), Failure> {
        let manifest = manifest(kind, config, current);
        let objects = self.parse(&manifest)?;
        if let Some(dry_run) = self.dry_run {
            return Ok(dry_run.apply(&objects)?);
        }
        self.with_applier(|applier| {
            queue(ErrorCode::MigrationLimit, || {
                let plan = applier.plan(&objects)?;
                if plan.changes().iter().any(Change::is_creation) != manifest["id"].is_null() {
                    let message = format!(
                        "someone else has just created or deleted {}",
                        manifest["name"]
                    );
                    return Err(Failure::new(message, "plan again"));
                }
                Ok(applier.execute(&plan)?)
            })
        })
    }

    /// The objects of the provider's project.
    pub(crate) fn list(&self, kind: Kind) -> Result<Vec<Value>, Failure> {
        let page = request!(self.client, kind, list())?;
        let is_own = |one: &&Value| {
            kind == Kind::Network || split(text(&one["name"])).0 == self.godwit.project()
        };
        Ok(items(&page["items"])
            .iter()
            .filter(is_own)
            .cloned()
            .collect())
    }

    pub(crate) fn delete(&self, kind: Kind, object: &Value) -> Result<(), Failure> {
        interrupt::check()?;
        request!(self.client, kind, delete(text(&object["id"])))?;
        Ok(())
    }

    /// The object with this ID or name. `None` means that the cluster has none, never that it is out of sight.
    pub(crate) fn find(&self, kind: Kind, reference: &str) -> Result<Option<Value>, Failure> {
        let is_meant =
            |one: &Value| one["id"] == reference || local(&one["name"]) == split(reference).1;
        if kind == Kind::Network {
            return Ok(self.list(kind)?.into_iter().find(is_meant));
        }
        let mut object = match request!(self.client, kind, show(reference)) {
            // The API answers the same for a project that is missing or hidden from the caller.
            Err(error) if error.code() == ErrorCode::NotFound => {
                self.client
                    .show::<Project>(self.godwit.project())
                    .raw()
                    .wait()?;
                return Ok(None);
            }
            result => result?,
        };
        self.check_project(kind, reference, split(text(&object["name"])).0)?;
        // A configuration knows a restored volume by its original name.
        for disk in object["disks"].as_array_mut().into_iter().flatten() {
            if let Some(volume) = self.find(Kind::Volume, text(&disk["volume"]["id"]))? {
                disk["volume"]["restored_from"] = volume["restored_from"].clone();
            }
        }
        Ok(Some(object).filter(is_meant))
    }

    /// The object that a state describes.
    pub(crate) fn tracked(&self, kind: Kind, state: &Value) -> Result<Option<Value>, Failure> {
        if let Some(project) = state["project"].as_str() {
            self.check_project(kind, text(&state["name"]), project)?;
        }
        let found = self.find(kind, text(&state["id"]))?;
        Ok(found.filter(|object| object["id"] == state["id"] && object["deleting"] != true))
    }

    /// The same, if it has to exist.
    pub(crate) fn existing(&self, kind: Kind, state: &Value) -> Result<Value, Failure> {
        self.tracked(kind, state)?.ok_or_else(|| {
            let message = format!("{} was deleted", kind.title(text(&state["name"])));
            Failure::new(message, "plan again, with a refresh")
        })
    }

    /// Waits until an object is gone, or no longer `is_busy`. A copy never changes by itself.
    pub(crate) fn wait(
        &self,
        kind: Kind,
        object: &Value,
        limit: Duration,
        is_busy: impl Fn(&Value) -> bool,
    ) -> Result<(), Failure> {
        if self.dry_run.is_some() {
            return Ok(());
        }
        self.client.follower().until(|elapsed| {
            if !self
                .find(kind, text(&object["id"]))?
                .as_ref()
                .is_some_and(&is_busy)
            {
                return Ok(Some(()));
            }
            interrupt::check()?;
            if elapsed > limit {
                let name = text(&object["name"]);
                let message = format!(
                    "{} is still changing after {} s",
                    kind.title(name),
                    limit.as_secs()
                );
                return Err(Failure::new(
                    message,
                    &format!("see `godwit {} show {name}`", kind.command()),
                ));
            }
            Ok(None)
        })
    }

    fn with_applier<T>(&self, work: impl FnOnce(&Applier<'_>) -> T) -> T {
        let report = |event: Event<'_>| {
            if let Event::Warning(text) = event {
                self.warnings.say(text);
            }
        };
        work(&Applier::new(
            self.client.clone(),
            self.godwit.confined.clone(),
            &report,
        ))
    }

    fn check_project(&self, kind: Kind, name: &str, project: &str) -> Result<(), Failure> {
        let (title, own) = (kind.title(name), self.godwit.project());
        if project == own {
            return Ok(());
        }
        Err(Failure::new(
            format!("{title} is in project {project}, but the provider works in {own}"),
            "set the provider's project; objects cannot move between projects",
        ))
    }
}

/// Repeats `work` while it fails with `code`, because others use what it needs.
pub(crate) fn queue<T>(
    code: ErrorCode,
    work: impl Fn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let start = Instant::now();
    loop {
        interrupt::check()?;
        match work() {
            Err(failure) if failure.code == code && start.elapsed() < QUEUE_TIMEOUT => {
                thread::sleep(Duration::from_secs(1));
            }
            result => return result,
        }
    }
}
