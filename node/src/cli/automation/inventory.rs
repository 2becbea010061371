//! `godwit inventory`: an Ansible dynamic inventory.
//!
//! Ansible evaluates inventory values as Jinja templates, and ssh passes `ProxyCommand` to a shell. So all text from the
//! server is checked, and all local text is quoted.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use godwit_control_plane::state::check_volume_name;
use godwit_proto::api::{Guest, GuestState, LabelMap};
use godwit_proto::cluster::{project_name, released_text};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use godwit_system::shell;
use serde::Serialize;
use serde_json::{Value, json};

use super::ansible_user;
use crate::cli::common::error::usage;
use crate::cli::common::session::{Reach, Session};
use crate::cli::vm::ssh_user;

/// The variables of [`Reach::variables`] that are paths.
const PATH_VARIABLES: [&str; 3] = ["GODWIT_IDENTITY", "GODWIT_SOCKET", "GODWIT_TOKEN_FILE"];
/// What Ansible takes for the control machine or for a group.
const RESERVED_NAMES: [&str; 3] = ["localhost", "all", "ungrouped"];
/// How long the proxy waits for the SSH server of a guest that is still booting.
const BOOT_WAIT_SECONDS: u32 = 60;

/// Print an Ansible dynamic inventory of the running VMs
///
/// VMs are grouped by label, project and node. Ansible reaches VMs on NAT networks through the cluster, as `godwit vm ssh`
/// does. To use it, give Ansible an executable script that runs: godwit inventory "$@"
#[derive(Args, Debug)]
pub(crate) struct Inventory {
    /// Print all groups and hosts (default)
    #[arg(long, conflicts_with = "host")]
    list: bool,
    /// Print the variables of one host
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    #[command(flatten)]
    reach: Reach,
}

/// The variables of a VM.
#[derive(Debug, Serialize)]
struct Host {
    godwit_id: String,
    godwit_name: String,
    godwit_project: String,
    godwit_node: String,
    godwit_labels: LabelMap,
    #[serde(skip_serializing_if = "Option::is_none")]
    ansible_host: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ansible_ssh_common_args: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ansible_user: Option<String>,
}

impl Inventory {
    pub(crate) fn run(&self) -> ExitCode {
        self.reach.run(|session| {
            let hosts = hosts(session, &self.program()?)?;
            match &self.host {
                Some(name) => session.print(
                    &hosts
                        .get(name)
                        .map_or_else(|| json!({}), |host| json!(host)),
                ),
                None => session.print(&inventory(&hosts)),
            }
        })
    }

    /// The command that runs this binary against the same cluster, from any directory.
    fn program(&self) -> Result<String, CodedError> {
        let failed = |error: std::io::Error| CodedError::from_error(ErrorCode::Other, &error);
        let mut variables = self.reach.variables();
        // Inventories are cached and logged, and `ps` shows the command.
        variables.retain(|(name, value)| *name != "GODWIT_TOKEN" || value.is_empty());
        for (name, value) in &mut variables {
            if PATH_VARIABLES.contains(&*name) && !value.is_empty() {
                *value = std::path::absolute(value.as_os_str())
                    .map_err(failed)?
                    .into();
            }
        }
        command(&variables, &std::env::current_exe().map_err(failed)?)
    }
}

/// The running VMs by host name.
fn hosts(session: &Session, program: &str) -> Result<BTreeMap<String, Host>, CodedError> {
    let chosen = ansible_user::chosen();
    let mut users = BTreeMap::new();
    let mut hosts = BTreeMap::new();
    for vm in session.fetch(session.client.list::<Guest>())?.items {
        let (GuestState::Running, Some(node)) = (vm.state, &vm.node) else {
            continue;
        };
        let mut host = Host::new(&vm.id, &vm.name, &node.name, vm.labels.clone())?;
        // Without a NIC, its name could only lead to another machine.
        if vm.networks.is_empty() || vm.networks.iter().any(|nic| nic.address.is_some()) {
            host.connect_through(program);
        }
        // Finding the user takes a request for the image, which many VMs share.
        let labels = [
            released_text::preferences(&vm).ssh_user,
            vm.labels.get(ssh_user::IMAGE_LABEL).cloned(),
        ];
        let user = users.entry((host.godwit_project.clone(), labels));
        if let Some(user) = user.or_insert_with(|| ssh_user::default(session, &vm)) {
            host.ansible_user = chosen.clone().or_else(|| Some(user.clone()));
        }
        hosts.insert(host.name(), host);
    }
    Ok(hosts)
}

