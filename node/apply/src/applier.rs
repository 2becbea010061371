//! The library's entry point: parse, plan and execute.

use godwit_client::{Call, Client};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde::de::DeserializeOwned;

use crate::change::Change;
use crate::current::Current;
use crate::dry_run::{DryRun, Rehearsal};
use crate::execute::Executor;
use crate::manifest::{self, Object};
use crate::order::{self, Order};
use crate::{plan, unused};

/// Applies objects to one cluster.
#[derive(Clone)]
pub struct Applier<'a> {
    pub(crate) client: Client,
    pub(crate) confined: Option<String>,
    pub(crate) is_stale: bool,
    pub(crate) report: &'a dyn Fn(Event<'_>),
}

/// What the user should see.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    /// Input that has no effect, or a warning of the cluster.
    Warning(&'a str),
    /// What is happening.
    Progress(&'a str),
    /// An object has all of its changes.
    Applied(&'a Change<'a>),
}

/// Validated changes, and the order of their steps.
pub struct Plan<'a> {
    changes: Vec<Change<'a>>,
    rehearsal: Rehearsal<'a>,
}

impl<'a> Plan<'a> {
    /// The objects that change.
    #[must_use]
    pub fn changes(&self) -> &[Change<'a>] {
        &self.changes
    }

    /// The warnings that the execution would give, and what only the execution can check.
    #[must_use]
    pub fn caveats(&self) -> &[String] {
        &self.rehearsal.caveats
    }
}

impl<'a> Applier<'a> {
    /// `confined` is the only project that the client's requests can name, if there is one.
    pub fn new(client: Client, confined: Option<String>, report: &'a dyn Fn(Event<'_>)) -> Self {
        Self {
            client,
            confined,
            is_stale: false,
            report,
        }
    }

    /// Plans from the node's local state, which needs no quorum. Such a plan must not be executed.
    #[must_use]
    pub fn stale(self, is_stale: bool) -> Self {
        Self { is_stale, ..self }
    }

    /// The objects in a file.
    ///
    /// # Errors
    /// A mistake in the file, with its line.
    pub fn parse(&self, file: &str, bytes: &[u8]) -> Result<Vec<Object>, CodedError> {
        manifest::parse(
            file,
            bytes,
            self.confined.as_deref().unwrap_or(project_name::DEFAULT),
        )
    }

    /// Opens a dry run. `None` if the node is too old for that or a worker, or if the caller is only a viewer.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub fn dry_run(&self) -> Result<Option<DryRun<'a>>, CodedError> {
        DryRun::open(self)
    }

    /// Compares `objects` with the cluster, and tries the changes in a dry run.
    ///
    /// # Errors
    /// The objects cannot be applied. Nothing has changed.
    pub fn plan<'o>(&self, objects: &'o [Object]) -> Result<Plan<'o>, CodedError> {
        let changes = self.compare(objects)?;
        if changes.is_empty() {
            return Ok(Plan {
                changes,
                rehearsal: Rehearsal::default(),
            });
        }
        let rehearse = |order| {
            let dry_run = match self.dry_run() {
                // The long plans of others must not block an apply.
                Err(error) if error.code() == ErrorCode::Busy => {
                    return Err(CodedError::new(ErrorCode::TimedOut, error.message.clone()));
                }
                result => result?,
            };
            dry_run
                .map(|dry_run| dry_run.rehearse(objects, &changes, order))
                .transpose()
        };
        let rehearsal = match rehearse(Order::Canonical) {
            // Placement is greedy, so an author may have found an order that packs better.
            Err(error)
                if matches!(
                    error.code(),
                    ErrorCode::Unschedulable | ErrorCode::NoRoomForNodeLoss
                ) =>
            {
                let rehearsal = rehearse(Order::Written).ok().flatten().ok_or(error)?;
                self.warn(
                    "the VMs fit only in the order in which they are written; give them a `node`",
                );
                Some(rehearsal)
            }
            Err(error) if error.code() == ErrorCode::TimedOut => {
                self.warn(&format!("the changes were validated only in part: {error}"));
                None
            }
            result => result?,
        };
        let rehearsal = rehearsal.map_or_else(|| self.probe(objects, &changes), Ok)?;
        Ok(Plan { changes, rehearsal })
    }

    /// Makes the changes, and waits until they are in effect.
    ///
    /// # Errors
    /// A step has failed. Planning and executing again continues from there.
    pub fn execute(&self, plan: &Plan<'_>) -> Result<(), CodedError> {
        let (mut executor, mut done) = (Executor::new(self), 0);
        for task in &plan.rehearsal.tasks {
            let change = &plan.changes[task.change];
            if let Err(error) = executor.apply(change, task.step) {
                let total = plan.changes.len();
                let part = if task.step > 0 {
                    ", and part of the next"
                } else {
                    ""
                };
                self.say(&format!(
                    "applied {done} of {total} changes{part}; run the command again to continue"
                ));
                return Err(error);
            }
            if task.step + 1 == change.steps.len() {
                done += 1;
                (self.report)(Event::Applied(change));
            }
        }
        for correction in &plan.rehearsal.corrections {
            executor.apply(correction, 0)?;
        }
        executor.finish()
    }

    /// The changes. Warns about the input that none of them uses.
    pub(crate) fn compare<'o>(&self, objects: &'o [Object]) -> Result<Vec<Change<'o>>, CodedError> {
        let current = Current::read(self, objects)?;
        let changes = plan::plan(objects, &current, self.confined.as_deref())?;
        self.warn_all(&unused::warnings(objects, &current));
        Ok(changes)
    }

    /// Without a dry run, the daemon can still check the settings of each VM.
    fn probe<'o>(
        &self,
        objects: &[Object],
        changes: &[Change<'_>],
    ) -> Result<Rehearsal<'o>, CodedError> {
        let mut caveats = vec![
            "permissions, quotas and capacity were not validated: that needs the operator role, on an upgraded node that is not a worker".to_owned(),
        ];
        for change in changes {
            let Some(probe) = &change.probe else { continue };
            match self.fetch(self.client.explain_new_guest(probe).raw()) {
                Ok(_) => {}
                Err(error) if error.code() == ErrorCode::Denied => {
                    caveats.push(format!(
                        "{} was not validated: {}",
                        change.object.title(),
                        error.message
                    ));
                }
                Err(error) => return Err(change.object.failed(error)),
            }
        }
        let tasks = order::tasks(objects, changes, Order::Written);
        Ok(Rehearsal {
            tasks,
            corrections: Vec::new(),
            caveats,
        })
    }

    pub(crate) fn fetch<T: DeserializeOwned>(&self, call: Call<T>) -> Result<T, CodedError> {
        Ok(call.stale(self.is_stale).wait()?)
    }

    pub(crate) fn warn(&self, text: &str) {
        (self.report)(Event::Warning(text));
    }

    pub(crate) fn warn_all(&self, texts: &[String]) {
        texts.iter().for_each(|text| self.warn(text));
    }

    pub(crate) fn say(&self, text: &str) {
        (self.report)(Event::Progress(text));
    }
}
