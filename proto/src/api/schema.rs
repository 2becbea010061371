//! Schemas of values that JSON shows as text or plain numbers, for the description of the API.
//!
//! A field names one of these types with `schemars(with = "...")`; no value of them ever exists.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use super::Time;
use crate::cluster::limits::MAX_NAME_BYTES;
use crate::codes::ErrorCode;

/// A schema that takes the place of a field's own, without a name in the document.
macro_rules! inline {
    ($(#[$doc:meta])* $type:ident: $schema:expr) => {
        $(#[$doc])*
        pub(super) struct $type;

        impl JsonSchema for $type {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                $schema
            }
        }
    };
}

inline! {
    /// The id of an object.
    Id: json_schema!({
        "type": "string",
        "format": "uuid",
        "examples": ["0b1f6c1e-5a5f-4c0e-9d7e-2f6a1c3b4d5e"],
    })
}

inline! {
    /// The name of an object to create: a DNS label in lower case.
    NewName: json_schema!({
        "type": "string",
        "pattern": "^[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
        "minLength": 1,
        "maxLength": MAX_NAME_BYTES,
        "examples": ["web"],
    })
}

inline! {
    /// The name of an object to create in a project.
    NewNameInProject: json_schema!({
        "type": "string",
        "pattern": "^([a-z0-9]([a-z0-9-]*[a-z0-9])?/)?[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
        "minLength": 1,
        "maxLength": 2 * MAX_NAME_BYTES + 1,
        "examples": ["web"],
    })
}

inline! {
    /// The MAC address of a network card.
    Mac: json_schema!({
        "type": "string",
        "pattern": "^[0-9A-Fa-f]{2}(:[0-9A-Fa-f]{2}){5}$",
        "examples": ["52:54:00:12:34:56"],
    })
}

impl JsonSchema for Time {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Time".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "format": "date-time",
            "examples": ["2026-11-20T14:30:00.250Z"],
        })
    }
}

/// The number of an error, with the meanings of all that this build knows.
pub(super) struct Code;

impl JsonSchema for Code {
    fn schema_name() -> Cow<'static, str> {
        "ErrorCode".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let mut meanings = "The error code. Future versions may return other codes.\n".to_owned();
        for code in ErrorCode::ALL {
            let (number, meaning) = (code.exit_code(), code.meaning());
            meanings.push_str(&format!("\n- {number} `{code:?}`: {meaning}."));
        }
        json_schema!({
            "type": "integer",
            "format": "uint8",
            "minimum": 1,
            "maximum": u8::MAX,
            "description": meanings,
        })
    }
}
