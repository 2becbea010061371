//! The options of `godwit chaos run --cluster` for power cuts and reboots of the cluster's hosts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgGroup, Args, value_parser};
use godwit_chaos::outages::{HostAction, HostControl, Outages};
use godwit_client::Client;
use godwit_connect::{Connection, Settings};
use godwit_proto::codes::CodedError;

use crate::cli::common::host_command::Command;

const HEADING: &str = "Outages of your own hosts";
const COMMAND_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("host_command").multiple(true).requires("outages"))]
pub(crate) struct OutageArgs {
    /// With --cluster, cut the power of a host or reboot it N times. The nodes labeled chaos=allow must run no VMs
    #[arg(long, value_name = "N", help_heading = HEADING, value_parser = value_parser!(u64).range(1..=10_000))]
    #[arg(requires_all = ["cluster", "host_command"], conflicts_with_all = ["duration", "vm", "node"])]
    outages: Option<u64>,
    /// Shell command that cuts the power of the host {node}, without a shutdown
    #[arg(long, value_name = "COMMAND", help_heading = HEADING, value_parser = parse_command)]
    #[arg(group = "host_command", requires = "power_on")]
    power_off: Option<String>,
    /// Shell command that turns the host {node} on again
    #[arg(long, value_name = "COMMAND", help_heading = HEADING, value_parser = parse_command)]
    #[arg(group = "host_command", requires = "power_off")]
    power_on: Option<String>,
    /// Shell command that reboots the host {node}
    #[arg(long, value_name = "COMMAND", help_heading = HEADING, value_parser = parse_command)]
    #[arg(group = "host_command")]
    reboot: Option<String>,
    /// Connect to this node over TLS instead of the local daemon; repeat it, so that one node is always up
    #[arg(long, value_name = "https://HOST:PORT", help_heading = HEADING)]
    #[arg(requires = "cluster", conflicts_with_all = ["socket", "node"])]
    api: Vec<String>,
    /// File with a cluster administrator's API token [default: the token in $GODWIT_TOKEN, or $GODWIT_TOKEN_FILE]
    #[arg(long, value_name = "FILE", help_heading = HEADING, requires = "api")]
    token_file: Option<PathBuf>,
}

/// Without the placeholder, a command would hit another host than the one whose VMs were checked.
fn parse_command(text: &str) -> Result<String, &'static str> {
    let has_placeholder = text.contains("{node}");
    (has_placeholder.then(|| text.into())).ok_or("the command must contain {node}")
}

impl OutageArgs {
    /// A client for each `--api`.
    pub(crate) fn clients(&self) -> Result<Vec<Client>, CodedError> {
        let client = |api: &String| {
            let options = Settings {
                api: Some(api.clone()),
                token_file: self.token_file.clone(),
                ..Settings::default()
            };
            let mut connection = Connection::choose(options, None, false)?;
            // The run must see the VMs of all projects, to spare them.
            connection.project = None;
            connection.client()
        };
        self.api.iter().map(client).collect()
    }

    pub(crate) fn outages(&self) -> Option<Outages> {
        Some(Outages {
            count: self.outages?,
            control: Arc::new(self.clone()),
        })
    }

    const fn command(&self, action: HostAction) -> Option<&String> {
        match action {
            HostAction::PowerOff => self.power_off.as_ref(),
            HostAction::PowerOn => self.power_on.as_ref(),
            HostAction::Reboot => self.reboot.as_ref(),
        }
    }
}

impl HostControl for OutageArgs {
    fn supports(&self, action: HostAction) -> bool {
        self.command(action).is_some()
    }

    fn run(&self, action: HostAction, node: &str) -> Result<(), CodedError> {
        let command = Command {
            text: self.command(action).cloned().unwrap_or_default(),
            reboots: action != HostAction::PowerOn,
        };
        command.run(node, COMMAND_TIMEOUT).map(drop)
    }
}
