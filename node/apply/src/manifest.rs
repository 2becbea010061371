//! The objects that a file describes. An absent field is left as it is.

use std::collections::BTreeMap;

use godwit_control_plane::state::check_volume_name;
use godwit_proto::api::{Intent, LabelMap, NewNetworkCard, PoolKind, RuleKind, Seed, Strength};
use godwit_proto::cluster::limits::MAX_NAME_BYTES;
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::DiskBus;
use godwit_proto::settings::Values;
use godwit_system::encoding;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::schema::{self, Lines, Reading, Record};
use crate::unused::Status;
use crate::yaml::{self, Content, Mistake, Node};

pub(crate) const NAME_RULE: &str = "use a-z, 0-9 and dashes, with no dash at either end";
/// Objects, and maps of settings in them, such as disks. Each takes a few KiB of memory in a plan. A VM has about ten.
const MAX_MAPS: usize = 250_000;
/// The memory of one object as it is parsed. The API accepts far less.
const MAX_OBJECT_BYTES: usize = 4 << 20;
const KINDS: &str = "use `kind:` with project, network, security-group, rule, pool, volume or vm";

/// The kinds of objects, each after those that it can depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A project.
    Project,
    /// A network.
    Network,
    /// A security group.
    SecurityGroup,
    /// A placement rule.
    Rule,
    /// A pool.
    Pool,
    /// A volume.
    Volume,
    /// A VM.
    Vm,
}

/// An object in a file. It has no `Debug`, because a seed can contain secrets.
pub struct Object {
    pub(crate) kind: Kind,
    /// The stored name, which includes the project.
    pub(crate) name: String,
    /// The ID, if the file was exported from a cluster.
    pub(crate) id: Option<String>,
    pub(crate) spec: Spec,
    /// The same as JSON.
    pub(crate) fields: Map<String, Value>,
    pub(crate) status: Status,
    file: String,
    line: usize,
    lines: Lines,
}

pub(crate) enum Spec {
    Project(ProjectSpec),
    Network(NetworkSpec),
    SecurityGroup(SecurityGroupSpec),
    Rule(RuleSpec),
    Pool(PoolSpec),
    Volume(Box<VolumeSpec>),
    Vm(Box<VmSpec>),
    /// A volume that only a snapshot or a job can create.
    Skipped,
}

#[derive(Deserialize)]
pub(crate) struct ProjectSpec {
    /// `None` removes a limit.
    #[serde(default)]
    pub(crate) quota: BTreeMap<String, Option<u64>>,
    /// `null` removes the limit.
    #[serde(default, deserialize_with = "present")]
    pub(crate) address_limit: Option<AddressLimit>,
}

#[derive(Clone, Copy, Deserialize)]
pub(crate) struct AddressLimit(pub(crate) Option<u32>);

fn present<'de, D: serde::Deserializer<'de>>(value: D) -> Result<Option<AddressLimit>, D::Error> {
    AddressLimit::deserialize(value).map(Some)
}

#[derive(Deserialize)]
pub(crate) struct NetworkSpec {
    pub(crate) bridge: Option<String>,
    pub(crate) nat: Option<bool>,
    pub(crate) subnet: Option<String>,
    pub(crate) vlan: Option<u16>,
    pub(crate) private: Option<bool>,
    pub(crate) mtu: Option<u16>,
}

#[derive(Deserialize)]
pub(crate) struct SecurityGroupSpec {
    pub(crate) guests: Option<LabelMap>,
    /// In the form that the API returns.
    pub(crate) rules: Option<Vec<String>>,
}

#[derive(Deserialize)]
pub(crate) struct RuleSpec {
    pub(crate) guests: Option<LabelMap>,
    pub(crate) rule: Option<RuleKind>,
    pub(crate) strength: Option<Strength>,
}

#[derive(Deserialize)]
pub(crate) struct PoolSpec {
    /// An exported pool has this in place of `kind: pool`.
    pub(crate) kind: Option<PoolKind>,
    pub(crate) path: Option<String>,
    pub(crate) size_bytes: Option<u64>,
    pub(crate) direct_io: Option<bool>,
    pub(crate) verify_reads: Option<bool>,
}

#[derive(Deserialize)]
pub(crate) struct VolumeSpec {
    pub(crate) pool: Option<String>,
    pub(crate) node: Option<String>,
    pub(crate) size_bytes: Option<u64>,
    pub(crate) image: Option<String>,
    pub(crate) seed: Option<Seed>,
    pub(crate) replicas: Option<u8>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct VmSpec {
    pub(crate) intent: Option<Intent>,
    pub(crate) node: Option<String>,
    pub(crate) disks: Vec<DiskSpec>,
    pub(crate) networks: Vec<NewNetworkCard>,
    #[serde(flatten)]
    pub(crate) settings: Values,
    /// Whether it was exported with a pending change, so that its other fields show the values from before that.
    #[serde(skip)]
    pub(crate) has_pending: bool,
    /// Whether it was exported from a VM with automatic queues, if their number does not show that.
    #[serde(skip)]
    pub(crate) had_auto_queues: Option<bool>,
}

impl VmSpec {
    /// The value of a numeric setting.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.settings.get(name)?.as_u64()
    }

