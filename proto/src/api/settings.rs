//! The documents that follow from the [declarations of settings](crate::settings).

use std::fmt;
use std::sync::LazyLock;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::CreateGuest;
use crate::codes::{CodedError, ErrorCode};
use crate::settings::{CLUSTER, Kind, Setting, Values};

/// The settings of a VM as of its next start. In a request, omitted settings are unchanged, and `null` means the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(deny_unknown_fields)
)]
pub struct GuestSettings {
    /// The revision of the VM. A request that has one is rejected if the VM has changed since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The settings.
    #[serde(flatten)]
    pub values: Values,
}

/// The settings of a VM that have no field in the released types.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct OtherSettings(pub Values);

/// `GET /v1/setting-declarations`: describes all settings, for building forms.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingDeclarations {
    /// Those of `/v1/guests/{guest}/settings`.
    pub vm: Vec<Setting>,
    /// Those of `/v1/cluster/settings`.
    pub cluster: Vec<Setting>,
}

impl Default for SettingDeclarations {
    fn default() -> Self {
        Self {
            vm: Setting::of_vms().copied().collect(),
            cluster: CLUSTER.to_vec(),
        }
    }
}

impl OtherSettings {
    fn includes(setting: &Setting) -> bool {
        setting.is_declared_only() || setting.kind == Kind::Order
    }

    /// Whether it has no value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Takes only its own fields, so that the document that it is flattened into can reject or skip the unknown ones.
impl<'de> Deserialize<'de> for OtherSettings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        static NAMES: LazyLock<Vec<&str>> = LazyLock::new(|| {
            let settings = Setting::of_vms().filter(|one| OtherSettings::includes(one));
            settings.map(|setting| setting.name).collect()
        });
        deserializer.deserialize_struct("OtherSettings", &NAMES, Self::default())
    }
}

impl<'de> Visitor<'de> for OtherSettings {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry()? {
            self.0.0.insert(name, value);
        }
        Ok(self)
    }
}

impl CreateGuest {
    /// The same request with these settings, except for delete protection, which is turned on afterward so that a failed
    /// creation can be undone.
    ///
    /// # Errors
    /// A value does not fit its field.
    pub fn with_settings(&self, values: &Values) -> Result<Self, CodedError> {
        let mut document = Values::of(self);
        for (setting, value) in values.of_vm() {
            let is_none = value.is_null() || value == "" && setting.name != "boot.cmdline";
            match (setting.name, value) {
                _ if is_none || setting.name == "delete_protection" => {}
                (_, Value::Object(labels)) if setting.kind == Kind::Labels => {
                    let kept = labels.iter().filter(|(_, value)| !value.is_null());
                    document.merge(setting, kept.map(|(key, one)| (key, one.clone())).collect());
                }
                (name, _) if name.starts_with("pc.") => {
                    document.insert(&format!("hardware.{name}"), value.clone());
                }
                (name, _) => document.insert(name, value.clone()),
            }
        }
        serde_json::from_value(document.0.into()).map_err(|error| {
            let invalid = || CodedError::from_error(ErrorCode::RequestInvalid, &error);
            values.check().err().unwrap_or_else(invalid)
        })
    }
}

#[cfg(feature = "schema")]
mod schema {
    use std::borrow::Cow;

    use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
    use serde_json::{Value, json};

    use super::OtherSettings;
    use crate::api::Failover;
    use crate::settings::{Kind, Setting, Unit, Values};

    impl JsonSchema for Values {
        fn schema_name() -> Cow<'static, str> {
            "SettingValues".into()
        }

        fn json_schema(generator: &mut SchemaGenerator) -> Schema {
            object(generator, Setting::of_vms())
        }
    }

    impl JsonSchema for OtherSettings {
        fn schema_name() -> Cow<'static, str> {
            "OtherSettings".into()
        }

        fn json_schema(generator: &mut SchemaGenerator) -> Schema {
            object(
                generator,
                Setting::of_vms().filter(|one| Self::includes(one)),
            )
        }
    }

    fn object<'a>(
        generator: &mut SchemaGenerator,
        settings: impl Iterator<Item = &'a Setting>,
    ) -> Schema {
        let mut fields = Values::default();
        for setting in settings {
            if let Some((group, _)) = setting.name.split_once('.')
                && fields.get(group).is_none()
            {
                let about = format!("The settings whose names begin with `{group}`.");
                let schema =
                    json!({"type": "object", "description": about, "additionalProperties": false});
                fields.insert(group, schema);
            }
            let path = setting.name.replace('.', ".properties.");
            fields.insert(&path, field(generator, setting));
        }
        json_schema!({"type": "object", "properties": fields})
    }

    fn field(generator: &mut SchemaGenerator, setting: &Setting) -> Value {
        let mut about = setting.description();
        let mut schema = match setting.kind {
            Kind::Switch => json!({"type": ["boolean", "null"]}),
            Kind::Number {
                unit,
                min,
                max,
                zero,
            } => {
                about += match unit {
                    Unit::Count => "",
                    Unit::Bytes => ". In bytes",
                    Unit::BytesPerSecond => ". In bytes per second",
                    Unit::Thousandths => ". In thousandths",
                    Unit::Seconds => ". In seconds",
                };
                let min = if zero.is_empty() { min } else { 0 };
                json!({"type": ["integer", "null"], "minimum": min, "maximum": max})
            }
            Kind::Choice { choices } => {
                let words = Vec::from_iter(choices.iter().map(|choice| choice.word));
                json!({"type": "string", "enum": words})
            }
            Kind::Text | Kind::Order => json!({"type": ["string", "null"]}),
            Kind::Labels => {
                json!({"type": ["object", "null"], "additionalProperties": {"type": ["string", "null"]}})
            }
            Kind::Failover => generator.subschema_for::<Failover>().to_value(),
        };
        let effect = setting.effect.phrase();
        schema["description"] = format!("{about}. A change takes effect {effect}.").into();
        schema
    }
}
