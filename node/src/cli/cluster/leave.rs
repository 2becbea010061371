//! `godwit cluster leave`.

use std::process::ExitCode;
use std::time::Instant;

use clap::Args;
use godwit_proto::api::{Node, Standing};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::confirm::Confirm;
use crate::cli::common::session::{LOOK_EVERY, Reach, Session};
use crate::cli::common::waiting::{Wait, check_timeout, tell_on_interrupt};

/// Remove this node from the cluster, migrating its VMs and transferring its vote to another node
///
/// The daemon exits once the node has left. The operation continues if this command exits or the daemon restarts; cancel
/// it with `godwit node uncordon`. A VM that cannot be migrated keeps running and delays completion.
#[derive(Args, Debug)]
pub(crate) struct Leave {
    #[command(flatten)]
    reach: Reach,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    confirm: Confirm,
}

impl Leave {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.for_this_host().run(|session| self.run(session))
    }

    fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let question = "Migrate all VMs off this node and remove it from its cluster?";
        self.confirm.ask(question)?;
        let begun = session.client.leave_cluster().document().wait()?;
        let name = &begun.node.name;
        if self.wait.is_detached() {
            return session.done(begun.raw(), &format!("node {name} is leaving"));
        }
        let how =
            "`godwit cluster status` shows the progress, and `godwit node uncordon` cancels it";
        let _words = tell_on_interrupt(session, how);
        let (since, mut told) = (Instant::now(), String::new());
        loop {
            std::thread::sleep(LOOK_EVERY);
            let status = session.fetch(session.client.cluster_status().document())?;
            match status.standing {
                Standing::Left => {
                    return session.done(&status, &format!("node {name} has left the cluster"));
                }
                Standing::Leaving => {}
                Standing::Invited | Standing::Member | Standing::Removed => {
                    let message = format!("node {name} is no longer leaving: it was uncordoned");
                    return Err(CodedError::new(ErrorCode::Cancelled, message)
                        .with_fix("see `godwit event watch` for the user who uncordoned it"));
                }
            }
            let what = format!("node {name} has not left");
            check_timeout(since, self.wait.timeout(), &what)?;
            let text = self.progress(session, name, status.held_up.as_deref());
            if text != told && session.output.is_for_people() {
                eprintln!("{text}");
                told = text;
            }
        }
    }

    /// What is left to do, as far as this node knows.
    fn progress(&self, session: &mut Session, name: &str, held_up: Option<&str>) -> String {
        let node = session.client.show::<Node>(name).stale(true).wait();
        let left = match node.map(|node| node.guests) {
            Ok(0) => "removing the node from the cluster".into(),
            Ok(guests) => format!("VMs left on node {name}: {guests}"),
            // The node is no longer in the list.
            Err(_) => "removing the node from Raft membership".into(),
        };
        match held_up {
            Some(reason) => format!("{left} ({reason})"),
            None => left,
        }
    }
}
