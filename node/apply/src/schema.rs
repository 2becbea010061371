//! The fields of each kind of object, and the conversion of YAML to the JSON that the API uses for them.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::limits::MAX_LABEL_BYTES;
use godwit_proto::cluster::{InboundRule, TrafficSource};
use godwit_proto::settings::{Choice, Kind, Setting, Unit};
use godwit_system::size::Size;
use serde_json::{Map, Value};

use self::Shape::{Flag, Labels, List, Nested, Number, OneOf, Reference, Removable, Text, Word};
use crate::unused::Unused;
use crate::yaml::{Content, Entry, Mistake, Node};

/// The fields of an object, or of a part of it.
pub(crate) struct Record {
    required: &'static [&'static str],
    /// A name that ends in `_bytes` may be written without that.
    fields: &'static [(&'static str, Shape)],
    /// It also has the VM settings in this object, which is empty for the top level.
    settings: Option<&'static str>,
    /// What the API reports, and a file cannot set.
    pub(crate) ignored: &'static [&'static str],
}

#[derive(Clone, Copy)]
enum Shape {
    Text,
    /// Text with commas, or a list of its parts.
    Joined,
    Flag,
    /// A flag, which an export shows as a map with a `state` if it is on.
    FlagOrStatus,
    /// From the first number to the second.
    Number(u64, u64),
    /// Bytes, or a number with a unit.
    Size,
    /// A name, an ID, or `{id, name}`.
    Reference,
    /// A rule of a security group.
    Inbound,
    Word(&'static [&'static str]),
    Chosen(&'static [Choice]),
    /// The VM settings whose names begin with this object.
    Settings(&'static str),
    /// A map of labels with such values.
    Labels(&'static Shape),
    /// A value that `null` removes.
    Removable(&'static Shape),
    List(&'static Shape),
    Nested(&'static Record),
    /// One of the words, or a map with one of the fields.
    OneOf(&'static [&'static str], &'static Record),
}

const fn record(
    required: &'static [&'static str],
    fields: &'static [(&'static str, Shape)],
) -> Record {
    Record {
        required,
        fields,
        settings: None,
        ignored: &[],
    }
}

const BYTE: Shape = Number(0, 255);
const SLOT: Shape = Number(1, 31);

/// Fields that every kind of object may have, which are not compared.
const METADATA: [&str; 5] = ["kind", "id", "revision", "created", "stale"];

pub(crate) const PROJECT: Record = Record {
    required: &["name"],
    fields: &[
        ("name", Text),
        ("quota", Nested(&QUOTA)),
        ("address_limit", Removable(&Number(0, u32::MAX as u64))),
    ],
    settings: None,
    ignored: &["used", "addresses_used"],
};

const QUOTA: Record = record(
    &[],
    &[
        ("vms", Removable(&Number(0, u64::MAX))),
        ("vcpus", Removable(&Number(0, u64::MAX))),
        ("memory_bytes", Removable(&Shape::Size)),
        ("disk_bytes", Removable(&Shape::Size)),
    ],
);

pub(crate) const NETWORK: Record = Record {
    required: &["name"],
    fields: &[
        ("name", Text),
        ("bridge", Text),
        ("nat", Flag),
        ("subnet", Text),
        ("vlan", Number(1, 4094)),
        ("private", Flag),
        ("mtu", Number(1280, 9216)),
    ],
    settings: None,
    ignored: &["nodes", "separate"],
};

pub(crate) const SECURITY_GROUP: Record = record(
    &["name"],
    &[
        ("name", Text),
        // Removable, so that a `rules:` whose last item was deleted does not silently keep that rule.
        ("guests", Removable(&Labels(&Text))),
        ("rules", Removable(&List(&Shape::Inbound))),
    ],
);

pub(crate) const RULE: Record = record(
    &["name"],
    &[
        ("name", Text),
        ("guests", Labels(&Text)),
        ("rule", OneOf(&[], &CONSTRAINT)),
        ("strength", OneOf(&["required"], &PREFERRED)),
    ],
);

const CONSTRAINT: Record = record(
    &[],
    &[
        ("node-affinity", Nested(&NODES)),
        ("affinity", Nested(&SCOPE)),
        ("anti-affinity", Nested(&SCOPE)),
    ],
);
const NODES: Record = record(&["nodes"], &[("nodes", Labels(&Text))]);
const SCOPE: Record = record(&["scope"], &[("scope", Word(&["node", "failure-domain"]))]);
const PREFERRED: Record = record(&[], &[("preferred", Nested(&WEIGHT))]);
const WEIGHT: Record = record(&["weight"], &[("weight", Number(1, 100))]);

pub(crate) const POOL: Record = Record {
    required: &["name"],
    fields: &[
        ("name", Text),
        ("path", Text),
        ("size_bytes", Shape::Size),
        ("direct_io", Flag),
        ("verify_reads", Flag),
    ],
    settings: None,
    ignored: &["nodes", "status"],
};

pub(crate) const VOLUME: Record = Record {
    required: &["name"],
    fields: &[
        ("name", Text),
        ("pool", Reference),
        ("node", Reference),
        ("size_bytes", Shape::Size),
        ("image", Reference),
        ("seed", Nested(&SEED)),
        ("replicas", Number(1, 3)),
    ],
    settings: None,
    ignored: &[
        "attached",
        "deleting",
        "in_doubt",
        "replication",
        "holder",
        "file_id",
        "restored_from",
        "backup",
        "retained",
    ],
};

const SEED: Record = record(
    &[],
    &[
        ("hostname", Text),
        ("ssh_keys", List(&Text)),
        ("user_data", Text),
        ("password", Text),
        ("network_config", Text),
        ("provisioner", Text),
    ],
);

pub(crate) const VM: Record = Record {
    required: &["name"],
    fields: &[
        ("name", Text),
        ("intent", Word(&["running", "stopped"])),
        ("node", Reference),
        ("disks", List(&Nested(&DISK))),
        ("networks", List(&Nested(&NIC))),
    ],
    settings: Some(""),
    ignored: &[
        "generation",
        "state",
        "failure",
        "stall",
        "failed_on",
        "network_warnings",
        "observed",
        "unconfirmed_since",
        "epoch",
        "placed",
        "moving",
        "memory_from",
        "processor",
        "usage",
        "protection",
        "pending",
        "queues_auto",
        "pause_requested",
        "rebooting",
        "stop",
        "backup",
        "security_groups",
    ],
};

const RESTART: Record = record(&[], &[("restart", Nested(&PRIORITY))]);
const PRIORITY: Record = record(&[], &[("priority", BYTE)]);

const DISK: Record = Record {
    required: &["volume"],
    fields: &[
        ("volume", Reference),
        ("id", Text),
        ("read_only", Flag),
        ("cdrom", Flag),
        ("slot", SLOT),
        ("bus", Word(&["virtio", "scsi", "nvme", "sata"])),
    ],
    settings: None,
    ignored: &["replication"],
};

const NIC: Record = record(
    &["network"],
    &[
        ("network", Reference),
        ("id", Text),
        ("mac", Text),
        ("address", Text),
        ("anti_spoofing", Flag),
        ("host_isolation", Flag),
        ("slot", SLOT),
        ("interface_name", Text),
    ],
);

const NAMED: Record = record(&[], &[("id", Text), ("name", Text)]);

/// The line of each field of an object, by its path, such as `disks[0].volume`.
pub(crate) type Lines = BTreeMap<String, usize>;

/// What reading an object finds besides its values.
#[derive(Default)]
pub(crate) struct Reading {
    pub(crate) lines: Lines,
    pub(crate) unused: Vec<Unused>,
}

impl Record {
    /// Whether this is one of its fields.
    pub(crate) fn knows(&self, key: &str) -> bool {
        self.field(key).is_some() || self.ignored.contains(&key)
    }

    /// The fields that an object sets.
    pub(crate) fn read(&self, object: &Node) -> Result<(Map<String, Value>, Reading), Mistake> {
        let mut reading = Reading::default();
        let fields = self.convert(object, "", object.line, &mut reading)?;
        Ok((fields, reading))
    }

    fn fields(&self) -> impl Iterator<Item = (&'static str, Shape)> {
        let declared = Setting::of_vms().filter_map(|setting| {
            match (self.settings?, setting.name.split_once('.')) {
                ("", None) => Some((setting.name, Shape::of(setting))),
                ("", Some((object, _))) => Some((object, Shape::Settings(object))),
                (wanted, Some((object, key))) if wanted == object => {
                    Some((key, Shape::of(setting)))
                }
                _ => None,
            }
        });
        self.fields.iter().copied().chain(declared)
    }

    fn field(&self, key: &str) -> Option<(&'static str, Shape)> {
        self.fields()
            .find(|(name, _)| *name == key || name.strip_suffix("_bytes") == Some(key))
    }

    fn names(&self) -> Vec<&'static str> {
        let mut seen = BTreeSet::new();
        let names = self.fields().map(|(name, _)| name);
        names.filter(|name| seen.insert(*name)).collect()
    }

    fn convert(
        &self,
        node: &Node,
        path: &str,
        line: usize,
        reading: &mut Reading,
    ) -> Result<Map<String, Value>, Mistake> {
        let choices = || format!("the fields are {}", self.names().join(", "));
        let Content::Map(entries) = &node.content else {
            return Err(Mistake::new(
                line,
                format!("{path} must be a map"),
                choices(),
            ));
        };
        let path_of = |key: &str| match path {
            "" => key.to_owned(),
            _ => format!("{path}.{key}"),
        };
        let mut fields = Map::new();
        for Entry { key, line, value } in entries {
            let key = key.as_str();
            if self.ignored.contains(&key) {
                reading.lines.insert(path_of(key), *line);
                reading.unused.push(Unused {
                    path: path_of(key),
                    is_status: true,
                });
                continue;
            }
            if path.is_empty() && METADATA.contains(&key) {
                continue;
            }
            let Some((name, shape)) = self.field(key) else {
                let text = format!("unknown field {:?}", path_of(key));
                return Err(Mistake::new(*line, text, choices()));
            };
            if reading.lines.insert(path_of(name), *line).is_some() {
                let text = format!("duplicate field {:?}", path_of(name));
                return Err(Mistake::new(
                    *line,
                    text,
                    "write it either with or without `_bytes`",
                ));
            }
            if !value.is_null() || matches!(shape, Removable(_)) {
                fields.insert(
                    name.into(),
                    shape.convert(value, &path_of(name), *line, reading)?,
                );
            } else {
                reading.unused.push(Unused {
                    path: path_of(name),
                    is_status: false,
                });
            }
        }
        match self
            .required
            .iter()
            .find(|name| !fields.contains_key(**name))
        {
            Some(name) => Err(Mistake::new(
                line,
                format!("{} is missing", path_of(name)),
                "add it",
            )),
            None => Ok(fields),
        }
    }
}

impl Shape {
    fn of(setting: &Setting) -> Self {
        match setting.kind {
            Kind::Switch if setting.name == "standby" => Self::FlagOrStatus,
            Kind::Switch => Flag,
            Kind::Number {
                unit: Unit::Bytes | Unit::BytesPerSecond,
                ..
            } => Self::Size,
            Kind::Number { min, max, zero, .. } => {
                Number(if zero.is_empty() { min } else { 0 }, max)
            }
            Kind::Choice { choices } => Self::Chosen(choices),
            Kind::Order => Self::Joined,
            Kind::Text if setting.name == "ports" => Self::Joined,
            Kind::Text => Text,
            Kind::Labels => Labels(&Removable(&Text)),
            Kind::Failover => OneOf(&["never"], &RESTART),
        }
    }

    /// No error repeats a text, because it may be a password.
    fn convert(
        self,
        node: &Node,
        path: &str,
        line: usize,
        reading: &mut Reading,
    ) -> Result<Value, Mistake> {
        let wrong = |expected: &str| {
            Mistake::new(
                line,
                format!("invalid value for {path}"),
                format!("use {expected}"),
            )
        };
        let one_of = |words: &[&str]| {
            let word = node.text().filter(|text| words.contains(text));
            word.map(Value::from)
                .ok_or_else(|| wrong(&words.join(" or ")))
        };
        match (self, &node.content) {
            // A forgotten value must not lift a quota.
            (Removable(_), _) if node.is_blank() => Err(wrong("a value, or null to remove it")),
            (Removable(_), _) if node.is_null() => Ok(Value::Null),
            (Removable(shape), _) => shape.convert(node, path, line, reading),
            (Reference, Content::Map(_)) => {
                let mut named = NAMED.convert(node, path, line, reading)?;
                // The name, because that is what a person edits, and what another cluster has too.
                let found = named.remove("name").or_else(|| named.remove("id"));
                found.ok_or_else(|| wrong("a name or an ID"))
            }
            (Self::Joined, Content::List(items)) => {
                let parts = Option::<Vec<_>>::from_iter(items.iter().map(Node::text));
                Ok(parts
                    .ok_or_else(|| wrong("text, or a list of texts"))?
                    .join(",")
                    .into())
            }
            (Text | Self::Joined | Reference, _) => {
                node.text().map(Value::from).ok_or_else(|| wrong("text"))
            }
            (Self::FlagOrStatus, Content::Map(entries))
                if entries.iter().any(|entry| entry.key == "state") =>
            {
                Ok(Value::Bool(true))
            }
            (Flag | Self::FlagOrStatus, _) => {
                match node.text().map(str::to_ascii_lowercase).as_deref() {
                    Some("true" | "yes" | "on") => Ok(Value::Bool(true)),
                    Some("false" | "no" | "off") => Ok(Value::Bool(false)),
                    _ => Err(wrong("true or false")),
                }
            }
            (Number(least, most), _) => match node.text().map(str::parse::<u64>) {
                Some(Ok(number)) if (least..=most).contains(&number) => Ok(number.into()),
                _ => Err(wrong(&format!("a number from {least} to {most}"))),
            },
            (Self::Size, _) => match node.text().map(str::parse::<Size>) {
                Some(Ok(size)) => Ok(size.0.into()),
                _ => Err(wrong("bytes, or a size such as 512M, 2G or 2Gi")),
            },
            (Self::Inbound, _) => {
                let text = node
                    .text()
                    .ok_or_else(|| wrong("text, such as tcp:22,from=nodes"))?;
                let rule = text.parse::<InboundRule>().map_err(|error| {
                    let message = format!("invalid value for {path}: {}", error.cause);
                    Mistake::new(line, message, error.fix)
                })?;
                if let TrafficSource::Guests(labels) = &rule.source
                    && !labels
                        .iter()
                        .all(|(key, value)| !key.is_empty() && is_label(key) && is_label(value))
                {
                    return Err(wrong("labels of A-Z, a-z, 0-9 and -_./ after from="));
                }
                Ok(rule.to_string().into())
            }
            (Word(words), _) => one_of(words),
            (Self::Chosen(choices), _) => {
                one_of(&Vec::from_iter(choices.iter().map(|one| one.word)))
            }
            (Self::Settings(object), _) => {
                let settings = Record {
                    settings: Some(object),
                    ..record(&[], &[])
                };
                settings
                    .convert(node, path, line, reading)
                    .map(Value::Object)
            }
            (Labels(shape), Content::Map(entries)) => {
                let mut labels = Map::new();
                for Entry { key, line, value } in entries {
                    let path = format!("{path}.{key}");
                    let value = shape.convert(value, &path, *line, reading)?;
                    if key.is_empty() || !is_label(key) || !value.as_str().is_none_or(is_label) {
                        let fix = format!(
                            "use at most {MAX_LABEL_BYTES} of A-Z, a-z, 0-9 and -_./ for its key and its value"
                        );
                        return Err(Mistake::new(*line, format!("invalid label {path:?}"), fix));
                    }
                    reading.lines.insert(path, *line);
                    labels.insert(key.clone(), value);
                }
                Ok(Value::Object(labels))
            }
            (Labels(_), _) => Err(wrong("a map, such as {tier: web}")),
            (List(shape), Content::List(items)) => items
                .iter()
                .enumerate()
                .map(|(index, item)| {
                    shape.convert(item, &format!("{path}[{index}]"), item.line, reading)
                })
                .collect(),
            (List(_), _) => Err(wrong("a list")),
            (Nested(record), _) => record.convert(node, path, line, reading).map(Value::Object),
            (OneOf(words, record), _) => {
                let choices = || wrong(&[words, record.names().as_slice()].concat().join(" or "));
                let chosen = match node.text() {
                    Some(word) if words.contains(&word) => return Ok(word.into()),
                    Some(word) if record.knows(word) => {
                        record.convert(&with_defaults(word, line), path, line, reading)?
                    }
                    Some(_) => return Err(choices()),
                    None => record.convert(node, path, line, reading)?,
                };
                match chosen.len() {
                    1 => Ok(Value::Object(chosen)),
                    _ => Err(choices()),
                }
            }
        }
    }
}

/// `restart` is short for `{restart: {}}`.
fn with_defaults(word: &str, line: usize) -> Node {
    let map = |entries| Node {
        line,
        content: Content::Map(entries),
    };
    map(vec![Entry {
        key: word.into(),
        line,
        value: map(Vec::new()),
    }])
}

fn is_label(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    text.len() <= MAX_LABEL_BYTES && text.chars().all(is_allowed)
}
