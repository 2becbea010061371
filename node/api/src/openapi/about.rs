//! What the table of routes says of a route: what it is for, its answers and its errors.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::api::{Page, REVISION, Read, STALE, Written};
use godwit_proto::codes::ErrorCode;
use schemars::JsonSchema;
use serde_json::{Value, json};

use super::super::error::status_of;
use super::schemas::Schemas;

/// The description of a route.
pub(in super::super) struct About {
    /// The name of the operation, by which programs made from the document call it.
    pub(super) id: String,
    /// What it does, in a sentence.
    pub(super) summary: &'static str,
    /// What else there is to know.
    pub(super) description: &'static str,
    pub(super) answers: Vec<Answer>,
    pub(super) errors: Errors,
    /// Headers that a request must have, with their only value.
    pub(super) headers: Vec<(&'static str, &'static str)>,
    /// A parameter of the query that other routes with this query have.
    pub(super) without: Option<&'static str>,
}

/// Makes the schema of an answer.
type SchemaOf = fn(&mut Schemas) -> Value;

/// An answer that is no error.
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) description: &'static str,
    /// Its media types, and the schema of each.
    content: Vec<(&'static str, SchemaOf)>,
    /// Headers, and what they say.
    headers: Vec<(&'static str, &'static str)>,
}

/// Codes of errors by HTTP status.
#[derive(Clone, Default)]
pub(super) struct Errors(BTreeMap<u16, BTreeSet<u8>>);

impl Errors {
    pub(super) fn add(&mut self, status: u16, code: ErrorCode) {
        self.0.entry(status).or_default().insert(code.exit_code());
    }

    pub(super) fn extend(&mut self, others: &Self) {
        for (status, codes) in &others.0 {
            self.0.entry(*status).or_default().extend(codes);
        }
    }

    /// The errors of each status, with their codes and meanings.
    pub(super) fn answers(&self) -> impl Iterator<Item = (u16, String, &BTreeSet<u8>)> {
        self.0.iter().map(|(status, codes)| {
            let known = codes
                .iter()
                .filter_map(|code| ErrorCode::from_number(*code));
            let meanings =
                known.map(|code| format!("{} `{code:?}`: {}.", code.exit_code(), code.meaning()));
            (*status, meanings.collect::<Vec<_>>().join("\n\n"), codes)
        })
    }
}

/// The media type of JSON.
const JSON: &str = "application/json";
const AS_OF: (&str, &str) = (REVISION, "The revision at which the data was read.");
const OLD: (&str, &str) = (STALE, "`true` if the data may be stale.");

/// A route that answers with a document of this type and status.
pub(in super::super) fn answers<T: JsonSchema>(
    status: u16,
    id: &str,
    summary: &'static str,
) -> About {
    About::new(id, summary).answers::<T>(status, "The request succeeded.")
}

/// A route that answers with a part of a list.
pub(in super::super) fn lists<T: JsonSchema>(id: &str, summary: &'static str) -> About {
    answers::<Page<T>>(200, id, summary).tells_age().reads()
}

/// A route that answers with an object.
pub(in super::super) fn shows<T: JsonSchema>(id: &str, summary: &'static str) -> About {
    answers::<Read<T>>(200, id, summary).tells_age().reads()
}

/// A route that creates an object.
pub(in super::super) fn creates<T: JsonSchema>(id: &str, summary: &'static str) -> About {
    commits::<T>(201, id, summary).fails(&[ErrorCode::AlreadyExists, ErrorCode::LimitReached])
}

/// A route that changes an object, which the answer has.
pub(in super::super) fn changes<T: JsonSchema>(id: &str, summary: &'static str) -> About {
    commits::<T>(200, id, summary)
}

