//! What the cluster and its operator do by themselves during a scenario: rebalancing and rolling maintenance.

use std::fs;
use std::io::{self, Read};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use godwit_control_plane::plan::rebalance::ROLL_LABEL;
use godwit_lab::Lab;
use godwit_proto::api::{Configure, Node, Strategy};
use godwit_proto::cluster::RebalanceMode;
use godwit_proto::codes::{CodedError, ErrorCode};
use tempfile::TempDir;

use crate::journal::Journal;
use crate::workload::{Failure, Target};

/// Longer than a lease, so that the roll sees the reboot.
const REBOOT_TIME: Duration = Duration::from_secs(4);
/// After this time a step of the roll fails, and the roll is resumed.
const STEP_TIMEOUT_S: &str = "30";

/// Canaries are nearly idle, so the leader gets another reason to migrate them: it packs what the scenario spreads.
pub(crate) fn set_rebalancing(target: &impl Target, is_on: bool) -> Result<String, Failure> {
    let (mode, strategy) = match is_on {
        true => (RebalanceMode::Auto, Strategy::Pack),
        false => (RebalanceMode::Off, Strategy::Spread),
    };
    let request = Configure {
        rebalance: Some(mode),
        strategy: Some(strategy),
        rebalance_window_seconds: Some(3),
        rebalance_cooldown_seconds: Some(0),
        rebalance_migrations_per_hour: Some(1000),
        ..Configure::default()
    };
    target.api().change_settings(&request).wait()?;
    Ok(String::new())
}

/// A `godwit cluster roll` that reboots every node. It is resumed whenever a fault stops it.
pub(crate) struct Roll {
    /// `None` between a failure and the next attempt.
    child: Option<Child>,
    /// The roll's command asks for a reboot by creating a file with the node's name here.
    requests: TempDir,
    down_until: Vec<Instant>,
    attempts: usize,
    last_error: String,
}

impl Roll {
    pub(crate) fn new(lab: &Lab) -> Result<Self, CodedError> {
        Ok(Self {
            child: None,
            requests: tempfile::tempdir().map_err(failed)?,
            down_until: vec![Instant::now(); lab.names().len()],
            attempts: 0,
            last_error: String::new(),
        })
    }

    pub(crate) fn is_rebooting(&self, node: usize) -> bool {
        Instant::now() < self.down_until[node]
    }

    /// Why the roll is not complete.
    pub(crate) fn describe(&self) -> String {
        format!(
            "the roll is not complete after {} attempts; {}",
            self.attempts, self.last_error
        )
    }

    /// Reboots the nodes that are due, and keeps the roll going. Returns whether it is complete.
    pub(crate) fn advance(&mut self, lab: &mut Lab, journal: &Journal) -> Result<bool, CodedError> {
        for (node, name) in lab.names().to_vec().iter().enumerate() {
            if fs::remove_file(self.requests.path().join(name)).is_ok() {
                journal.note(&format!("the roll reboots node {name}"));
                lab.kill_node(node);
                self.down_until[node] = Instant::now() + REBOOT_TIME;
            }
        }
        let Some(child) = &mut self.child else {
            self.child = self.start(lab).map_err(failed)?;
            return Ok(false);
        };
        let Some(status) = child.try_wait().map_err(failed)? else {
            return Ok(false);
        };
        let mut said = String::new();
        child
            .stderr
            .take()
            .map(|mut pipe| pipe.read_to_string(&mut said))
            .transpose()
            .map_err(failed)?;
        self.child = None;
        let error = said
            .lines()
            .find(|line| line.starts_with("error"))
            .unwrap_or_default();
        if !status.success() && error != self.last_error {
            journal.note(&format!("the roll stopped: {error}"));
            self.last_error = error.into();
        }
        Ok(status.success())
    }

    /// Starts or resumes the roll through the next node, if that responds.
    fn start(&mut self, lab: &Lab) -> io::Result<Option<Child>> {
        let api_nodes = lab.api_nodes();
        let node = api_nodes[self.attempts % api_nodes.len()];
        self.attempts += 1;
        let Ok(nodes) = lab.api(node).list::<Node>().wait() else {
            return Ok(None);
        };
        let has_begun = nodes
            .items
            .iter()
            .any(|node| node.labels.contains_key(ROLL_LABEL));
        let mut command = lab.operator_command(node);
        command.args([
            "cluster",
            "roll",
            "--yes",
            "--settle",
            "0",
            "--timeout",
            STEP_TIMEOUT_S,
        ]);
        command
            .args(["--reboots", "last", "--run", "touch {node}"])
            .args(has_begun.then_some("--resume"));
        command
            .current_dir(self.requests.path())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map(Some)
    }
}

impl Drop for Roll {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

#[allow(clippy::needless_pass_by_value)]
fn failed(error: io::Error) -> CodedError {
    CodedError::new(ErrorCode::Other, format!("cannot run the roll: {error}"))
}
