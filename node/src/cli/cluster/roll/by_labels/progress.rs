//! Records the progress of a roll in a label of each node that it has yet to complete.
//!
//! Labels work with every released daemon, so a roll can upgrade them, and they are written with a compare-and-set. Each
//! names the process that drives the roll, which therefore cannot take a step after another has taken over.

use std::fmt;
use std::time::Duration;

use godwit_client::Client;
use godwit_proto::api::{Node, ReplaceLabels};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::cluster::roll::{in_use, taken_over};

/// Its value is `DRIVER.STEP`.
const LABEL: &str = godwit_control_plane::plan::rebalance::ROLL_LABEL;

/// The step that a node has reached, and that may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) enum Step {
    Pending,
    Draining,
    Command(CommandStep),
    /// Waiting for the node and its replicas.
    Returning,
    Restoring,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) struct CommandStep {
    /// The number of commands that have succeeded.
    pub(in super::super) index: usize,
    /// Identifies those commands, which the operator may have changed before resuming.
    pub(in super::super) earlier: u32,
    /// The node's lease, while the reboot that the last of them requested is outstanding.
    pub(in super::super) incarnation: Option<u64>,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pending => f.write_str("pending"),
            Self::Draining => f.write_str("draining"),
            Self::Command(step) => {
                write!(f, "command-{}-{:x}", step.index, step.earlier)?;
                step.incarnation.map_or(Ok(()), |at| write!(f, "-{at}"))
            }
            Self::Returning => f.write_str("returning"),
            Self::Restoring => f.write_str("restoring"),
        }
    }
}

impl Step {
    /// The recorded step. One that cannot be parsed counts as the start of the drain, from which everything is repeated.
    pub(in super::super) fn of(node: &Node) -> Self {
        node.labels.get(LABEL).map_or(Self::Pending, |value| {
            let step = value
                .split_once('.')
                .and_then(|(_, step)| Self::parse(step));
            step.unwrap_or(Self::Draining)
        })
    }

    fn parse(text: &str) -> Option<Self> {
        Some(match text.split('-').collect::<Vec<_>>()[..] {
            ["pending"] => Self::Pending,
            ["draining"] => Self::Draining,
            ["returning"] => Self::Returning,
            ["restoring"] => Self::Restoring,
            ["command", index, earlier, ref rest @ ..] if rest.len() <= 1 => {
                Self::Command(CommandStep {
                    index: index.parse().ok()?,
                    earlier: u32::from_str_radix(earlier, 16).ok()?,
                    incarnation: rest.first().map(|at| at.parse()).transpose().ok()?,
                })
            }
            _ => return None,
        })
    }
}

pub(in super::super) fn is_marked(node: &Node) -> bool {
    node.labels.contains_key(LABEL)
}

/// The labels, as written by this process.
pub(in super::super) struct Progress {
    client: Client,
    /// The start of this process's label values.
    driver: String,
    timeout: Duration,
}

impl Progress {
    pub(in super::super) fn new(client: Client, driver: u32, timeout: Duration) -> Self {
        Self {
            client,
            driver: format!("{driver:08x}."),
            timeout,
        }
    }

    /// Becomes the driver for `nodes`, unless their labels have changed since they were read.
    pub(in super::super) fn claim(&self, nodes: &[Node]) -> Result<(), CodedError> {
        let claimed = nodes.iter().try_for_each(|node| {
            let value = format!("{}{}", self.driver, Step::of(node));
            let seen = node.labels.get(LABEL).map(String::as_str);
            self.replace(&node.id, Some(&value), |now| now == seen)
        });
        // Two rolls of different nodes may have started concurrently. At least one of them sees the other.
        let alone = claimed.and_then(|()| {
            let all = self.retry(|| Ok(self.client.list::<Node>().wait()?.items))?;
            let is_foreign = |node: &&Node| {
                is_marked(node) && !self.is_mine(node.labels.get(LABEL).map(String::as_str))
            };
            all.iter().find(is_foreign).map(in_use).map_or(Ok(()), Err)
        });
        if alone.is_err() {
            for node in nodes.iter().filter(|node| !is_marked(node)) {
                // If this fails too, `--abort` removes the label.
                let _ = self.complete(&node.id);
            }
        }
        alone
    }

    /// Records that `node` enters `step`. Fails if this process is no longer the driver.
    pub(in super::super) fn enter(&self, node: &str, step: Step) -> Result<(), CodedError> {
        let value = format!("{}{step}", self.driver);
        self.replace(node, Some(&value), |now| self.is_mine(now))
    }

    pub(in super::super) fn complete(&self, node: &str) -> Result<(), CodedError> {
        self.replace(node, None, |now| self.is_mine(now))
    }

    /// Removes the label of any driver.
    pub(in super::super) fn forget(&self, node: &Node) -> Result<(), CodedError> {
        self.replace(&node.id, None, |_| true)
    }

    /// Repeats `call` while the cluster has no leader or the daemon restarts, which a roll itself causes.
    pub(in super::super) fn retry<T>(
        &self,
        call: impl FnMut() -> Result<T, CodedError>,
    ) -> Result<T, CodedError> {
        self.client.follower().tolerating(self.timeout).retry(call)
    }

    fn is_mine(&self, value: Option<&str>) -> bool {
        value.is_some_and(|value| value.starts_with(&self.driver))
    }

    fn replace(
        &self,
        node: &str,
        value: Option<&str>,
        may_replace: impl Fn(Option<&str>) -> bool,
    ) -> Result<(), CodedError> {
        const MAX_CONFLICTS: u32 = 16;
        for _ in 0..MAX_CONFLICTS {
            let attempt = || {
                let mut node: Node = self.client.show(node).wait()?;
                let now = node.labels.remove(LABEL);
                // An earlier attempt may have succeeded without a response.
                if now.as_deref() == value {
                    return Ok(true);
                }
                if !may_replace(now.as_deref()) {
                    return Err(taken_over());
                }
                node.labels
                    .extend(value.map(|value| (LABEL.into(), value.into())));
                let request = ReplaceLabels {
                    labels: node.labels,
                    revision: Some(node.revision),
                };
                match self.client.replace_node_labels(&node.id, &request).wait() {
                    Err(error) if error.code() == ErrorCode::Conflict => Ok(false),
                    written => Ok(written.map(|_| true)?),
                }
            };
            if self.retry(attempt)? {
                return Ok(());
            }
        }
        let text = format!("cannot record the roll's progress: node {node} keeps changing");
        Err(CodedError::new(ErrorCode::Busy, text))
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::limits::MAX_LABEL_BYTES;

    use super::*;

    #[test]
    fn every_step_fits_a_label_and_is_parsed_again() {
        let command = |incarnation| {
            Step::Command(CommandStep {
                index: 9999,
                earlier: u32::MAX,
                incarnation,
            })
        };
        let simple = [
            Step::Pending,
            Step::Draining,
            Step::Returning,
            Step::Restoring,
        ];
        for step in simple
            .into_iter()
            .chain([None, Some(u64::MAX)].map(command))
        {
            assert!(format!("ffffffff.{step}").len() <= MAX_LABEL_BYTES);
            assert_eq!(Step::parse(&step.to_string()), Some(step));
        }
        for text in [
            "",
            "done",
            "command",
            "command-1",
            "command-1-f-x",
            "command-1-f-2-3",
        ] {
            assert_eq!(Step::parse(text), None, "{text}");
        }
    }
}
