//! Executes changes on a copy of the cluster's state, which the daemon keeps.

use std::cell::RefCell;
use std::thread;
use std::time::{Duration, Instant};

use godwit_client::{Client, StopMode};
use godwit_network::BRIDGE;
use godwit_proto::api::{
    Guest, Intent, Network, Pool, Project, Resource, Rule, SecurityGroup, Volume,
};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::applier::{Applier, Event};
use crate::change::{Change, Step};
use crate::current::Current;
use crate::execute::{Executor, POLL_INTERVAL};
use crate::manifest::{Kind, Object};
use crate::order::{self, Order, Task};
use crate::plan;

/// Longer than the daemon keeps the dry run of a client that was killed.
const OPEN_TIMEOUT: Duration = Duration::from_secs(70);

/// A copy of the cluster's state, which is discarded when this is dropped.
pub struct DryRun<'a> {
    real: Client,
    id: String,
    applier: Applier<'a>,
}

/// What a dry run has found.
#[derive(Default)]
pub(crate) struct Rehearsal<'a> {
    /// The steps, in an order in which they succeed.
    pub(crate) tasks: Vec<Task>,
    /// Single steps that the others make necessary. For example, attaching a volume can raise its number of replicas.
    pub(crate) corrections: Vec<Change<'a>>,
    pub(crate) caveats: Vec<String>,
}

impl<'a> DryRun<'a> {
    pub(crate) fn open(real: &Applier<'a>) -> Result<Option<Self>, CodedError> {
        let deadline = Instant::now() + OPEN_TIMEOUT;
        let id = loop {
            match real.fetch(real.client.create_dry_run()) {
                Ok(created) => break created.id,
                Err(error) => match error.code() {
                    ErrorCode::NotFound | ErrorCode::Denied => return Ok(None),
                    ErrorCode::Busy if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
                    _ => return Err(error),
                },
            }
        };
        let applier = Applier {
            client: real.client.in_dry_run(&id),
            is_stale: false,
            ..real.clone()
        };
        Ok(Some(Self {
            real: real.client.clone(),
            id,
            applier,
        }))
    }

    /// A client whose requests go to the copy.
    #[must_use]
    pub const fn client(&self) -> &Client {
        &self.applier.client
    }

    /// Applies `objects` to the copy.
    ///
    /// # Errors
    /// The cluster would reject them.
    pub fn apply(&self, objects: &[Object]) -> Result<(), CodedError> {
        let changes = self.applier.compare(objects)?;
        self.rehearse(objects, &changes, Order::Canonical).map(drop)
    }

    /// Deletes an object from the copy, if it exists. A VM is stopped first, and a volume or a network is removed from its VMs.
    ///
    /// # Errors
    /// The cluster would reject that.
    pub fn delete(&self, kind: Kind, name: &str) -> Result<(), CodedError> {
        match kind {
            Kind::Project => self.delete_after::<Project>(name, |_| Ok(())),
            Kind::SecurityGroup => self.delete_after::<SecurityGroup>(name, |_| Ok(())),
            Kind::Rule => self.delete_after::<Rule>(name, |_| Ok(())),
            Kind::Pool => self.delete_after::<Pool>(name, |_| Ok(())),
            Kind::Network => self.delete_after(name, |network: Network| self.detach(&network.id)),
            Kind::Volume => self.delete_after(name, |volume: Volume| self.detach(&volume.id)),
            Kind::Vm => self.delete_after(name, |vm: Guest| self.stop(&vm.id)),
        }
    }

    /// Stops a VM of the copy, unless it is stopped.
    ///
    /// # Errors
    /// The cluster would reject that.
    pub fn stop(&self, vm: &str) -> Result<(), CodedError> {
        if self.client().show::<Guest>(vm).wait()?.intent == Intent::Running {
            self.client()
                .stop_guest(vm, StopMode::Graceful(None))
                .wait()?;
        }
        Ok(())
    }

    /// Removes a disk or a NIC from a VM of the copy, even the boot disk if the VM is stopped.
    ///
    /// # Errors
    /// The cluster would reject that.
    pub fn remove_device(&self, vm: &str, device: &str) -> Result<(), CodedError> {
        self.client()
            .remove_guest_device(vm, device)
            .force(true)
            .wait()?;
        Ok(())
    }

    pub(crate) fn rehearse<'o>(
        &self,
        objects: &'o [Object],
        changes: &[Change<'_>],
        order: Order,
    ) -> Result<Rehearsal<'o>, CodedError> {
        let caveats = RefCell::new(changes.iter().filter_map(assumption).collect::<Vec<_>>());
        let report = |event: Event<'_>| {
            if let Event::Warning(text) = event {
                caveats.borrow_mut().push(text.to_owned());
            }
        };
        let quiet = Applier::new(
            self.client().clone(),
            self.applier.confined.clone(),
            &report,
        );
        let mut executor = Executor::new(&quiet);
        let tasks = order::tasks(objects, changes, order);
        let tasks = order::search(tasks, |task| {
            executor.apply(&changes[task.change], task.step)
        })?;

        // Whatever a second plan still finds is input that the cluster has not taken as it was written.
        let current = Current::read(&quiet, objects)?;
        let mut corrections = plan::plan(objects, &current, quiet.confined.as_deref())
            .unwrap_or_else(|error| {
                self.applier.warn(&format!(
                    "a value does not take effect, so the next apply will fail: {}",
                    error.message
                ));
                Vec::new()
            });
        corrections.retain_mut(|change| {
            // A new object has another ID in the real cluster.
            change.id = None;
            let is_corrected =
                matches!(change.steps[..], [Step::SetReplicas(_) | Step::Migrate(_)])
                    && executor.apply(change, 0).is_ok();
            for left in change.differences.iter().filter(|_| !is_corrected) {
                let text = format!("{} will be {}, not {}", left.field, left.from, left.to);
                self.applier.warn(&change.object.remark(&left.field, &text));
            }
            is_corrected
        });
        Ok(Rehearsal {
            tasks,
            corrections,
            caveats: caveats.take(),
        })
    }

    fn delete_after<T: Resource>(
        &self,
        name: &str,
        prepare: impl FnOnce(T) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        match self.client().show::<T>(name).wait() {
            Err(error) if error.code() == ErrorCode::NotFound => return Ok(()),
            found => prepare(found?)?,
        }
        self.client().delete::<T>(name).raw().wait()?;
        Ok(())
    }

    /// Removes the devices that use the volume or the network with this ID.
    fn detach(&self, id: &str) -> Result<(), CodedError> {
        for vm in self.client().list::<Guest>().wait()?.items {
            let disks = vm.disks.iter().map(|disk| (&disk.id, &disk.volume));
            let nics = vm.networks.iter().map(|nic| (&nic.id, &nic.network));
            for (device, _) in disks.chain(nics).filter(|(_, used)| used.id == id) {
                self.stop(&vm.id)?;
                self.remove_device(&vm.id, device)?;
            }
        }
        Ok(())
    }
}

impl Drop for DryRun<'_> {
    fn drop(&mut self) {
        // Otherwise it expires.
        let _ = self.real.delete_dry_run(&self.id).wait();
    }
}

/// What only the nodes can find out, once the object exists.
fn assumption(change: &Change<'_>) -> Option<String> {
    let text = match change.steps.first()? {
        Step::CreateNetwork(network) if network.bridge != BRIDGE => {
            "a dry run assumes that the other nodes have its bridge"
        }
        Step::CreatePool(_) => "a dry run assumes that the nodes can set it up",
        _ => return None,
    };
    Some(change.object.remark("name", text))
}
