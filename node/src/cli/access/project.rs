//! `godwit project`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_proto::api::{CreateProject, Project};
use godwit_proto::cluster::Quota;
use godwit_proto::codes::CodedError;
use godwit_system::size::{Size, bytes};

use crate::cli::common::confirm::Confirm;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Listed, create, list};
use crate::cli::common::session::{Reach, Session};
use crate::cli::common::table::Facts;

const UNLIMITED: &str = "unlimited";

/// Manage projects, which keep the VMs, volumes and images of teams apart, and their quotas
#[derive(Args, Debug)]
pub(crate) struct ProjectArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a project, without limits unless they are given
    Create {
        /// Project name: a-z, 0-9 and dashes
        name: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// Change limits of a project, and keep the others; a limit below the current use only prevents growth
    Set {
        #[command(flatten)]
        target: Name,
        #[command(flatten)]
        limits: Limits,
    },
    /// List projects, with what they use and their limits
    #[command(visible_alias = "ls")]
    List,
    /// Show a project
    Show(Name),
    /// Delete a project that has no VMs, volumes, images, security groups or members; its backups are kept
    #[command(visible_alias = "rm")]
    Delete {
        #[command(flatten)]
        target: Name,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Args, Debug)]
struct Name {
    /// Project name or ID
    #[arg(value_name = "PROJECT")]
    name: String,
}

#[derive(Args, Debug, Default, PartialEq, Eq)]
struct Limits {
    /// Maximum number of VMs, including stopped ones
    #[arg(long, value_name = "N|unlimited", value_parser = parse_count)]
    vms: Option<Limit>,
    /// Maximum number of vCPUs of all VMs
    #[arg(long, value_name = "N|unlimited", value_parser = parse_count)]
    vcpus: Option<Limit>,
    /// Maximum memory of all VMs, in bytes or with a K, M, G or T suffix
    #[arg(long, value_name = "SIZE|unlimited", value_parser = parse_size)]
    memory: Option<Limit>,
    /// Maximum size of all volumes, snapshots and images, in bytes or with a K, M, G or T suffix
    #[arg(long, value_name = "SIZE|unlimited", value_parser = parse_size)]
    disk: Option<Limit>,
    /// Maximum number of LAN addresses of all VMs
    #[arg(long, value_name = "N|unlimited", value_parser = parse_count)]
    addresses: Option<Limit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limit(Option<u64>);

impl ProjectArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        let reach = self.reach.without_project();
        reach.run(|session| self.command.run(session))
    }
}

impl Command {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let client = &session.client;
        match self {
            Self::Create { name, limits } => {
                let request = CreateProject {
                    name: name.clone(),
                    quota: limits.applied_to(Quota::default()),
                };
                create(session, name, &request, || {})?;
                limits.set_addresses(session, name)
            }
            Self::Set { target, limits } => {
                if *limits == Limits::default() {
                    return Err(usage(
                        "there is nothing to change",
                        "add --vms, --vcpus, --memory, --disk or --addresses",
                    ));
                }
                let name = session.find::<Project>(&target.name, Purpose::End)?;
                // Never stale, because the other limits are written back.
                let project = client.show::<Project>(&name).wait()?;
                limits.set_addresses(session, &project.id)?;
                let quota = limits.applied_to(project.quota);
                let call = client.set_quota(&project.id, &quota);
                session.submit(
                    call,
                    &format!("changed the quota of project {}", project.name),
                )
            }
            Self::List => list(session, client.list::<Project>()),
            Self::Show(target) => {
                let name = session.find::<Project>(&target.name, Purpose::Use)?;
                session.show(client.show(&name), facts)
            }
            Self::Delete { target, confirm } => {
                let name = session.find::<Project>(&target.name, Purpose::End)?;
                confirm.ask(&format!("Delete project {name}?"))?;
                let call = client.delete::<Project>(&name);
                session.submit(call, &format!("deleted project {name}"))
            }
        }
    }
}

impl Limits {
    fn set_addresses(&self, session: &Session, project: &str) -> Result<(), CodedError> {
        if let Some(Limit(limit)) = self.addresses {
            let limit = limit.map(|limit| u32::try_from(limit).unwrap_or(u32::MAX));
            session.change(session.client.set_address_limit(project, limit))?;
        }
        Ok(())
    }

    fn applied_to(&self, quota: Quota) -> Quota {
        let or = |given: Option<Limit>, old: Option<u64>| given.map_or(old, |limit| limit.0);
        Quota {
            vms: or(self.vms, quota.vms),
            vcpus: or(self.vcpus, quota.vcpus),
            memory_bytes: or(self.memory, quota.memory_bytes),
            disk_bytes: or(self.disk, quota.disk_bytes),
        }
    }
}

impl Listed for Project {
    const COLUMNS: &[&str] = &["NAME", "VMS", "VCPUS", "MEMORY", "DISK"];

    fn row(&self) -> Vec<String> {
        let mut row = vec![self.name.clone()];
        row.extend(quota_usage(self));
        row
    }
}

/// The use and the limit of VMs, vCPUs, memory and disk space.
fn quota_usage(project: &Project) -> [String; 4] {
    let show = |used: u64, limit: Option<u64>, text: fn(u64) -> String| {
        format!(
            "{} / {}",
            text(used),
            limit.map_or_else(|| UNLIMITED.into(), text)
        )
    };
    let count: fn(u64) -> String = |count| count.to_string();
    let (used, quota) = (project.used, project.quota);
    [
        show(used.vms, quota.vms, count),
        show(used.vcpus, quota.vcpus, count),
        show(used.memory_bytes, quota.memory_bytes, bytes),
        show(used.disk_bytes, quota.disk_bytes, bytes),
    ]
}

fn facts(project: &Project) -> String {
    let [vms, vcpus, memory, disk] = quota_usage(project);
    let limit = project
        .address_limit
        .map_or_else(|| UNLIMITED.into(), |limit| limit.to_string());
    let facts = Facts::default()
        .add("name", &project.name)
        .add("id", &project.id)
        .add("vms", vms)
        .add("vcpus", vcpus)
        .add("memory", memory)
        .add("disk", disk)
        .add(
            "addresses",
            format!("{} / {limit}", project.addresses_used.unwrap_or(0)),
        );
    facts.to_string()
}

fn parse_count(text: &str) -> Result<Limit, String> {
    let count = (text != UNLIMITED).then(|| text.parse::<u64>()).transpose();
    count
        .map(Limit)
        .map_err(|_| format!("use a number, or {UNLIMITED}"))
}

fn parse_size(text: &str) -> Result<Limit, String> {
    let size = (text != UNLIMITED)
        .then(|| text.parse::<Size>())
        .transpose();
    let size = size.map_err(|error| format!("{error}; or use {UNLIMITED}"))?;
    Ok(Limit(size.map(|size| size.0)))
}
