//! `godwit security-group`.

use clap::{ArgGroup, Args, Subcommand};
use godwit_proto::api::{CreateSecurityGroup, SecurityGroup, SetSecurityGroup};
use godwit_proto::cluster::InboundRule;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::allow_open::AllowOpen;
use crate::cli::common::args::{Assignment, map};
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Help, Listed, Managed, Show, create};
use crate::cli::common::session::Session;
use crate::cli::common::table::Facts;
use crate::cli::common::text::{age, labels};

const RULES: &str = "\
A rule is PROTOCOL[:PORT[-PORT]][,from=SOURCE]. The protocol is tcp, udp, icmp or any. The source is one of:
  10.0.0.0/8          an IPv4 or IPv6 block, or one address
  role=web,env=prod   the project's VMs that have all of these labels
  vms                 all VMs of the project
  nodes               the nodes, from which `godwit vm ssh` and `godwit vm forward` connect
  any                 everyone except the VMs of other projects (the default)

With to= instead of from=, a rule allows outbound traffic. A VM with such a rule can send only what one allows, replies, and
DHCP and DNS requests to its gateway. any,to=none allows nothing more.

Examples:
  godwit security-group create ssh --allow tcp:22,from=nodes --allow icmp
  godwit security-group create db --guests role=db --allow tcp:5432,from=role=web
  godwit security-group create updates --allow tcp:443,to=any --allow udp:123,to=192.0.2.1
  godwit security-group set db --allow tcp:8000-8080,from=10.0.0.0/8 --remove tcp:5432,from=role=web";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Create(Create),
    Set(Set),
}

/// Create a security group
///
/// A VM to which any group applies accepts only what a rule of one of its groups allows. This includes running VMs.
#[derive(Args, Debug)]
#[command(after_help = RULES)]
pub(crate) struct Create {
    /// Security group name: a-z, 0-9 and dashes
    name: String,
    /// Apply the group only to VMs with this label, instead of all VMs of the project; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    guests: Vec<Assignment>,
    /// Allow this traffic; repeatable
    #[arg(long, value_name = "RULE")]
    allow: Vec<InboundRule>,
}

/// Add or remove rules of a security group, or change the VMs that it applies to
#[derive(Args, Debug)]
#[command(after_help = RULES)]
#[command(group = ArgGroup::new("change").required(true).multiple(true).args(["guests", "all_guests", "allow", "remove"]))]
pub(crate) struct Set {
    /// Security group name or ID
    #[arg(value_name = "GROUP")]
    name: String,
    /// Replace the labels that select VMs; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    guests: Vec<Assignment>,
    /// Apply the group to all VMs of its project
    #[arg(long, conflicts_with = "guests")]
    all_guests: bool,
    /// Add this rule; repeatable
    #[arg(long, value_name = "RULE")]
    allow: Vec<InboundRule>,
    /// Remove this rule; repeatable
    #[arg(long, value_name = "RULE")]
    remove: Vec<InboundRule>,
    #[command(flatten)]
    open: AllowOpen,
}

impl Create {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let request = CreateSecurityGroup {
            name: self.name.clone(),
            guests: map(&self.guests),
            rules: with_rules(Vec::new(), &self.allow),
        };
        create(session, &self.name, &request, || {})
    }
}

impl Set {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let name = session.find::<SecurityGroup>(&self.name, Purpose::End)?;
        // Never stale, because the other rules are written back.
        let group = session.client.show::<SecurityGroup>(&name).wait()?;
        let mut rules = group.rules.clone();
        for removed in self.remove.iter().map(ToString::to_string) {
            // Success would suggest that this traffic is blocked now.
            if !group.rules.contains(&removed) {
                let text = format!("security group {} has no rule {removed}", group.name);
                let fix = format!("see `godwit security-group show {}`", group.name);
                return Err(CodedError::new(ErrorCode::NotFound, text).with_fix(fix));
            }
            rules.retain(|rule| *rule != removed);
        }
        let request = SetSecurityGroup {
            guests: (self.all_guests || !self.guests.is_empty()).then(|| map(&self.guests)),
            rules: Some(with_rules(rules, &self.allow)),
            revision: Some(group.revision),
        };
        let call = self
            .open
            .client(session)
            .set_security_group(&group.id, &request);
        session.submit(call, &format!("changed security group {}", group.name))
    }
}

impl Managed for SecurityGroup {
    const HELP: Help = Help {
        about: "Manage security groups, which control the traffic of VMs",
        list: "List security groups",
        delete: "Delete a security group",
        placeholder: "GROUP",
        name: "Security group name or ID",
    };
    const FILTERS_VMS: bool = true;
    const SHOW: Option<Show<Self>> = Some(Show {
        help: "Show a security group and its rules",
        facts,
    });

    type Commands = Command;

    fn run(command: &Command, session: &mut Session) -> Result<(), CodedError> {
        match command {
            Command::Create(command) => command.run(session),
            Command::Set(command) => command.run(session),
        }
    }
}

impl Listed for SecurityGroup {
    const COLUMNS: &[&str] = &["NAME", "VMS", "RULES", "AGE"];

    fn row(&self) -> Vec<String> {
        let (name, rules) = (self.name.clone(), self.rules.len().to_string());
        vec![name, selector(self), rules, age(self.created)]
    }
}

/// Appends the rules that are not there yet.
fn with_rules(mut rules: Vec<String>, added: &[InboundRule]) -> Vec<String> {
    for rule in added.iter().map(ToString::to_string) {
        if !rules.contains(&rule) {
            rules.push(rule);
        }
    }
    rules
}

fn selector(group: &SecurityGroup) -> String {
    match group.guests.is_empty() {
        true => "all".into(),
        false => labels(&group.guests),
    }
}

fn facts(group: &SecurityGroup) -> Facts {
    let rules = match group.rules.is_empty() {
        true => "nothing".into(),
        false => group.rules.join("\n"),
    };
    Facts::default()
        .add("name", &group.name)
        .add("id", &group.id)
        .add("vms", selector(group))
        .add("allows", rules)
        .add("created", group.created.to_string())
}
