//! `godwit image pull` and `godwit image catalog`.

use clap::Args;
use godwit_proto::api::{Image, ImagePull, PullImage};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::size::bytes;

use super::{Line, name_of, told};
use crate::cli::common::session::Session;
use crate::cli::common::table::Table;
use crate::cli::common::text::sign;
use crate::cli::common::waiting::{Detach, tell_on_interrupt};

#[derive(Args, Debug)]
pub(crate) struct Pull {
    /// Name from `godwit image catalog`, such as debian-13, or a URL (cluster administrators only)
    #[arg(value_name = "NAME|URL")]
    source: String,
    /// SHA-256 or SHA-512 digest of the file, or the URL of a checksum file; required for a URL
    #[arg(long, value_name = "DIGEST|URL")]
    checksum: Option<String>,
    /// Image name: a-z, 0-9, dashes and dots [default: the catalog name, or derived from the URL]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Cancel the running pull of this image
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    detach: Detach,
}

impl Pull {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let derived = || name_of(&self.source).filter(|_| self.source.contains("://"));
        let name = self.name.clone().or_else(derived);
        if self.cancel {
            let pull = session
                .client
                .cancel_image_pull(name.as_ref().unwrap_or(&self.source))
                .wait()?;
            return session.done(&pull, &format!("canceling the pull of image {}", pull.name));
        }
        let request = PullImage {
            source: self.source.clone(),
            name,
            checksum: self.checksum.clone(),
        };
        let pull = session.client.pull_image(&request).wait()?;
        let hint = "repeat the command to follow it, or add --cancel";
        if self.detach.is_detached() {
            return session.done(&pull, &format!("pulling image {}; {hint}", pull.name));
        }
        let _hint = tell_on_interrupt(session, hint);
        let finished = match pull.phase.is_running() {
            true => wait_for(session, &pull.id),
            false => Ok(pull),
        };
        session.output.progress("");
        let pull = finished?;
        if let Some(failure) = pull.error {
            return Err(failure.into());
        }
        session.warn(&pull.warnings);
        let image: Image = session.get(&pull.id)?;
        if let Some(startup) = image.startup {
            session.say(&format!("{}: {}", image.name, told(startup)));
        }
        session.done(
            &image,
            &format!(
                "pulled image {}, {}, checksum verified",
                image.name,
                bytes(image.size_bytes)
            ),
        )
    }
}

/// A pull is the work of one node, so the cluster has no record of it.
fn wait_for(session: &Session, id: &str) -> Result<ImagePull, CodedError> {
    session.follower().until(|_| {
        let mut pulls = session.client.image_pulls().wait()?.items.into_iter();
        let pull = pulls.find(|one| one.id == id).ok_or_else(|| {
            CodedError::new(
                ErrorCode::NotFound,
                "the node no longer has the pull; its daemon may have restarted",
            )
            .with_fix("repeat the command to resume")
        })?;
        if !pull.phase.is_running() {
            return Ok(Some(pull));
        }
        let line = Line::new(session.output, &pull.name, &sign(&pull.phase));
        match pull.total_bytes {
            Some(total) => line.tell(pull.done_bytes, total),
            None => line.write(&bytes(pull.done_bytes)),
        }
        Ok(None)
    })
}

pub(super) fn catalog(session: &Session) -> Result<(), CodedError> {
    let catalog = session.client.image_catalog().wait()?;
    let mut table = Table::new(&["NAME", "DESCRIPTION"]);
    for image in &catalog.items {
        table.row(vec![image.name.clone(), image.description.clone()]);
    }
    session.done(&catalog, &table.to_string())
}