    /// Whether it sets or removes any of these labels.
    pub(crate) fn has_labels(&self, name: &str) -> bool {
        let labels = self.settings.get(name).and_then(Value::as_object);
        labels.is_some_and(|labels| !labels.is_empty())
    }
}

#[derive(Deserialize)]
pub(crate) struct DiskSpec {
    pub(crate) volume: String,
    pub(crate) id: Option<String>,
    pub(crate) read_only: Option<bool>,
    pub(crate) cdrom: Option<bool>,
    pub(crate) slot: Option<u8>,
    pub(crate) bus: Option<DiskBus>,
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
    pub(crate) const fn name(self) -> &'static str {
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

    pub(crate) const fn is_in_project(self) -> bool {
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
                "local" | "shared" | "rbd" => "pool",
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
    pub(crate) fn title(&self) -> String {
        match self.kind {
            Kind::Vm => format!("VM {}", self.name),
            Kind::SecurityGroup => format!("security group {}", self.name),
            kind => format!("{} {}", kind.name(), self.name),
        }
    }

    /// The file and line of a field, or of the object if it lacks the field.
    pub(crate) fn place(&self, field: &str) -> String {
        format!(
            "{}:{}",
            self.file,
            self.lines.get(field).unwrap_or(&self.line)
        )
    }

    /// Why a field cannot be applied.
    pub(crate) fn error(&self, field: &str, text: &str, fix: &str) -> CodedError {
        CodedError::new(ErrorCode::ConfigInvalid, self.remark(field, text)).with_fix(fix)
    }

    /// A message about a field.
    pub(crate) fn remark(&self, field: &str, text: &str) -> String {
        format!("{}: {}: {text}", self.place(field), self.title())
    }

    /// The cluster's rejection of a change of this object.
    pub(crate) fn failed(&self, error: CodedError) -> CodedError {
        error.causing(format!(
            "{}: cannot apply {}",
            self.place("name"),
            self.title()
        ))
    }
}

/// The objects in a file. Names without a project are in `project`.
pub(crate) fn parse(file: &str, bytes: &[u8], project: &str) -> Result<Vec<Object>, CodedError> {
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
pub(crate) fn is_name(name: &str) -> bool {
    !name.contains('/') && check_volume_name(name).is_ok()
}

fn objects(file: &str, text: &str, project: &str) -> Result<Vec<Object>, Mistake> {
    let (mut objects, mut maps) = (Vec::<Object>::new(), 0);
    for document in yaml::documents(text)? {
        for item in items(&document)? {
            if maps >= MAX_MAPS {
                return Err(yaml::too_large(
                    item.line,
                    &format!("more than {MAX_MAPS} objects and maps"),
                ));
            }
            if item.size_bytes(0) > Some(MAX_OBJECT_BYTES) {
                return Err(Mistake::new(
                    item.line,
                    "this object is too large",
                    "shorten its lists",
                ));
            }
            let kind = Kind::of(item)?;
            // An exported list has these, but only snapshots and jobs create them.
            let is_internal = kind == Kind::Volume
                && (item.field("holder").is_some()
                    || item.field("deleting").and_then(Node::text) == Some("true"));
            if !is_internal {
                let object = object(file, kind, item, project)?;
                maps += 1 + object.fields.values().map(count_maps).sum::<usize>();
                objects.push(object);
            } else if !Status::of(item, Vec::new()).is_export
                && let Ok(written) = object(file, kind, item, project)
            {
                maps += 1;
                objects.push(Object {
                    spec: Spec::Skipped,
                    ..written
                });
            }
        }
    }
    Ok(objects)
}

fn count_maps(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(count_maps).sum(),
        Value::Object(fields) => 1 + fields.values().map(count_maps).sum::<usize>(),
        _ => 0,
    }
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
    let (mut fields, Reading { lines, unused }) = kind.record().read(node)?;
    let status = Status::of(node, unused);
    let named = node
        .field("kind")
        .and_then(Node::text)
        .map(str::to_ascii_lowercase);
    if let Some(named) = named.filter(|named| kind == Kind::Pool && named != "pool") {
        fields.insert("kind".into(), named.into());
        // The path of a file-backed pool follows from its ID, and members of projects see no paths.
        if status.is_export
            && (fields.contains_key("size_bytes")
                || fields.get("path").is_some_and(|path| path == ""))
        {
            fields.remove("path");
        }
    }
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
        let queues_auto = node.field("queues_auto").and_then(Node::text);
        vm.had_auto_queues = queues_auto.map(|text| text == "true");
    }
    Ok(Object {
        kind,
        name,
        id,
        spec,
        fields,
        status,
        file: file.into(),
        line,
        lines,
    })
}
