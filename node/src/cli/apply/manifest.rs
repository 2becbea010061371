//! The objects that a file describes. An absent field is left as it is.

use std::collections::BTreeMap;

use godwit_control_plane::state::check_volume_name;
use godwit_proto::api::{
    Boot, Cpu, Failover, Hardware, HugePages, Intent, LabelMap, NewNetworkCard, RuleKind, Seed,
    Strength, Tuning,
};
use godwit_proto::cluster::limits::MAX_NAME_BYTES;
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::encoding;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::schema::{self, Lines, Record};
use super::yaml::{self, Content, Mistake, Node};

pub(super) const NAME_RULE: &str = "use a-z, 0-9 and dashes, with no dash at either end";
const KINDS: &str = "use `kind:` with project, network, security-group, rule, pool, volume or vm";

/// The kinds of objects, each after those that it can depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Project,
    Network,
    SecurityGroup,
    Rule,
    Pool,
    Volume,
    Vm,
}

/// An object in a file. It has no `Debug`, because a seed can contain secrets.
pub(super) struct Object {
    pub(super) kind: Kind,
    /// The stored name, which includes the project.
    pub(super) name: String,
    /// The ID, if the file was exported from a cluster.
    pub(super) id: Option<String>,
    pub(super) spec: Spec,
    /// The same as JSON.
    pub(super) fields: Map<String, Value>,
    file: String,
    line: usize,
    lines: Lines,
}

pub(super) enum Spec {
    Project(ProjectSpec),
    Network(NetworkSpec),
    SecurityGroup(SecurityGroupSpec),
    Rule(RuleSpec),
    Pool(PoolSpec),
    Volume(Box<VolumeSpec>),
    Vm(Box<VmSpec>),
}

#[derive(Deserialize)]
pub(super) struct ProjectSpec {
    /// `None` removes a limit.
    #[serde(default)]
    pub(super) quota: BTreeMap<String, Option<u64>>,
}

#[derive(Deserialize)]
pub(super) struct NetworkSpec {
    pub(super) bridge: Option<String>,
    pub(super) nat: Option<bool>,
    pub(super) subnet: Option<String>,
    pub(super) vlan: Option<u16>,
}

#[derive(Deserialize)]
pub(super) struct SecurityGroupSpec {
    pub(super) guests: Option<LabelMap>,
    /// In the form that the API returns.
    pub(super) rules: Option<Vec<String>>,
}

#[derive(Deserialize)]
pub(super) struct RuleSpec {
    pub(super) guests: Option<LabelMap>,
    pub(super) rule: Option<RuleKind>,
    pub(super) strength: Option<Strength>,
}

#[derive(Deserialize)]
pub(super) struct PoolSpec {
    pub(super) path: Option<String>,
    pub(super) size_bytes: Option<u64>,
    pub(super) direct_io: Option<bool>,
}

#[derive(Deserialize)]
pub(super) struct VolumeSpec {
    pub(super) pool: Option<String>,
    pub(super) node: Option<String>,
    pub(super) size_bytes: Option<u64>,
    pub(super) image: Option<String>,
    pub(super) seed: Option<Seed>,
    pub(super) replicas: Option<u8>,
}

/// Labels to set, or with `None` to remove.
pub(super) type LabelChanges = BTreeMap<String, Option<String>>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct VmSpec {
    pub(super) labels: LabelChanges,
    pub(super) intent: Option<Intent>,
    pub(super) node: Option<String>,
    pub(super) vcpus: Option<u32>,
    pub(super) memory_bytes: Option<u64>,
    pub(super) disks: Vec<DiskSpec>,
    pub(super) networks: Vec<NewNetworkCard>,
    pub(super) failover: Option<Failover>,
    pub(super) huge_pages: Option<HugePages>,
    pub(super) cpu: Option<Cpu>,
    pub(super) boot: Boot,
    pub(super) firmware: Option<String>,
    pub(super) queues: Option<u16>,
    pub(super) rng: Option<bool>,
    pub(super) guest_agent: Option<bool>,
    pub(super) hardware: Hardware,
    pub(super) delete_protection: Option<bool>,
    pub(super) node_selector: LabelMap,
    pub(super) tuning: Tuning,
    /// Whether it was exported with a pending change, so that its other fields show the values from before that.
    #[serde(skip)]
    pub(super) has_pending: bool,
}