fn inventory(hosts: &BTreeMap<String, Host>) -> Value {
    let mut groups: BTreeMap<String, Vec<&String>> = BTreeMap::new();
    for (name, host) in hosts {
        for group in host.groups() {
            let members = groups.entry(group).or_default();
            // Two labels can have the same group name.
            if members.last() != Some(&name) {
                members.push(name);
            }
        }
    }
    let mut inventory = json!({"_meta": {"hostvars": hosts}});
    for (group, members) in groups {
        inventory[group] = json!({"hosts": members});
    }
    inventory
}

impl Host {
    fn new(id: &str, name: &str, node: &str, mut labels: LabelMap) -> Result<Self, CodedError> {
        let is_plain = |text: &str| {
            text.chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
        };
        if id.parse::<GuestId>().is_err()
            || check_volume_name(name).is_err()
            || !is_plain(id)
            || !is_plain(node)
        {
            let text =
                format!("the server sent an invalid VM ID {id:?}, name {name:?} or node {node:?}");
            return Err(CodedError::new(ErrorCode::Other, text)
                .with_fix("check that the address belongs to a node of your cluster"));
        }
        labels.retain(|key, value| is_plain(key) && is_plain(value));
        let (project, name) = project_name::split(name);
        Ok(Self {
            godwit_id: id.into(),
            godwit_name: name.into(),
            godwit_project: project.into(),
            godwit_node: node.into(),
            godwit_labels: labels,
            ansible_host: None,
            ansible_ssh_common_args: None,
            ansible_user: None,
        })
    }

    /// `web`, or `web.red` in a project. Ansible uses host names as file names, so they cannot have a slash.
    fn name(&self) -> String {
        match self.godwit_project.as_str() {
            project_name::DEFAULT if !RESERVED_NAMES.contains(&self.godwit_name.as_str()) => {
                self.godwit_name.clone()
            }
            project => format!("{}.{project}", self.godwit_name),
        }
    }

    /// Group names have only letters, digits and underscores.
    fn groups(&self) -> Vec<String> {
        let labels = self
            .godwit_labels
            .iter()
            .map(|(key, value)| format!("label_{key}_{value}"));
        let places = [
            format!("project_{}", self.godwit_project),
            format!("node_{}", self.godwit_node),
        ];
        let names = labels.chain(places);
        names
            .map(|name| name.replace(|c: char| !c.is_ascii_alphanumeric(), "_"))
            .collect()
    }

    fn connect_through(&mut self, program: &str) {
        let id = &self.godwit_id;
        // ssh expands `%` before it passes the command to a shell.
        let program = program.replace('%', "%%");
        let proxy = format!("ProxyCommand={program} vm forward --wait {BOOT_WAIT_SECONDS} {id} %p");
        // Host keys and shared connections go by this name, as in `vm ssh`. A VM's own name may belong to another VM later.
        self.ansible_host = Some(format!("godwit-{id}"));
        self.ansible_ssh_common_args = Some(format!(
            "-o {} -o HostKeyAlias=godwit-{id} -o StrictHostKeyChecking=accept-new",
            shell::word(&proxy)
        ));
    }
}