/// A route that commits a change, and answers with this status if it is applied.
pub(in super::super) fn commits<T: JsonSchema>(
    status: u16,
    id: &str,
    summary: &'static str,
) -> About {
    let later = "The change is committed. If `object` is absent, this node has not applied it yet.";
    let about = About::new(id, summary).reads();
    match status {
        202 => about.answers::<Written<T>>(202, later).header(AS_OF),
        _ => about
            .answers::<Written<T>>(status, "The change is committed and applied.")
            .header(AS_OF)
            .answers::<Written<T>>(202, later),
    }
}

impl About {
    pub(in super::super) fn new(id: &str, summary: &'static str) -> Self {
        Self {
            id: id.into(),
            summary,
            description: "",
            answers: Vec::new(),
            errors: Errors::default(),
            headers: Vec::new(),
            without: None,
        }
    }

    /// Says what else there is to know.
    pub(in super::super) fn note(mut self, description: &'static str) -> Self {
        self.description = description;
        self
    }

    /// Adds an answer with a JSON document.
    pub(in super::super) fn answers<T: JsonSchema>(
        mut self,
        status: u16,
        description: &'static str,
    ) -> Self {
        self.answers.push(Answer {
            status,
            description,
            content: vec![(JSON, Schemas::of_answer::<T>)],
            headers: Vec::new(),
        });
        self
    }

    /// Adds an answer of this type of text.
    pub(in super::super) fn text(mut self, media_type: &'static str) -> Self {
        self.answers.push(Answer {
            status: 200,
            description: "The response as text.",
            content: vec![(media_type, Schemas::of_answer::<String>)],
            headers: Vec::new(),
        });
        self
    }

    /// Adds another media type to the answer that was added last.
    pub(in super::super) fn or<T: JsonSchema>(mut self, media_type: &'static str) -> Self {
        if let Some(answer) = self.answers.last_mut() {
            answer.content.push((media_type, Schemas::of_answer::<T>));
        }
        self
    }

    /// Adds the headers that say how old the data is to the answer that was added last.
    pub(in super::super) fn tells_age(self) -> Self {
        self.header(AS_OF).header(OLD)
    }

    fn header(mut self, header: (&'static str, &'static str)) -> Self {
        if let Some(answer) = self.answers.last_mut() {
            answer.headers.push(header);
        }
        self
    }

    /// Answers with status 101, after which the connection speaks `protocol`.
    pub(in super::super) fn upgrades(mut self, protocol: &'static str) -> Self {
        self.headers = vec![("connection", "Upgrade"), ("upgrade", protocol)];
        self.errors.add(426, ErrorCode::RequestInvalid);
        self.answers.push(Answer {
            status: 101,
            description: "The connection carries data in both directions until one side closes it.",
            content: Vec::new(),
            headers: vec![("upgrade", "The protocol of the upgraded connection.")],
        });
        self
    }

    /// Adds errors, with the statuses that belong to them.
    pub(in super::super) fn fails(mut self, codes: &[ErrorCode]) -> Self {
        for code in codes {
            self.errors.add(status_of(*code).as_u16(), *code);
        }
        self
    }

    /// Adds the errors of all that needs the cluster's state.
    pub(in super::super) fn reads(self) -> Self {
        self.fails(&[ErrorCode::NoQuorum, ErrorCode::Busy, ErrorCode::Store])
    }

    /// Leaves out a parameter of the query that this route refuses.
    pub(in super::super) fn without(mut self, parameter: &'static str) -> Self {
        self.without = Some(parameter);
        self
    }
}

impl Answer {
    pub(super) fn to_json(&self, schemas: &mut Schemas) -> Value {
        let mut answer = json!({"description": self.description});
        if !self.headers.is_empty() {
            let headers = self.headers.iter().map(|(name, says)| {
                let header = json!({"description": says, "schema": {"type": "string"}});
                ((*name).to_owned(), header)
            });
            answer["headers"] = Value::Object(headers.collect());
        }
        for (media_type, schema) in &self.content {
            answer["content"][media_type] = json!({"schema": schema(schemas)});
        }
        answer
    }
}