#[derive(Deserialize)]
pub(super) struct DiskSpec {
    pub(super) volume: String,
    pub(super) id: Option<String>,
    pub(super) read_only: Option<bool>,
    pub(super) cdrom: Option<bool>,
    pub(super) slot: Option<u8>,
}

impl Kind {
    const ALL: [Self; 7] = [
        Self::Project,
        Self::Network,
        Self::SecurityGroup,
        Self::Rule,
        Self::Pool,
        Self::Volume,
        Self::Vm,
    ];

    /// The value of `kind`.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Project => "project",
            Self::Network => "network",
            Self::SecurityGroup => "security-group",
            Self::Rule => "rule",
            Self::Pool => "pool",
            Self::Volume => "volume",
            Self::Vm => "vm",
        }
    }

    pub(super) const fn is_in_project(self) -> bool {
        matches!(self, Self::SecurityGroup | Self::Volume | Self::Vm)
    }

    const fn record(self) -> Record {
        match self {
            Self::Project => schema::PROJECT,
            Self::Network => schema::NETWORK,
            Self::SecurityGroup => schema::SECURITY_GROUP,
            Self::Rule => schema::RULE,
            Self::Pool => schema::POOL,
            Self::Volume => schema::VOLUME,
            Self::Vm => schema::VM,
        }
    }

    /// The kind that is named, or else the only one that has the most of the object's fields.
    fn of(object: &Node) -> Result<Self, Mistake> {
        let Content::Map(entries) = &object.content else {
            let fix = "write fields such as `kind: vm` and `name: web`";
            return Err(Mistake::new(object.line, "this is not an object", fix));
        };
        if let Some(named) = object.field("kind") {
            let name = named.text().unwrap_or_default().to_ascii_lowercase();
            let meant = match name.as_str() {
                // The API's own word for a VM.
                "guest" => "vm",
                "securitygroup" => "security-group",
                other => other,
            };
            let is_named = |kind: &Self| kind.name() == meant;
            let unknown =
                || Mistake::new(named.line, format!("cannot apply the kind {name:?}"), KINDS);
            return Self::ALL.into_iter().find(is_named).ok_or_else(unknown);
        }
        let mut ranked = Self::ALL.map(|kind| {
            let known = entries
                .iter()
                .filter(|entry| kind.record().knows(&entry.key));
            // A name and a size alone are a volume.
            (if kind == Self::Pool { 0 } else { known.count() }, kind)
        });
        ranked.sort_unstable();
        match ranked {
            [.., (second, _), (most, kind)] if most > second => Ok(kind),
            _ => Err(Mistake::new(
                object.line,
                "the kind of this object is unclear",
                KINDS,
            )),
        }
    }
}

impl Object {
    /// As in `VM web`.
    pub(super) fn title(&self) -> String {
        match self.kind {
            Kind::Vm => format!("VM {}", self.name),
            Kind::SecurityGroup => format!("security group {}", self.name),
            kind => format!("{} {}", kind.name(), self.name),
        }
    }

    /// The file and line of a field, or of the object if it lacks the field.
    pub(super) fn place(&self, field: &str) -> String {
        format!(
            "{}:{}",
            self.file,
            self.lines.get(field).unwrap_or(&self.line)
        )
    }

    /// Why a field cannot be applied.
    pub(super) fn error(&self, field: &str, text: &str, fix: &str) -> CodedError {
        let message = format!("{}: {}: {text}", self.place(field), self.title());
        CodedError::new(ErrorCode::ConfigInvalid, message).with_fix(fix)
    }
}

