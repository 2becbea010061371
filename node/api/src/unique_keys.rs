//! Finds a key that a JSON object has twice with different values. In a map of labels, Serde would keep only the last.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::value::RawValue;

/// Checks a document that has been parsed before, which bounds its depth.
pub(super) fn check(text: &str) -> Result<(), serde_json::Error> {
    let values: Vec<&RawValue> = match text.trim_start().bytes().next() {
        Some(b'{') => serde_json::Deserializer::from_str(text).deserialize_map(Values)?,
        Some(b'[') => serde_json::from_str(text)?,
        _ => return Ok(()),
    };
    values.into_iter().try_for_each(|value| check(value.get()))
}

struct Values;

impl<'de> Visitor<'de> for Values {
    type Value = Vec<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut values = BTreeMap::new();
        while let Some((key, value)) = map.next_entry::<String, &RawValue>()? {
            if values
                .insert(key.clone(), value)
                .is_some_and(|first| first.get() != value.get())
            {
                return Err(A::Error::custom(format!("duplicate key {key:?}")));
            }
        }
        Ok(values.into_values().collect())
    }
}