/// A shell command that runs `program` with `variables`.
fn command(variables: &[(&str, OsString)], program: &Path) -> Result<String, CodedError> {
    let word = |text: &std::ffi::OsStr, forbidden: &str| {
        // No quoting keeps Jinja from reading a brace.
        let is_safe =
            |text: &&str| !text.contains(|c: char| c.is_control() || forbidden.contains(c));
        text.to_str()
            .filter(is_safe)
            .map(shell::word)
            .ok_or_else(|| {
                let fix = "use UTF-8 text without control characters and without any of";
                usage(
                    format!("cannot pass {text:?} to Ansible"),
                    format!("{fix}: {forbidden}"),
                )
            })
    };
    // ssh runs the command with `exec`, after which a shell accepts no assignments.
    let mut words = vec!["env".to_owned()];
    for (name, value) in variables {
        words.push(format!("{name}={}", word(value, "{")?));
    }
    // `env` would take a path with `=` for another variable.
    words.push(word(program.as_os_str(), "{=")?);
    Ok(words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id() -> String {
        GuestId::from_bytes([7; 16]).to_string()
    }

    fn host(name: &str, labels: &[(&str, &str)]) -> Host {
        let labels = labels
            .iter()
            .map(|&(key, value)| (key.into(), value.into()));
        Host::new(&id(), name, "node-1", labels.collect()).unwrap()
    }

    #[test]
    fn hosts_are_in_groups_with_valid_names() {
        let hosts = [
            host(
                "web",
                &[("app.io/tier", "front-end"), ("app.io-tier", "front.end")],
            ),
            host("red/web", &[]),
        ];
        let mut listed = inventory(&hosts.into_iter().map(|host| (host.name(), host)).collect());
        let meta = listed.as_object_mut().unwrap().remove("_meta").unwrap();
        assert_eq!(meta["hostvars"]["web.red"]["godwit_project"], "red");
        let groups = json!({
            "label_app_io_tier_front_end": {"hosts": ["web"]},
            "node_node_1": {"hosts": ["web", "web.red"]},
            "project_default": {"hosts": ["web"]},
            "project_red": {"hosts": ["web.red"]},
        });
        assert_eq!(listed, groups);
    }

    #[test]
    fn a_vm_takes_no_name_that_ansible_reserves() {
        for (name, expected) in [
            ("localhost", "localhost.default"),
            ("all", "all.default"),
            ("ungrouped", "ungrouped.default"),
            ("red/localhost", "localhost.red"),
        ] {
            assert_eq!(host(name, &[]).name(), expected);
        }
    }

    #[test]
    fn no_text_becomes_a_template_a_command_or_an_option() {
        let host = host("web", &[("a", "{{ 1 + 1 }}"), ("{% b %}", "c"), ("d", "e")]);
        assert_eq!(json!(host.godwit_labels), json!({"d": "e"}));
        for (id, name, node) in [
            ("x; y", "web", "a"),
            (&*id(), "-web", "a"),
            (&*id(), "web", "{{ a }}"),
        ] {
            assert!(
                Host::new(id, name, node, LabelMap::new()).is_err(),
                "{id} {name} {node}"
            );
        }
        for path in ["/{{ a }}", "/a\nb"] {
            assert!(command(&[("GODWIT_SOCKET", path.into())], Path::new("/godwit")).is_err());
        }
    }

    #[test]
    fn the_proxy_command_survives_ansible_ssh_and_the_shell() {
        let socket = "/it's 100% \"a\" $dir/godwit.sock";
        let program = command(
            &[("GODWIT_SOCKET", socket.into())],
            Path::new("/my bin/godwit"),
        )
        .unwrap();
        let mut host = host("web", &[]);
        host.connect_through(&program);
        let arguments = shlex::split(&host.ansible_ssh_common_args.unwrap()).unwrap();
        let proxy = arguments[1].strip_prefix("ProxyCommand=").unwrap();
        let words = shlex::split(&proxy.replace("%p", "22").replace("%%", "%")).unwrap();
        let (variable, id) = (format!("GODWIT_SOCKET={socket}"), id());
        let expected = [
            "env",
            variable.as_str(),
            "/my bin/godwit",
            "vm",
            "forward",
            "--wait",
            "60",
            id.as_str(),
            "22",
        ];
        assert_eq!(words, expected);
    }
}