/// The objects in a file. Names without a project are in `project`.
pub(super) fn parse(file: &str, bytes: &[u8], project: &str) -> Result<Vec<Object>, CodedError> {
    let text = encoding::decode(bytes).map_err(|error| {
        CodedError::new(ErrorCode::ConfigInvalid, format!("{file}: {error}"))
            .with_fix("save the file as UTF-8")
    })?;
    objects(file, &text, project).map_err(|Mistake { line, message, fix }| {
        CodedError::new(
            ErrorCode::ConfigInvalid,
            format!("{file}:{line}: {message}"),
        )
        .with_fix(fix)
    })
}

/// Whether the cluster accepts this as the name of a device, or of an object within its project.
pub(super) fn is_name(name: &str) -> bool {
    !name.contains('/') && check_volume_name(name).is_ok()
}

fn objects(file: &str, text: &str, project: &str) -> Result<Vec<Object>, Mistake> {
    let mut objects = Vec::new();
    for document in yaml::documents(text)? {
        for item in items(&document)? {
            let kind = Kind::of(item)?;
            // An exported list has these, but only snapshots and jobs create them.
            let is_internal = kind == Kind::Volume
                && (item.field("holder").is_some()
                    || item.field("deleting").and_then(Node::text) == Some("true"));
            if !is_internal {
                objects.push(object(file, kind, item, project)?);
            }
        }
    }
    Ok(objects)
}

/// The objects of a document, which is one object, a list, or a list as the API returns it.
fn items(document: &Node) -> Result<&[Node], Mistake> {
    match (&document.content, document.field("items")) {
        _ if document.is_null() => Ok(&[]),
        (Content::List(items), _) => Ok(items),
        (
            Content::Map(entries),
            Some(Node {
                content: Content::List(items),
                ..
            }),
        ) => {
            let known = ["items", "revision", "stale", "next"];
            match entries
                .iter()
                .find(|entry| !known.contains(&entry.key.as_str()))
            {
                Some(entry) => {
                    let text = format!("unknown field {:?}", entry.key);
                    Err(Mistake::new(entry.line, text, "move it into an item"))
                }
                None => Ok(items),
            }
        }
        _ => Ok(std::slice::from_ref(document)),
    }
}

fn object(file: &str, kind: Kind, node: &Node, project: &str) -> Result<Object, Mistake> {
    let (mut fields, lines) = kind.record().read(node)?;
    let line = lines.get("name").copied().unwrap_or(node.line);
    let written = fields.remove("name").unwrap_or_default();
    let written = written.as_str().unwrap_or_default();
    let id = node.field("id").and_then(Node::text).map(String::from);
    let name = match kind.is_in_project() {
        // An export has stored names. In another project, the same name is an unrelated object.
        true if id.is_some() => project_name::qualify(project_name::DEFAULT, written),
        true => project_name::qualify(project, written),
        false => written.to_owned(),
    };
    let is_valid = match kind.is_in_project() {
        true => check_volume_name(&name).is_ok(),
        false => is_name(&name),
    };
    if !is_valid {
        let fix = format!("{NAME_RULE}, and at most {MAX_NAME_BYTES} characters");
        return Err(Mistake::new(line, format!("invalid name {written:?}"), fix));
    }
    let json = Value::Object(fields.clone());
    let spec = match kind {
        Kind::Project => serde_json::from_value(json).map(Spec::Project),
        Kind::Network => serde_json::from_value(json).map(Spec::Network),
        Kind::SecurityGroup => serde_json::from_value(json).map(Spec::SecurityGroup),
        Kind::Rule => serde_json::from_value(json).map(Spec::Rule),
        Kind::Pool => serde_json::from_value(json).map(Spec::Pool),
        Kind::Volume => serde_json::from_value(json).map(Spec::Volume),
        Kind::Vm => serde_json::from_value(json).map(Spec::Vm),
    };
    let mut spec =
        spec.map_err(|error| Mistake::new(line, error.to_string(), "correct the value"))?;
    if let Spec::Vm(vm) = &mut spec {
        vm.has_pending = node.field("pending").is_some();
    }
    Ok(Object {
        kind,
        name,
        id,
        spec,
        fields,
        file: file.into(),
        line,
        lines,
    })
}
