//! `godwit volume retained`.

use std::time::Duration;

use clap::Subcommand;
use godwit_client::parse;
use godwit_proto::api::{RetainedCopy, Volume, Written};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::size::bytes;

use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Listed, list};
use crate::cli::common::session::Session;
use crate::cli::common::text::{age, sign};
use crate::cli::common::waiting::Wait;

const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(crate) enum RetainedCommand {
    /// List retained copies
    #[command(visible_alias = "ls")]
    List,
    /// Turn a retained copy into a new volume
    Restore {
        /// Name or ID of the retained copy
        copy: String,
        /// Name of the new volume
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Delete a retained copy
    #[command(visible_alias = "rm")]
    Delete {
        /// Name or ID of the retained copy
        copy: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl RetainedCommand {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        match self {
            Self::List => list(session, session.client.list::<RetainedCopy>()),
            Self::Restore { copy, name, wait } => {
                let copy = session.find::<RetainedCopy>(copy, Purpose::End)?;
                let mut written: Written<Volume> =
                    parse(session.change(session.client.restore_retained_copy(&copy, name))?)?;
                if wait.is_detached() {
                    return session.done(&written, &format!("restoring {copy} as volume {name}"));
                }
                written.object = Some(await_restore(
                    session,
                    &written.id,
                    wait.limit(RESTORE_TIMEOUT),
                )?);
                session.done(&written, &format!("restored {copy} as volume {name}"))
            }
            Self::Delete { copy, confirm } => {
                let copy = session.find::<RetainedCopy>(copy, Purpose::End)?;
                confirm.ask(&format!("Delete retained copy {copy} and all its data?"))?;
                let deleted = session.client.delete::<RetainedCopy>(&copy).raw().wait()?;
                session.done(&deleted, &format!("retained copy {copy} is being deleted"))
            }
        }
    }
}

impl Listed for RetainedCopy {
    const COLUMNS: &[&str] = &["NAME", "REASON", "POOL", "NODE", "SIZE", "AGE", "EXPIRES"];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            sign(&self.reason) + if self.damaged { " (damaged)" } else { "" },
            self.pool.name.clone(),
            self.node
                .as_ref()
                .map_or_else(String::new, |node| node.name.clone()),
            bytes(self.size_bytes),
            age(self.created),
            match self.expires {
                _ if self.deleting => "(being deleted)".into(),
                _ if self.restoring.is_some() => "(being restored)".into(),
                Some(at) => at.to_string(),
                None => "never".into(),
            },
        ]
    }
}

fn await_restore(session: &mut Session, id: &str, limit: Duration) -> Result<Volume, CodedError> {
    let show = session.client.show::<Volume>(id);
    session.follower().until(|elapsed| {
        match session.poll(&show) {
            Ok(volume) if volume.holder.is_some() => {}
            Ok(volume) if !volume.deleting => return Ok(Some(volume)),
            Err(error) if error.code() != ErrorCode::NotFound => return Err(error),
            _ => {
                return Err(CodedError::new(
                    ErrorCode::NotFound,
                    "the file of the retained copy has been deleted",
                )
                .with_fix("look for another copy with `godwit volume retained list`"));
            }
        }
        if elapsed >= limit {
            return Err(CodedError::new(
                ErrorCode::TimedOut,
                "the copy's node has not restored it yet",
            )
            .with_fix("the restore continues; check that node's pool and log"));
        }
        Ok(None)
    })
}
