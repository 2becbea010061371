//! `godwit vm ssh`: logs in to a guest through the cluster, from any node or client.

use std::os::unix::process::CommandExt;
use std::process::Command;

use clap::Args;
use godwit_proto::api::Guest;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use godwit_system::shell;

use super::super::find::Purpose;
use super::super::session::{Reach, Session};
use super::Name;

/// The label of a guest that names its image.
pub(super) const IMAGE_LABEL: &str = godwit_proto::cluster::GuestOptions::IMAGE_LABEL;

/// The options of ssh(1) that take a value.
const SSH_OPTIONS_WITH_VALUE: &str = "BDEFIJLOPQRSWbceilmopw";

/// Log in to a VM over SSH
///
/// The connection is tunneled through the cluster, so the VM does not need an address reachable from this machine.
#[derive(Args, Debug)]
pub(super) struct Ssh {
    #[command(flatten)]
    guest: Name,
    /// Arguments for ssh: options, and a command to run in the guest. Without `-l`, logs in as the image's default user,
    /// such as debian or ubuntu
    #[arg(
        value_name = "ARGUMENTS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    arguments: Vec<String>,
}

impl Ssh {
    pub(super) fn run(&self, session: &mut Session, reach: &Reach) -> Result<(), CodedError> {
        let named = self.guest.find(session, Purpose::Use)?;
        let guest: Guest = session.get(&named)?;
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
        let mut ssh = Command::new("ssh");
        ssh.envs(reach.variables())
            .args(["-o", &format!("ProxyCommand={program} vm forward {id} %p")])
            // The name may belong to another guest later, the id never does.
            .args(["-o", &format!("HostKeyAlias=godwit-{id}")])
            .args(["-o", "StrictHostKeyChecking=accept-new"]);
        // ssh uses the first user that it is given, so the default must be left out for the caller's to apply.
        if !names_user(&self.arguments)
            && let Some(image) = guest.labels.get(IMAGE_LABEL)
            && let Some(user) = user_of(image)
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
/// for an option.
fn checked_names<'a>(id: &str, name: &'a str) -> Result<(GuestId, &'a str), CodedError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_host =
        name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_plain);
    match id.parse() {
        Ok(id) if is_host => Ok((id, name)),
        _ => {
            let text = format!("the server sent an invalid VM ID {id:?} or name {name:?}");
            Err(CodedError::new(ErrorCode::Other, text)
                .with_fix("check that the address belongs to a node of your cluster"))
        }
    }
}

/// Whether ssh's `arguments` choose the user, with `-l` or `-o User`. Options end where the remote command begins.
fn names_user(arguments: &[String]) -> bool {
    let mut arguments = arguments.iter().map(String::as_str);
    while let Some(flags) = arguments.next().and_then(|word| word.strip_prefix('-')) {
        if flags.is_empty() || flags == "-" {
            break;
        }
        let Some(at) = flags.find(|flag| SSH_OPTIONS_WITH_VALUE.contains(flag)) else {
            continue;
        };
        let (option, value) = match flags[at..].split_at(1) {
            (option, "") => (option, arguments.next().unwrap_or_default()),
            attached => attached,
        };
        let keyword = value.trim_start().split(['=', ' ', '\t']).next();
        let is_user = keyword.is_some_and(|keyword| keyword.eq_ignore_ascii_case("user"));
        if option == "l" || option == "o" && is_user {
            return true;
        }
    }
    false
}

/// The user of a distribution's cloud image, from the name of the image.
fn user_of(image: &str) -> Option<&str> {
    let end = image.find(|c: char| !c.is_ascii_lowercase());
    match &image[..end.unwrap_or(image.len())] {
        "" => None,
        "centos" | "rhel" => Some("cloud-user"),
        "alma" => Some("almalinux"),
        user => Some(user),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_among_the_options_wins_and_the_remote_command_names_none() {
        for (arguments, expected) in [
            ("-l root", true),
            ("-lroot uptime", true),
            ("-tvl root", true),
            ("-i key -p 22 -l root", true),
            ("-o User=root", true),
            ("-ouser=root", true),
            ("", false),
            ("ls -l", false),
            ("-t ls -l /", false),
            ("-- -l", false),
            ("-i -l", false),
            ("-ilocal.key", false),
            ("-o UserKnownHostsFile=/dev/null", false),
        ] {
            let words: Vec<_> = arguments.split_whitespace().map(String::from).collect();
            assert_eq!(names_user(&words), expected, "{arguments}");
        }
    }

    #[test]
    fn text_from_the_server_becomes_neither_a_command_nor_an_option() {
        let id = GuestId::from_bytes([7; 16]);
        let text = id.to_string();
        assert_eq!(checked_names(&text, "web-1").unwrap(), (id, "web-1"));
        for (id, name) in [
            ("x; touch file", "web"),
            (&*format!("{text} $(id)"), "web"),
            (&*text, "-oLocalCommand=id"),
            (&*text, "web`id`"),
            (&*text, "root@web"),
            (&*text, ""),
        ] {
            assert!(checked_names(id, name).is_err(), "{id} {name}");
        }
    }

    #[test]
    fn images_of_distributions_name_their_users() {
        for (image, user) in [
            ("debian-13", Some("debian")),
            ("ubuntu-24.04", Some("ubuntu")),
            ("fedora", Some("fedora")),
            ("centos-10", Some("cloud-user")),
            ("9lives", None),
        ] {
            assert_eq!(user_of(image), user);
        }
    }
}
