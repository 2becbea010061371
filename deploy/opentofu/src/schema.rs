//! The attributes of the provider and its resources, and how each may change.

use std::sync::LazyLock;

use godwit_proto::settings::{self, Setting, Unit};
use serde_json::Value;

use self::Rule::{Changeable, Content, Fixed, Identity, Marker, Optional, Required, Status};
use self::Type::{Flag, Map, Number, Object, Objects, Text, Texts};
use crate::protocol::{self, Block, NESTING_LIST, NESTING_SINGLE, Nested, Schema};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Vm,
    Volume,
    Image,
    Network,
}

#[derive(Clone, Copy)]
pub(crate) struct Attribute(pub(crate) &'static str, pub(crate) Type, pub(crate) Rule);

#[derive(Clone, Copy)]
pub(crate) enum Type {
    Text,
    Number,
    Flag,
    Texts,
    Map,
    Object(&'static [Attribute]),
    Objects(&'static [Attribute]),
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Rule {
    Required,
    /// Null unless it is configured.
    Optional,
    /// The cluster's value unless it is configured.
    Changeable,
    /// The same, but set only at creation.
    Fixed,
    /// What an object was created from, which the cluster does not record.
    Content,
    /// Exported, and constant.
    Identity,
    /// Exported, and may differ after an update.
    Status,
    /// Exported. A refresh sets it, and only an applied update clears it.
    Marker,
}

/// True while the resource follows a restore that the user has not applied.
pub(crate) const ADOPTION_PENDING: &str = "adoption_pending";

pub(crate) const PROVIDER: &[Attribute] = &[
    Attribute("api", Text, Optional),
    Attribute("socket", Text, Optional),
    Attribute("context", Text, Optional),
    Attribute("project", Text, Optional),
    Attribute("token", Text, Optional),
    Attribute("token_file", Text, Optional),
    Attribute("identity", Text, Optional),
    Attribute("program", Text, Optional),
];

/// A VM's lists of devices, and the kind that each device refers to.
pub(crate) const DEVICES: [(&str, Kind); 2] =
    [("disks", Kind::Volume), ("networks", Kind::Network)];

const SENSITIVE: [&str; 2] = ["token", "seed"];

static VM: LazyLock<Vec<Attribute>> = LazyLock::new(|| {
    let declared = vm_settings().map(|(name, setting)| {
        let shape = match setting.kind {
            _ if is_size(setting) => Text,
            settings::Kind::Switch => Flag,
            settings::Kind::Number { .. } => Number,
            settings::Kind::Labels => Map,
            _ => Text,
        };
        Attribute(name, shape, Changeable)
    });
    VM_WITHOUT_SETTINGS
        .iter()
        .copied()
        .chain(declared)
        .collect()
});

const VM_WITHOUT_SETTINGS: &[Attribute] = &[
    Attribute("id", Text, Identity),
    Attribute("project", Text, Identity),
    Attribute("name", Text, Required),
    Attribute("intent", Text, Changeable),
    Attribute("node", Text, Optional),
    Attribute("disks", Objects(DISK), Changeable),
    Attribute("networks", Objects(NIC), Changeable),
    Attribute("state", Text, Status),
    Attribute("current_node", Text, Status),
    Attribute("addresses", Texts, Status),
    Attribute(ADOPTION_PENDING, Flag, Marker),
];

const DISK: &[Attribute] = &[
    Attribute("volume", Text, Required),
    Attribute("id", Text, Optional),
    Attribute("read_only", Flag, Optional),
    Attribute("cdrom", Flag, Optional),
];

const NIC: &[Attribute] = &[
    Attribute("network", Text, Required),
    Attribute("id", Text, Optional),
    Attribute("mac", Text, Optional),
    Attribute("address", Text, Optional),
];

const VOLUME: &[Attribute] = &[
    Attribute("id", Text, Identity),
    Attribute("project", Text, Identity),
    Attribute("name", Text, Required),
    Attribute("size", Text, Changeable),
    Attribute("replicas", Number, Changeable),
    Attribute("pool", Text, Fixed),
    Attribute("node", Text, Optional),
    Attribute("image", Text, Content),
    Attribute("seed", Object(SEED), Content),
    Attribute(ADOPTION_PENDING, Flag, Marker),
];

const SEED: &[Attribute] = &[
    Attribute("hostname", Text, Optional),
    Attribute("ssh_keys", Texts, Optional),
    Attribute("password", Text, Optional),
    Attribute("user_data", Text, Optional),
    Attribute("network_config", Text, Optional),
    Attribute("provisioner", Text, Optional),
];

const IMAGE: &[Attribute] = &[
    Attribute("id", Text, Identity),
    Attribute("project", Text, Identity),
    Attribute("name", Text, Required),
    Attribute("source", Text, Content),
    Attribute("sha256", Text, Identity),
    Attribute("size_bytes", Number, Identity),
];

const NETWORK: &[Attribute] = &[
    Attribute("id", Text, Identity),
    Attribute("name", Text, Required),
    Attribute("bridge", Text, Fixed),
    Attribute("nat", Flag, Fixed),
    Attribute("subnet", Text, Fixed),
    Attribute("vlan", Number, Fixed),
    Attribute("private", Flag, Fixed),
    Attribute("mtu", Number, Changeable),
];

impl Kind {
    pub(crate) const ALL: [Self; 4] = [Self::Vm, Self::Volume, Self::Image, Self::Network];

    /// The `godwit` command, and the `kind` in a manifest.
    pub(crate) const fn command(self) -> &'static str {
        match self {
            Self::Vm => "vm",
            Self::Volume => "volume",
            Self::Image => "image",
            Self::Network => "network",
        }
    }

    pub(crate) fn resource(self) -> String {
        format!("godwit_{}", self.command())
    }

    /// As in `VM web`.
    pub(crate) fn title(self, name: &str) -> String {
        match self {
            Self::Vm => format!("VM {name}"),
            _ => format!("{} {name}", self.command()),
        }
    }

    pub(crate) fn attributes(self) -> &'static [Attribute] {
        match self {
            Self::Vm => &VM,
            Self::Volume => VOLUME,
            Self::Image => IMAGE,
            Self::Network => NETWORK,
        }
    }
}

/// The settings of a VM, each with its attribute. `failover` includes the standby, as on the command line.
pub(crate) fn vm_settings() -> impl Iterator<Item = (&'static str, &'static Setting)> {
    let declared = Setting::of_vms().filter(|setting| setting.name != "standby");
    declared.map(|setting| {
        let name = setting.name.rsplit('.').next().unwrap_or_default();
        (name.strip_suffix("_bytes").unwrap_or(name), setting)
    })
}

/// The setting that an attribute stands for.
pub(crate) fn setting(kind: Kind, attribute: &str) -> Option<&'static Setting> {
    let found = vm_settings().find(|(name, _)| kind == Kind::Vm && *name == attribute);
    found.map(|(_, setting)| setting)
}

/// Whether it is written with a unit.
pub(crate) const fn is_size(setting: &Setting) -> bool {
    matches!(
        setting.kind,
        settings::Kind::Number {
            unit: Unit::Bytes | Unit::BytesPerSecond,
            ..
        }
    )
}

/// `value` with exactly these attributes, as OpenTofu requires. Missing ones are null.
pub(crate) fn conform(attributes: &[Attribute], value: &Value) -> Value {
    let field = |Attribute(name, shape, _): &Attribute| {
        let value = match (shape, &value[name]) {
            (Object(inner), one @ Value::Object(_)) => conform(inner, one),
            (Objects(inner), Value::Array(all)) => {
                all.iter().map(|one| conform(inner, one)).collect()
            }
            (_, other) => other.clone(),
        };
        (*name, value)
    };
    attributes.iter().map(field).collect()
}

pub(crate) fn describe(attributes: &[Attribute]) -> Schema {
    let attributes = attributes.iter().map(describe_attribute).collect();
    let block = Some(Block { attributes });
    Schema { block }
}

fn describe_attribute(Attribute(name, shape, rule): &Attribute) -> protocol::Attribute {
    let nest = |inner: &[Attribute], nesting| {
        let attributes = inner.iter().map(describe_attribute).collect();
        Some(Nested {
            attributes,
            nesting,
        })
    };
    let (json_type, nested) = match shape {
        Text => (r#""string""#, None),
        Number => (r#""number""#, None),
        Flag => (r#""bool""#, None),
        Texts => (r#"["list","string"]"#, None),
        Map => (r#"["map","string"]"#, None),
        Object(inner) => ("", nest(inner, NESTING_SINGLE)),
        Objects(inner) => ("", nest(inner, NESTING_LIST)),
    };
    protocol::Attribute {
        name: (*name).into(),
        json_type: json_type.into(),
        required: *rule == Required,
        optional: matches!(rule, Optional | Changeable | Fixed | Content),
        computed: matches!(rule, Changeable | Fixed | Identity | Status | Marker),
        sensitive: SENSITIVE.contains(name),
        nested,
    }
}
