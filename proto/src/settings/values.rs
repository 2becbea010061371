//! The values of some settings, nested as in documents.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Kind, Setting};
use crate::codes::{CodedError, ErrorCode};

/// The most characters of an unknown name that an error repeats.
const MAX_QUOTED: usize = 80;

/// The values of some settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Values(pub Map<String, Value>);

impl Values {
    /// The fields of a document.
    #[must_use]
    pub fn of(document: &impl Serialize) -> Self {
        match serde_json::to_value(document) {
            Ok(Value::Object(fields)) => Self(fields),
            _ => Self::default(),
        }
    }

    /// Whether it has no value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The value with this [name](Setting::name).
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Value> {
        let mut keys = name.split('.');
        let first = self.0.get(keys.next()?)?;
        keys.try_fold(first, |object, key| object.get(key))
    }

    /// Replaces the value with this [name](Setting::name).
    pub fn insert(&mut self, name: &str, value: Value) {
        let (mut fields, mut rest) = (&mut self.0, name);
        while let Some((key, inner)) = rest.split_once('.') {
            let object = fields.entry(key).or_insert_with(|| Map::new().into());
            let Value::Object(object) = object else {
                return;
            };
            (fields, rest) = (object, inner);
        }
        fields.insert(rest.into(), value);
    }

    /// As [`Values::insert`], but adds labels to those that it has.
    pub fn merge(&mut self, setting: &Setting, value: Value) {
        let merged = match (setting.kind, self.get(setting.name), value) {
            (Kind::Labels, Some(Value::Object(old)), Value::Object(new)) => {
                old.clone().into_iter().chain(new).collect()
            }
            (.., value) => value,
        };
        self.insert(setting.name, merged);
    }

    /// The VM settings that it has.
    pub fn of_vm(&self) -> impl Iterator<Item = (&'static Setting, &Value)> {
        Setting::of_vms().filter_map(|setting| Some((setting, self.get(setting.name)?)))
    }

    /// Those of its VM settings that are `wanted`.
    #[must_use]
    pub fn only(&self, wanted: impl Fn(&Setting) -> bool) -> Self {
        let mut chosen = Self::default();
        for (setting, value) in self.of_vm().filter(|(setting, _)| wanted(setting)) {
            chosen.insert(setting.name, value.clone());
        }
        chosen
    }

    /// Checks that it has only VM settings, each with a valid value or `null`.
    ///
    /// # Errors
    /// The first field that is unknown or invalid.
    pub fn check(&self) -> Result<(), CodedError> {
        check_fields(&self.0, "")
    }
}

fn check_fields(fields: &Map<String, Value>, prefix: &str) -> Result<(), CodedError> {
    let invalid = |text| Err(CodedError::new(ErrorCode::RequestInvalid, text));
    for (key, value) in fields {
        let (name, group) = (format!("{prefix}{key}"), format!("{prefix}{key}."));
        let setting = Setting::of_vms().find(|one| one.name == name && !key.contains('.'));
        let is_group = Setting::of_vms().any(|one| one.name.starts_with(&group));
        match (setting, value) {
            (Some(_), Value::Null) => {}
            (Some(setting), _) if setting.kind.allows(value) => {}
            (Some(setting), _) => {
                let expected = setting.kind.in_api_units().expected();
                return invalid(format!("{name} must be {expected}"));
            }
            (None, Value::Object(inner)) if is_group => check_fields(inner, &group)?,
            (None, _) if is_group => return invalid(format!("{name} must be an object")),
            (None, _) => {
                let name: String = name.chars().take(MAX_QUOTED).collect();
                let error = CodedError::new(
                    ErrorCode::RequestInvalid,
                    format!("unknown setting {name:?}"),
                );
                return Err(error.with_fix(
                    "`godwit vm settings` lists the settings; upgrade this node if it is a newer one",
                ));
            }
        }
    }
    Ok(())
}
