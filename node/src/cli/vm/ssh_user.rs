//! Selects the user for `godwit vm ssh`.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use godwit_proto::api::{Guest, Image, Provisioning};
use godwit_proto::cluster::{GuestPreferences, project_name, released_text};

use crate::cli::common::current_project::beside;
use crate::cli::common::session::Session;

/// The label of a VM that names the user to log in as.
pub(in super::super) const USER_LABEL: &str = GuestPreferences::SSH_USER_LABEL;
/// The label of a guest that names its image.
pub(in super::super) const IMAGE_LABEL: &str = godwit_proto::cluster::GuestOptions::IMAGE_LABEL;

/// The options of ssh(1) that take a value.
const SSH_OPTIONS_WITH_VALUE: &str = "BDEFIJLOPQRSWbceilmopw";

/// The user who has the VM's SSH keys.
pub(in super::super) fn default(session: &Session, guest: &Guest) -> Option<String> {
    let user = released_text::preferences(guest).ssh_user.or_else(|| {
        let name = guest.labels.get(IMAGE_LABEL)?;
        let image = session.get::<Image>(&beside(&guest.name, name)).ok();
        let recorded = image.and_then(|image| image.provisioning.default_user);
        recorded.or_else(|| user_of(project_name::local(name)).map(String::from))
    });
    user.filter(|name| Provisioning::is_user_name(name))
}

/// Whether ssh's `arguments` or its configuration files set a user for `host`.
pub(super) fn is_chosen(host: &str, arguments: &[String]) -> bool {
    names_user(arguments) || config_names_user(host, arguments) == Some(true)
}

fn names_user(arguments: &[String]) -> bool {
    options(arguments).into_iter().any(|(option, value)| {
        let keyword = value.trim_start().split(['=', ' ', '\t']).next();
        let is_user = keyword.is_some_and(|keyword| keyword.eq_ignore_ascii_case("user"));
        option == "l" || option == "o" && is_user
    })
}

/// `ssh -G` prints the local user name both by default and if it is configured. A marker after the configuration tells the
/// two apart, because the first value wins.
fn config_names_user(host: &str, arguments: &[String]) -> Option<bool> {
    const MARKER: &str = "user godwit-unset";
    let mut config = match options(arguments)
        .iter()
        .rfind(|(option, _)| *option == "F")
    {
        Some((_, path)) if Path::new(path).is_file() => std::fs::read(path).ok()?,
        Some(_) => return None,
        None => b"Include ~/.ssh/config /etc/ssh/ssh_config".to_vec(),
    };
    config.extend(format!("\nMatch final\n{MARKER}\n").bytes());
    let mut file = tempfile::NamedTempFile::new().ok()?;
    file.write_all(&config).ok()?;
    let output = Command::new("ssh")
        .arg("-GF")
        .arg(file.path())
        .arg(host)
        .output()
        .ok()?;
    let settings = String::from_utf8_lossy(&output.stdout);
    Some(settings.lines().find(|line| line.starts_with("user "))? != MARKER)
}

/// The options with a value among ssh's `arguments`. Options end where the remote command begins.
fn options(arguments: &[String]) -> Vec<(&str, &str)> {
    let mut arguments = arguments.iter().map(String::as_str);
    let mut options = Vec::new();
    while let Some(flags) = arguments.next().and_then(|word| word.strip_prefix('-')) {
        if flags.is_empty() || flags == "-" {
            break;
        }
        if let Some(at) = flags.find(|flag| SSH_OPTIONS_WITH_VALUE.contains(flag)) {
            options.push(match flags[at..].split_at(1) {
                (option, "") => (option, arguments.next().unwrap_or_default()),
                attached => attached,
            });
        }
    }
    options
}

/// Guesses the user from the name of an image that an older version imported, or whose root file system is unreadable.
fn user_of(image: &str) -> Option<&str> {
    let mut words = image.split(|c: char| !c.is_ascii_lowercase());
    let known = words.clone().find_map(|word| match word {
        "centos" | "rhel" => Some("cloud-user"),
        "alma" => Some("almalinux"),
        // Ubuntu's files are named after the release, as in `noble-server-cloudimg-amd64`.
        "cloudimg" => Some("ubuntu"),
        "almalinux" | "alpine" | "arch" | "debian" | "fedora" | "rocky" | "ubuntu" => Some(word),
        _ => None,
    });
    known.or(words.next().filter(|word| !word.is_empty()))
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
    fn images_of_distributions_name_their_users() {
        for (image, user) in [
            ("debian-13", Some("debian")),
            ("ubuntu-24.04", Some("ubuntu")),
            ("fedora", Some("fedora")),
            ("centos-10", Some("cloud-user")),
            ("noble-server-cloudimg-amd64", Some("ubuntu")),
            ("golden-debian", Some("debian")),
            ("arch-linux-x86-64-cloudimg", Some("arch")),
            ("9lives", None),
        ] {
            assert_eq!(user_of(image), user);
        }
    }
}
