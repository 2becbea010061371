//! Checks documents against schemas: the keywords of JSON Schema that the OpenAPI document uses.
//!
//! A keyword that is not known here fails the test that meets it.

use serde_json::{Map, Value};

/// Keywords that only describe.
const SAYS_NOTHING: [&str; 5] = ["default", "description", "examples", "format", "title"];

/// The mistakes in a document, by the schema `schema` of the OpenAPI document `whole`.
pub(super) fn mistakes(whole: &Value, schema: &Value, document: &Value) -> Vec<String> {
    let mut found = Vec::new();
    check(whole, schema, document, "", &mut found);
    found
}

fn check(whole: &Value, schema: &Value, value: &Value, at: &str, found: &mut Vec<String>) {
    let fits = |schema: &Value| mistakes(whole, schema, value).is_empty();
    let keywords = match schema {
        Value::Bool(true) => return,
        Value::Object(keywords) => keywords,
        _ => panic!("no schema: {schema}"),
    };
    for (keyword, wanted) in keywords {
        let good = match keyword.as_str() {
            "$ref" => {
                let target = wanted.as_str().unwrap().trim_start_matches('#');
                let schema = whole.pointer(target);
                let schema = schema.unwrap_or_else(|| panic!("{wanted} leads nowhere"));
                check(whole, schema, value, at, found);
                true
            }
            "type" => match wanted {
                Value::Array(types) => types.iter().any(|kind| is_a(kind, value)),
                kind => is_a(kind, value),
            },
            "enum" => wanted.as_array().unwrap().contains(value),
            "const" => wanted == value,
            "oneOf" => {
                wanted
                    .as_array()
                    .unwrap()
                    .iter()
                    .filter(|one| fits(one))
                    .count()
                    == 1
            }
            "anyOf" => wanted.as_array().unwrap().iter().any(fits),
            "allOf" => wanted.as_array().unwrap().iter().all(fits),
            "minimum" => value.as_f64() >= wanted.as_f64() || !value.is_number(),
            "maximum" => value.as_f64() <= wanted.as_f64() || !value.is_number(),
            "minLength" => value
                .as_str()
                .is_none_or(|text| text.len() as u64 >= wanted.as_u64().unwrap()),
            "maxLength" => value
                .as_str()
                .is_none_or(|text| text.len() as u64 <= wanted.as_u64().unwrap()),
            "pattern" => value
                .as_str()
                .is_none_or(|text| is_like(wanted.as_str().unwrap(), text)),
            "required" => value.as_object().is_none_or(|fields| {
                let names = wanted.as_array().unwrap().iter();
                names
                    .flat_map(Value::as_str)
                    .all(|name| fields.contains_key(name))
            }),
            "items" => {
                for (index, item) in value.as_array().into_iter().flatten().enumerate() {
                    check(whole, wanted, item, &format!("{at}/{index}"), found);
                }
                true
            }
            "properties" => true,
            "additionalProperties" => {
                check_fields(whole, keywords, value, at, found);
                true
            }
            keyword => {
                assert!(
                    SAYS_NOTHING.contains(&keyword),
                    "{keyword} is not known here"
                );
                true
            }
        };
        if !good {
            found.push(format!("{at}: {value} is against {keyword} {wanted}"));
        }
    }
    if !keywords.contains_key("additionalProperties") {
        check_fields(whole, keywords, value, at, found);
    }
}

fn check_fields(
    whole: &Value,
    keywords: &Map<String, Value>,
    value: &Value,
    at: &str,
    found: &mut Vec<String>,
) {
    for (name, field) in value.as_object().into_iter().flatten() {
        let at = format!("{at}/{name}");
        let known = keywords.get("properties").and_then(|known| known.get(name));
        match known.or(keywords.get("additionalProperties")) {
            Some(Value::Bool(false)) => found.push(format!("{at} is not known")),
            Some(schema) => check(whole, schema, field, &at, found),
            None => {}
        }
    }
}

fn is_a(kind: &Value, value: &Value) -> bool {
    match kind.as_str().unwrap() {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        kind => panic!("{kind} is no type"),
    }
}

/// Whether a text has the form of one of the patterns that there are.
fn is_like(pattern: &str, text: &str) -> bool {
    match pattern {
        "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$" => {
            let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
            text.chars().all(allowed) && !text.starts_with('-') && !text.ends_with('-')
        }
        "^([a-z0-9]([a-z0-9-]*[a-z0-9])?/)?[a-z0-9]([a-z0-9-]*[a-z0-9])?$" => text
            .splitn(2, '/')
            .all(|part| !part.is_empty() && is_like("^[a-z0-9]([a-z0-9-]*[a-z0-9])?$", part)),
        "^[0-9A-Fa-f]{2}(:[0-9A-Fa-f]{2}){5}$" => {
            let mut bytes = text.split(':');
            let is_byte = |byte: &str| byte.len() == 2 && u8::from_str_radix(byte, 16).is_ok();
            bytes.clone().count() == 6 && bytes.all(is_byte)
        }
        pattern => panic!("{pattern} is not known here"),
    }
}
