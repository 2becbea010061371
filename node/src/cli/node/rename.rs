//! `godwit node rename`.

use std::path::PathBuf;

use clap::Args;
use godwit_control_plane::state::check_identity;
use godwit_daemon::config::{DataDir, NodeConfig};
use godwit_proto::api::Node;
use godwit_proto::cluster::Labels;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::args::DATA_DIR;
use crate::cli::common::output::Output;
use crate::cli::common::session::Reach;

/// Rename the node on this host. The name takes effect when its daemon restarts; its VMs keep running
#[derive(Args, Debug)]
pub(crate) struct Rename {
    /// The new name: a-z, 0-9 and dashes
    #[arg(value_name = "NEW")]
    name: String,
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
}

impl Rename {
    pub(crate) fn run(&self, reach: &Reach) -> Result<(), CodedError> {
        check_identity(&self.name, &Labels::none(), "")?;
        let data = DataDir::existing(&self.data_dir)?;
        let mut config = NodeConfig::load(&data)?;
        if self.is_taken(reach) == Some(true) {
            let text = format!("another node has the name {}", self.name);
            return Err(
                CodedError::new(ErrorCode::AlreadyExists, text).with_fix("choose another name")
            );
        }
        let old = std::mem::replace(&mut config.name, self.name.clone());
        config.save(&data)?;
        Output::default().say(&format!(
            "node {old} becomes {} when its daemon restarts: systemctl restart godwit",
            self.name
        ));
        Ok(())
    }

    /// `None` if the daemon does not respond. It then checks the name at its start.
    fn is_taken(&self, reach: &Reach) -> Option<bool> {
        let client = reach.for_this_host().client().ok()?;
        let own = client.cluster_status().wait().ok()?.node.id;
        Some(client.show::<Node>(&self.name).stale(true).wait().ok()?.id != own)
    }
}
