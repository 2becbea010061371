//! `godwit vm ssh`: logs in to a guest through the cluster, from any node or client.

use std::os::unix::process::CommandExt;
use std::process::Command;

use clap::Args;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use godwit_system::shell;

use super::name::Name;
use super::ssh_user;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::{Reach, Session};

/// Log in to a VM over SSH
///
/// The connection is tunneled through the cluster, so the VM does not need an address reachable from this machine. If the
/// guest is still booting, the command waits for its SSH server. In ssh_config, the host is the VM's name, or NAME.PROJECT
/// outside the project default.
#[derive(Args, Debug)]
pub(super) struct Ssh {
    #[command(flatten)]
    guest: Name,
    /// Seconds to wait for the guest's SSH server
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    wait: u32,
    /// Arguments for ssh: options, and a command to run in the guest. Unless `-l` or ssh_config sets a user, logs in as the
    /// user in the VM's `ssh-user` label, or as the image's default user
    #[arg(
        value_name = "ARGUMENTS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    arguments: Vec<String>,
}

impl Ssh {
    pub(super) fn run(&self, session: &mut Session, reach: &Reach) -> Result<(), CodedError> {
        let guest = self.guest.lookup(session, Purpose::Use)?;
        if guest.networks.iter().all(|card| card.address.is_none()) {
            let name = &guest.name;
            let text = format!("VM {name} has no NIC on a NAT network for SSH to use");
            let fix = format!(
                "use `godwit vm console {name}`, or connect with ssh directly to the VM's address"
            );
            return Err(CodedError::new(ErrorCode::WrongState, text).with_fix(fix));
        }
        let (id, host) = checked_names(&guest.id, &guest.name)?;
        let program = std::env::current_exe();
        let program = program.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        // ssh expands `%` before it passes the command to a shell.
        let program = shell::word(&program.display().to_string()).replace('%', "%%");
        // The proxy does the waiting, because sshd penalizes probes that connect without logging in.
        let proxy = format!("{program} vm forward --wait {} {id} %p", self.wait);
        let mut ssh = Command::new("ssh");
        ssh.envs(reach.variables())
            .args(["-o", &format!("ProxyCommand={proxy}")])
            // The name may belong to another guest later, the id never does.
            .args(["-o", &format!("HostKeyAlias=godwit-{id}")])
            .args(["-o", "StrictHostKeyChecking=accept-new"]);
        // ssh uses the first user that it is given, so the default must be left out for the caller's to apply.
        if !ssh_user::is_chosen(&host, &self.arguments)
            && let Some(user) = ssh_user::default(session, &guest)
        {
            ssh.args(["-o", &format!("User={user}")]);
        }
        // ssh also accepts options after the host.
        ssh.arg(host).args(&self.arguments);
        let error = ssh.exec();
        let text = format!("cannot run ssh: {error}");
        Err(CodedError::new(ErrorCode::Other, text).with_fix("install the openssh-client package"))
    }
}

/// Validates the ID and name that the server sent. ssh passes the ID to a shell, and takes a name with a leading dash
/// for an option. Returns the host for ssh_config, which is `web.red` for the VM `red/web`.
fn checked_names(id: &str, name: &str) -> Result<(GuestId, String), CodedError> {
    let host = match name.split_once('/') {
        Some((project, local)) => format!("{local}.{project}"),
        None => name.to_owned(),
    };
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_host =
        host.starts_with(|c: char| c.is_ascii_alphanumeric()) && host.chars().all(is_plain);
    match id.parse() {
        Ok(id) if is_host => Ok((id, host)),
        _ => {
            let text = format!("the server sent an invalid VM ID {id:?} or name {name:?}");
            Err(CodedError::new(ErrorCode::Other, text)
                .with_fix("check that the address belongs to a node of your cluster"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_the_server_becomes_neither_a_command_nor_an_option() {
        let id = GuestId::from_bytes([7; 16]);
        let text = id.to_string();
        assert_eq!(checked_names(&text, "web-1").unwrap(), (id, "web-1".into()));
        assert_eq!(checked_names(&text, "red/web").unwrap().1, "web.red");
        for (id, name) in [
            ("x; touch file", "web"),
            (&*format!("{text} $(id)"), "web"),
            (&*text, "-oLocalCommand=id"),
            (&*text, "red/-oLocalCommand"),
            (&*text, "web`id`"),
            (&*text, "root@web"),
            (&*text, ""),
        ] {
            assert!(checked_names(id, name).is_err(), "{id} {name}");
        }
    }
}
