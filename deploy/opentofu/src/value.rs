//! OpenTofu's values as JSON, and their MessagePack encoding.

use rmpv::Value as Packed;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::protocol::Dynamic;

/// Marks a value that is known only after the apply. No attribute is a map with a Boolean under this key.
const UNKNOWN: &str = "(unknown)";

pub(crate) fn unknown() -> Value {
    json!({UNKNOWN: true})
}

/// Whether no part of it is unknown.
pub(crate) fn is_known(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().all(is_known),
        Value::Object(fields) => value[UNKNOWN] != true && fields.values().all(is_known),
        _ => true,
    }
}

/// A string, or the empty one.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A list, or the empty one.
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn decode(dynamic: Option<&Dynamic>) -> Result<Value, Failure> {
    let Some(dynamic) = dynamic else {
        return Ok(Value::Null);
    };
    let packed = rmpv::decode::read_value(&mut dynamic.msgpack.as_slice());
    packed.map(unpack).map_err(|error| {
        let message = format!("cannot decode a value from OpenTofu: {error}");
        Failure::new(message, "report this as a bug")
    })
}

pub(crate) fn encode(value: &Value) -> Dynamic {
    let mut msgpack = Vec::new();
    rmpv::encode::write_value(&mut msgpack, &pack(value)).expect("a vector accepts every write");
    Dynamic { msgpack }
}

fn unpack(packed: Packed) -> Value {
    match packed {
        Packed::Nil | Packed::Binary(_) => Value::Null,
        Packed::Boolean(flag) => flag.into(),
        Packed::Integer(number) => number.as_i64().map_or(json!(number.as_u64()), Value::from),
        Packed::F32(number) => number.into(),
        Packed::F64(number) => number.into(),
        Packed::String(text) => text.into_str().into(),
        Packed::Array(items) => items.into_iter().map(unpack).collect(),
        Packed::Map(fields) => fields
            .into_iter()
            .map(|(key, value)| (key.as_str().unwrap_or_default().to_owned(), unpack(value)))
            .collect(),
        Packed::Ext(..) => unknown(),
    }
}

fn pack(value: &Value) -> Packed {
    match value {
        Value::Null => Packed::Nil,
        Value::Bool(flag) => (*flag).into(),
        Value::Number(number) => match number.as_i64() {
            Some(whole) => whole.into(),
            None => number.as_f64().map_or(Packed::Nil, Packed::from),
        },
        Value::String(text) => text.as_str().into(),
        Value::Array(items) => Packed::Array(items.iter().map(pack).collect()),
        Value::Object(_) if value[UNKNOWN] == true => Packed::Ext(0, vec![0]),
        Value::Object(fields) => {
            let pair = |(key, value): (&String, _)| (key.as_str().into(), pack(value));
            Packed::Map(fields.iter().map(pair).collect())
        }
    }
}
