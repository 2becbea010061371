//! Answers the calls of the plugin protocol.

use std::sync::OnceLock;

use prost::{DecodeError, Message};
use serde_json::Value;

use crate::godwit::{self, Failure, Godwit};
use crate::protocol::{
    ApplyResponse, ChangeRequest, ConfigureRequest, ConfigureResponse, Diagnostic, Dynamic,
    ImportRequest, ImportResponse, Imported, PlanResponse, ReadRequest, SEVERITY_ERROR,
    SEVERITY_WARNING, Schemas, StateResponse, UpgradeRequest,
};
use crate::schema::{Kind, PROVIDER, conform, describe};
use crate::value::{decode, encode};
use crate::{change, plan, view};

#[derive(Default)]
pub(crate) struct Provider {
    godwit: OnceLock<Godwit>,
}

impl Provider {
    /// The encoded response, or `None` for a method that the provider does not have.
    pub(crate) fn call(
        &self,
        method: &str,
        request: &[u8],
    ) -> Result<Option<Vec<u8>>, DecodeError> {
        Ok(Some(match method {
            "GetProviderSchema" => schemas().encode_to_vec(),
            // Values are checked in the plan, when variables are known.
            "ValidateProviderConfig" | "ValidateResourceConfig" => Vec::new(),
            "ConfigureProvider" => self.configure(&Message::decode(request)?).encode_to_vec(),
            "UpgradeResourceState" => with_state(upgrade(&Message::decode(request)?)),
            "ReadResource" => with_state(self.read(&Message::decode(request)?)),
            "PlanResourceChange" => {
                let mut warnings = Vec::new();
                let (planned, mut diagnostics) =
                    outcome(self.plan(&Message::decode(request)?, &mut warnings));
                diagnostics.extend(
                    warnings
                        .into_iter()
                        .map(|one| diagnostic(SEVERITY_WARNING, one)),
                );
                PlanResponse {
                    planned,
                    diagnostics,
                }
                .encode_to_vec()
            }
            "ApplyResourceChange" => {
                let request = ChangeRequest::decode(request)?;
                let mut state = None;
                let diagnostics = errors(self.apply(&request, &mut state).err());
                let state = state.as_ref().map(encode).or(request.prior);
                ApplyResponse { state, diagnostics }.encode_to_vec()
            }
            "ImportResourceState" => {
                let request = ImportRequest::decode(request)?;
                let (state, diagnostics) = outcome(self.import(&request));
                let resource = request.resource;
                let imported = state.is_some().then_some(Imported { resource, state });
                let imported = imported.into_iter().collect();
                ImportResponse {
                    imported,
                    diagnostics,
                }
                .encode_to_vec()
            }
            "StopProvider" => {
                godwit::stop();
                Vec::new()
            }
            _ => return Ok(None),
        }))
    }

    fn configure(&self, request: &ConfigureRequest) -> ConfigureResponse {
        let connected = decode(request.config.as_ref()).and_then(|config| Godwit::connect(&config));
        let stored = connected.map(|godwit| self.godwit.get_or_init(|| godwit));
        let diagnostics = errors(stored.err());
        ConfigureResponse { diagnostics }
    }

    fn read(&self, request: &ReadRequest) -> Result<Value, Failure> {
        let (kind, state) = (kind(&request.resource)?, decode(request.state.as_ref())?);
        let current = self.godwit()?.tracked(kind, &state)?;
        Ok(current.map_or(Value::Null, |current| view::state(kind, &state, &current)))
    }

    fn plan(&self, request: &ChangeRequest, warnings: &mut Vec<Failure>) -> Result<Value, Failure> {
        let kind = kind(&request.resource)?;
        match (
            decode(request.prior.as_ref())?,
            decode(request.config.as_ref())?,
        ) {
            (_, Value::Null) => Ok(Value::Null),
            (Value::Null, config) => plan::creation(kind, &config),
            (prior, config) => plan::update(self.godwit()?, kind, &prior, &config, warnings),
        }
    }

    fn apply(&self, request: &ChangeRequest, state: &mut Option<Value>) -> Result<(), Failure> {
        let (planned, config) = (
            decode(request.planned.as_ref())?,
            decode(request.config.as_ref())?,
        );
        let state = state.insert(decode(request.prior.as_ref())?);
        change::apply(
            self.godwit()?,
            kind(&request.resource)?,
            state,
            &planned,
            &config,
        )
    }

    fn import(&self, request: &ImportRequest) -> Result<Value, Failure> {
        let kind = kind(&request.resource)?;
        let found = self
            .godwit()?
            .find(kind, &request.reference)?
            .ok_or_else(|| {
                let fix = format!("use a name or an ID from `godwit {} list`", kind.command());
                Failure::new(
                    format!("there is no {}", kind.title(&request.reference)),
                    &fix,
                )
            })?;
        Ok(view::state(kind, &Value::Null, &found))
    }

    fn godwit(&self) -> Result<&Godwit, Failure> {
        let missing = || Failure::new("the provider is not configured", "report this as a bug");
        self.godwit.get().ok_or_else(missing)
    }
}

fn schemas() -> Schemas {
    let resources = Kind::ALL.map(|kind| (kind.resource(), describe(kind.attributes())));
    Schemas {
        provider: Some(describe(PROVIDER)),
        resources: resources.into(),
    }
}

/// Converts a stored state. Attributes that were added since it was written are null.
fn upgrade(request: &UpgradeRequest) -> Result<Value, Failure> {
    let json = request
        .stored
        .as_ref()
        .map_or(&[][..], |stored| &stored.json);
    let stored = serde_json::from_slice(json).map_err(|error| {
        Failure::new(
            format!("cannot read the state: {error}"),
            "restore it from a backup",
        )
    })?;
    Ok(conform(kind(&request.resource)?.attributes(), &stored))
}

fn kind(resource: &str) -> Result<Kind, Failure> {
    let found = Kind::ALL
        .into_iter()
        .find(|kind| kind.resource() == resource);
    found.ok_or_else(|| {
        Failure::new(
            format!("there is no resource type {resource}"),
            "upgrade the provider",
        )
    })
}

fn with_state(result: Result<Value, Failure>) -> Vec<u8> {
    let (state, diagnostics) = outcome(result);
    StateResponse { state, diagnostics }.encode_to_vec()
}

fn outcome(result: Result<Value, Failure>) -> (Option<Dynamic>, Vec<Diagnostic>) {
    (result.as_ref().ok().map(encode), errors(result.err()))
}

fn errors(failure: Option<Failure>) -> Vec<Diagnostic> {
    Vec::from_iter(failure.map(|failure| diagnostic(SEVERITY_ERROR, failure)))
}

fn diagnostic(severity: i32, failure: Failure) -> Diagnostic {
    Diagnostic {
        severity,
        summary: failure.message,
        detail: failure.detail,
    }
}
