//! Typed responses that keep the JSON they were parsed from.

use std::ops::Deref;

use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};
use serde_json::Value;

use crate::Error;

/// A `T` together with its JSON. A newer daemon may send fields that `T` lacks; serializing a document keeps them.
#[derive(Clone, Debug)]
pub struct Document<T> {
    value: T,
    raw: Value,
}

impl<T> Document<T> {
    /// The JSON as the daemon sent it.
    pub const fn raw(&self) -> &Value {
        &self.raw
    }
}

impl<T> Deref for Document<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Document<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = Value::deserialize(deserializer)?;
        let value = T::deserialize(&raw).map_err(de::Error::custom)?;
        Ok(Self { value, raw })
    }
}

impl<T: Serialize> Serialize for Document<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let known = serde_json::to_value(&self.value).map_err(ser::Error::custom)?;
        let mut merged = self.raw.clone();
        add_missing(&mut merged, &known);
        // `Value` sorts its keys, so prefer the field order of `T` when that loses nothing.
        match merged == known {
            true => self.value.serialize(serializer),
            false => merged.serialize(serializer),
        }
    }
}

/// Adds the fields of `known` that an older daemon did not send, so that scripts find them whatever its version.
fn add_missing(raw: &mut Value, known: &Value) {
    match (raw, known) {
        (Value::Object(raw), Value::Object(known)) => {
            for (name, known) in known {
                add_missing(raw.entry(name).or_insert_with(|| known.clone()), known);
            }
        }
        (Value::Array(raw), Value::Array(known)) => {
            for (raw, known) in raw.iter_mut().zip(known) {
                add_missing(raw, known);
            }
        }
        _ => {}
    }
}

/// Converts a raw response to a type.
///
/// # Errors
/// The response does not match `T`.
#[expect(clippy::needless_pass_by_value, reason = "a released signature")]
pub fn parse<T: DeserializeOwned>(raw: Value) -> Result<T, Error> {
    // By reference, like a `Document`, so that both share the code for `T`.
    Ok(T::deserialize(&raw).map_err(crate::error::SendError::Parse)?)
}
