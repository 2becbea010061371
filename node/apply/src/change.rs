//! The change of one object: what differs, and the requests that remove the differences.

use std::fmt;

use godwit_proto::api::{
    ConfigurePool, CreateGuest, CreateProject, CreateRule, CreateSecurityGroup, CreateVolume,
    Named, NewDisk, NewNetwork, NewNetworkCard, NewPool, SetNic, SetSecurityGroup,
};
use godwit_proto::cluster::Quota;
use godwit_proto::codes::CodedError;
use godwit_proto::settings::Values;
use serde::Serialize;
use serde_json::{Value, json};

use crate::manifest::Object;

/// The creation or the update of one object.
pub struct Change<'a> {
    /// The position in the files, from 1, of the VM that the object is or belongs to. Otherwise 0.
    pub(crate) position: usize,
    pub(crate) object: &'a Object,
    /// The object's ID, if it exists.
    pub(crate) id: Option<String>,
    pub(crate) differences: Vec<Difference>,
    pub(crate) steps: Vec<Step>,
    /// A VM with the resulting settings, which a daemon without dry runs can validate.
    pub(crate) probe: Option<CreateGuest>,
}

/// A field that changes. Null is a value that is not set.
#[derive(Debug, Serialize)]
pub(crate) struct Difference {
    pub(crate) field: String,
    pub(crate) from: Value,
    pub(crate) to: Value,
}

/// One request. None deletes or detaches anything of the user's.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    CreateProject(CreateProject),
    SetQuota(Quota),
    LimitAddresses(Option<u32>),
    CreateNetwork(NewNetwork),
    SetMtu(u16),
    CreateSecurityGroup(CreateSecurityGroup),
    SetSecurityGroup(SetSecurityGroup),
    /// Gives a security group the rules that had to wait for the new labels.
    CompleteRules(Vec<String>),
    /// Deletes the temporary copy of a security group.
    DeleteCopy(String),
    CreateRule(CreateRule),
    CreatePool(Box<NewPool>),
    SetPool(ConfigurePool),
    CreateVolume(Box<CreateVolume>, Placement),
    /// The new size, and the ID of the VM that has the volume.
    Grow(u64, Option<String>),
    SetReplicas(u8),
    CreateVm(Box<CreateGuest>),
    Stop,
    /// Settings that take effect immediately, among them the labels.
    SetPolicy(Values),
    Migrate(String),
    /// The other settings.
    SetHardware(Values),
    /// Turns on the delete protection of a new VM.
    Protect,
    SetNic(SetNic),
    AddDisk(NewDisk),
    AddNic(NewNetworkCard),
    Start(Option<String>),
}

/// The node of a new volume.
#[derive(Debug, PartialEq)]
pub(crate) enum Placement {
    /// The request has it, or the pool is shared.
    Given,
    /// The node that the command is connected to.
    Here,
    /// The one of these nodes that the scheduler chooses for the volume's VM.
    ForVm(Box<CreateGuest>, Vec<Named>),
}

impl<'a> Change<'a> {
    pub(crate) fn creation(object: &'a Object, step: Step) -> Self {
        let differences = object.fields.iter().map(|(field, value)| Difference {
            field: field.clone(),
            from: Value::Null,
            to: match field.as_str() {
                "seed" => "(hidden)".into(),
                _ => value.clone(),
            },
        });
        Self {
            object,
            position: 0,
            id: None,
            differences: differences.collect(),
            steps: vec![step],
            probe: None,
        }
    }

    /// No change yet of the object with this ID.
    pub(crate) fn update(object: &'a Object, id: &str) -> Self {
        Self {
            object,
            position: 0,
            id: Some(id.into()),
            differences: Vec::new(),
            steps: Vec::new(),
            probe: None,
        }
    }

    pub(crate) fn note(&mut self, field: &str, from: &impl Serialize, to: &impl Serialize) {
        self.differences.push(Difference {
            field: field.into(),
            from: json!(from),
            to: json!(to),
        });
    }

    /// Notes and returns the `wanted` value, if there is one and it differs.
    pub(crate) fn compare<T: Serialize + PartialEq>(
        &mut self,
        field: &str,
        wanted: Option<T>,
        now: &T,
    ) -> Option<T> {
        let wanted = wanted.filter(|wanted| wanted != now)?;
        self.note(field, now, &wanted);
        Some(wanted)
    }

    /// Rejects another value for a field that is set at creation.
    pub(crate) fn keep(
        &self,
        field: &str,
        wanted: &impl Serialize,
        now: &impl Serialize,
    ) -> Result<(), CodedError> {
        let (wanted, now) = (json!(wanted), json!(now));
        if wanted.is_null() || wanted == now {
            return Ok(());
        }
        let text = format!(
            "{field} cannot be changed from {} to {}",
            show(field, &now),
            show(field, &wanted)
        );
        let fix = "use the current value or omit the field; apply never deletes anything in order to create it again";
        Err(self.object.error(field, &text, fix))
    }

    /// Whether the object does not exist yet.
    #[must_use]
    pub const fn is_creation(&self) -> bool {
        self.id.is_none()
    }

    /// The output for programs.
    #[must_use]
    pub fn document(&self) -> Value {
        let action = if self.id.is_some() {
            "update"
        } else {
            "create"
        };
        json!({
            "action": action,
            "kind": self.object.kind.name(),
            "name": self.object.name,
            "fields": self.differences,
        })
    }
}

impl fmt::Display for Change<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.id.is_some() { '~' } else { '+' };
        write!(f, "{sign} {}", self.object.title())?;
        for Difference { field, from, to } in &self.differences {
            match self.id {
                Some(_) => write!(
                    f,
                    "\n    {field}: {} -> {}",
                    show(field, from),
                    show(field, to)
                )?,
                None => write!(f, "\n    {field}: {}", show(field, to))?,
            }
        }
        Ok(())
    }
}

/// A value for people. Sizes are not rounded, so that different ones never look the same.
fn show(field: &str, value: &Value) -> String {
    let size = value
        .as_u64()
        .filter(|size| *size > 0 && field.contains("_bytes"));
    match (value, size) {
        (_, Some(size)) if size.is_multiple_of(1 << 30) => format!("{} GiB", size >> 30),
        (_, Some(size)) if size.is_multiple_of(1 << 20) => format!("{} MiB", size >> 20),
        (Value::Null, _) => "(none)".into(),
        (Value::String(text), _) if !text.is_empty() && !text.contains(char::is_control) => {
            text.clone()
        }
        _ => value.to_string(),
    }
}
