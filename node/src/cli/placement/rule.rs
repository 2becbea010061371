//! `godwit rule`: placement rules.

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use godwit_proto::api::{CreateRule, Rule, RuleKind, Scope, Strength};
use godwit_proto::codes::CodedError;

use crate::cli::common::args::{Assignment, map};
use crate::cli::common::resource::{Help, Listed, Managed, create};
use crate::cli::common::session::Session;
use crate::cli::common::text::{age, labels, sign};

const EXAMPLES: &str = "\
Examples:
  godwit rule create db-apart --guests app=db --apart node
  godwit rule create web-near-cache --guests app=web --together failure-domain --prefer 10
  godwit rule create on-ssd --guests disk=fast --on disk=ssd";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Create(Create),
}

/// Create a placement rule
///
/// The rule applies to future placements. VMs that are already placed stay where they are.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
#[command(group = ArgGroup::new("kind").required(true).args(["apart", "together", "on"]))]
pub(crate) struct Create {
    /// Rule name: a-z, 0-9 and dashes
    name: String,
    /// Apply the rule to VMs with this label; repeatable
    #[arg(long, value_name = "KEY=VALUE", required = true)]
    guests: Vec<Assignment>,
    /// Anti-affinity: never place two of these VMs on the same node, or in the same failure domain
    #[arg(long, value_enum, value_name = "SCOPE")]
    apart: Option<ScopeArg>,
    /// Affinity: place these VMs on the same node, or in the same failure domain
    #[arg(long, value_enum, value_name = "SCOPE")]
    together: Option<ScopeArg>,
    /// Place these VMs only on nodes with this label; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    on: Vec<Assignment>,
    /// Make the rule a preference with this weight, 1 to 100. Without this option, the rule is mandatory
    #[arg(long, value_name = "WEIGHT")]
    prefer: Option<u8>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ScopeArg {
    Node,
    FailureDomain,
}

impl From<ScopeArg> for Scope {
    fn from(scope: ScopeArg) -> Self {
        match scope {
            ScopeArg::Node => Self::Node,
            ScopeArg::FailureDomain => Self::FailureDomain,
        }
    }
}

impl Create {
    fn request(&self) -> CreateRule {
        let rule = match (self.apart, self.together) {
            (Some(scope), _) => RuleKind::AntiAffinity {
                scope: scope.into(),
            },
            (None, Some(scope)) => RuleKind::Affinity {
                scope: scope.into(),
            },
            (None, None) => RuleKind::NodeAffinity {
                nodes: map(&self.on),
            },
        };
        CreateRule {
            name: self.name.clone(),
            guests: map(&self.guests),
            rule,
            strength: match self.prefer {
                Some(weight) => Strength::Preferred { weight },
                None => Strength::Required,
            },
        }
    }
}

impl Managed for Rule {
    const HELP: Help = Help {
        about: "Manage placement rules, which control where VMs can run",
        list: "List placement rules",
        delete: "Delete a placement rule",
        placeholder: "RULE",
        name: "Rule name or ID",
    };

    type Commands = Command;

    fn run(command: &Command, session: &mut Session) -> Result<(), CodedError> {
        let Command::Create(rule) = command;
        create(session, &rule.name, &rule.request(), || {})
    }
}

impl Listed for Rule {
    const COLUMNS: &[&str] = &["NAME", "VMS", "RULE", "STRENGTH", "AGE"];

    fn row(&self) -> Vec<String> {
        let kind = match &self.rule {
            RuleKind::NodeAffinity { nodes } => format!("on {}", labels(nodes)),
            RuleKind::Affinity { scope } => format!("together, {}", sign(scope)),
            RuleKind::AntiAffinity { scope } => format!("apart, {}", sign(scope)),
        };
        let strength = match self.strength {
            Strength::Required => "required".into(),
            Strength::Preferred { weight } => format!("preferred={weight}"),
        };
        let (name, guests) = (self.name.clone(), labels(&self.guests));
        vec![name, guests, kind, strength, age(self.created)]
    }
}
