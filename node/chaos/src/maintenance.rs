//! What the cluster and its operator do by themselves during a scenario: rebalancing, rolling maintenance and upgrades.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use godwit_lab::Lab;
use godwit_proto::api::{self, Configure, StartRoll, Strategy};
use godwit_proto::cluster::RebalanceMode;
use godwit_proto::codes::{CodedError, ErrorCode};
use tempfile::TempDir;

use crate::faults::FaultyLab;
use crate::journal::Journal;
use crate::workload::{Failure, Target};

/// Longer than a lease, as a real reboot is.
const REBOOT_TIME: Duration = Duration::from_secs(4);
/// After this time a step of a roll or an upgrade fails. A roll is then resumed.
const STEP_TIMEOUT_S: u32 = 30;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);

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

/// Two copies of the binary, which are installed in turn. Nodes compare files, so each upgrade replaces every process.
pub(crate) struct Binaries {
    original: PathBuf,
    installs: usize,
}

impl Binaries {
    pub(crate) fn new(original: &Path) -> Self {
        Self {
            original: original.into(),
            installs: 0,
        }
    }

    /// The first call must precede the start of the nodes.
    pub(crate) fn install_next(&mut self, lab: &mut Lab) -> Result<(), CodedError> {
        let installed = lab.dir().join("godwit");
        let copy = installed.with_extension((self.installs % 2).to_string());
        let link = installed.with_extension("new");
        let install = || {
            if !copy.exists() {
                fs::copy(&self.original, &copy)?;
            }
            fs::hard_link(&copy, &link)?;
            fs::rename(&link, &installed)
        };
        install().map_err(|error| {
            CodedError::new(
                ErrorCode::Disk,
                format!("cannot create {}: {error}", installed.display()),
            )
            .with_fix("choose another directory with --dir")
        })?;
        self.installs += 1;
        for node in 0..lab.names().len() {
            lab.set_command(node, vec![installed.clone().into()]);
        }
        Ok(())
    }

    pub(crate) fn upgrade(&mut self, target: &mut FaultyLab) -> Result<String, Failure> {
        let rolls = target.api().list::<api::Roll>().wait()?.items;
        if rolls.iter().all(|roll| roll.ended.is_some()) {
            self.install_next(&mut target.lab)?;
        }
        let request = StartRoll {
            upgrade: true,
            batches: target.lab.names().chunks(1).map(Vec::from).collect(),
            timeout_seconds: STEP_TIMEOUT_S,
            ..StartRoll::default()
        };
        target.api().create(&request).wait()?;
        Ok(String::new())
    }
}

/// A `godwit cluster roll` that reboots every node. It is resumed whenever a fault stops it.
pub(crate) struct Roll {
    /// `None` between a failure and the next attempt.
    child: Option<Child>,
    /// The roll's command asks for a reboot by creating a file with the node's name here.
    requests: TempDir,
    down_until: Vec<Instant>,
    /// The IDs of the rolls from before this one.
    earlier: Option<Vec<String>>,
    next_attempt: Instant,
    attempts: usize,
    last_error: String,
}

impl Roll {
    pub(crate) fn new(lab: &Lab) -> Result<Self, CodedError> {
        Ok(Self {
            child: None,
            requests: tempfile::tempdir().map_err(failed)?,
            down_until: vec![Instant::now(); lab.names().len()],
            earlier: None,
            next_attempt: Instant::now(),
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
            return self.start(lab).map_err(failed);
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

    /// Starts or resumes the roll through the next node, if that responds. Returns whether the roll has ended instead: it was
    /// canceled, or the cluster has completed it alone.
    fn start(&mut self, lab: &Lab) -> io::Result<bool> {
        if Instant::now() < self.next_attempt {
            return Ok(false);
        }
        self.next_attempt = Instant::now() + ATTEMPT_INTERVAL;
        let api_nodes = lab.api_nodes();
        let node = api_nodes[self.attempts % api_nodes.len()];
        self.attempts += 1;
        let Ok(rolls) = lab.api(node).list::<api::Roll>().wait() else {
            return Ok(false);
        };
        let mut rolls = rolls.items.iter().filter(|roll| !roll.upgrade);
        let earlier = self
            .earlier
            .get_or_insert_with(|| rolls.clone().map(|roll| roll.id.clone()).collect());
        let has_begun = match rolls.find(|roll| !earlier.contains(&roll.id)) {
            Some(own) if own.ended.is_some() => return Ok(true),
            own => own.is_some(),
        };
        let mut command = lab.operator_command(node);
        command.args([
            "cluster",
            "roll",
            "--yes",
            "--settle",
            "0",
            "--timeout",
            &STEP_TIMEOUT_S.to_string(),
        ]);
        command
            .args(["--reboots", "last", "--run", "touch {node}"])
            .args(has_begun.then_some("--resume"));
        let child = command
            .current_dir(self.requests.path())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        self.child = Some(child);
        Ok(false)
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
