//! Answers the calls of the plugin protocol.

use std::sync::{Arc, Mutex, OnceLock};

use prost::{DecodeError, Message};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::failure::{Failure, Warnings, lock};
use crate::godwit::Godwit;
use crate::plan::{Planner, Resource};
use crate::private::Private;
use crate::protocol::{
    ApplyResponse, AttributePath, Capabilities, ChangeRequest, ConfigureRequest, ConfigureResponse,
    Diagnostic, ImportRequest, ImportResponse, Imported, PathStep, PlanResponse, ReadRequest,
    SEVERITY_ERROR, SEVERITY_WARNING, Schemas, StateResponse, UpgradeRequest,
};
use crate::schema::{ADOPTION_PENDING, Kind, PROVIDER, conform, describe};
use crate::value::{decode, encode, is_known, text};
use crate::{apply, interrupt, restored, view};

#[derive(Default)]
pub(crate) struct Provider {
    godwit: OnceLock<Godwit>,
    planner: Mutex<Planner>,
}

impl Provider {
    /// The encoded response, or `None` for a method that the provider does not have.
    pub(crate) fn call(
        &'static self,
        method: &str,
        request: &[u8],
    ) -> Result<Option<Vec<u8>>, DecodeError> {
        Ok(Some(match method {
            "GetProviderSchema" => schemas().encode_to_vec(),
            // Values are checked in the plan, when variables are known.
            "ValidateProviderConfig" | "ValidateResourceConfig" => Vec::new(),
            "ConfigureProvider" => {
                let request = ConfigureRequest::decode(request)?;
                let ((), diagnostics) = run(move |_| self.configure(&request));
                ConfigureResponse { diagnostics }.encode_to_vec()
            }
            "UpgradeResourceState" => {
                let request = UpgradeRequest::decode(request)?;
                let (state, diagnostics) = run(move |_| {
                    let state = upgrade(&request)?;
                    lock(&self.planner).ledger.manage(&state);
                    Ok(Some(encode(&state)))
                });
                StateResponse {
                    state,
                    diagnostics,
                    private: Vec::new(),
                }
                .encode_to_vec()
            }
            "ReadResource" => {
                let request = ReadRequest::decode(request)?;
                let (response, diagnostics) = run(move |warnings| self.read(&request, warnings));
                StateResponse {
                    diagnostics,
                    ..response
                }
                .encode_to_vec()
            }
            "PlanResourceChange" => {
                let request = ChangeRequest::decode(request)?;
                let (response, diagnostics) = run(move |warnings| self.plan(&request, warnings));
                PlanResponse {
                    diagnostics,
                    ..response
                }
                .encode_to_vec()
            }
            "ApplyResourceChange" => self.apply(ChangeRequest::decode(request)?).encode_to_vec(),
            "ImportResourceState" => {
                let request = ImportRequest::decode(request)?;
                let (imported, diagnostics) = run(move |warnings| self.import(request, warnings));
                ImportResponse {
                    imported,
                    diagnostics,
                }
                .encode_to_vec()
            }
            "StopProvider" => {
                interrupt::stop();
                Vec::new()
            }
            _ => return Ok(None),
        }))
    }

    pub(crate) fn close(&'static self) {
        interrupt::stop();
        run(move |_| {
            lock(&self.planner).finish();
            Ok(())
        });
    }

    fn configure(&self, request: &ConfigureRequest) -> Result<(), Failure> {
        let godwit = Godwit::connect(&decode(request.config.as_ref())?)?;
        self.godwit.get_or_init(|| godwit);
        Ok(())
    }

    fn read(&self, request: &ReadRequest, warnings: &Warnings) -> Result<StateResponse, Failure> {
        let (kind, old) = (kind(&request.resource)?, decode(request.state.as_ref())?);
        let cluster = Cluster::new(self.godwit()?, warnings)?;
        let (mut private, mut state) = (Private::decode(&request.private).for_state(), Value::Null);
        lock(&self.planner).has_refreshed = true;
        if let Some(current) = restored::follow(&cluster, kind, &old, &private)? {
            state = view::state(kind, &old, &current);
            if state["id"] != old["id"] {
                state[ADOPTION_PENDING] = true.into();
            }
            lock(&self.planner).ledger.manage(&state);
            private.lineage = Some(restored::lineage(&current).into());
            private.size = private.size.or(view::parse_size(text(&old["size"])));
            private.node = private.node.or(old["node"].as_str().map(String::from));
        }
        Ok(StateResponse {
            state: Some(encode(&state)),
            diagnostics: Vec::new(),
            private: private.encode(),
        })
    }

    fn plan(
        &'static self,
        request: &ChangeRequest,
        warnings: &Warnings,
    ) -> Result<PlanResponse, Failure> {
        let resource = Resource {
            godwit: self.godwit()?,
            cluster: &Cluster::new(self.godwit()?, warnings)?,
            kind: kind(&request.resource)?,
            prior: &decode(request.prior.as_ref())?,
            config: &decode(request.config.as_ref())?,
        };
        let mut private = Private::decode(&request.private);
        let planned = lock(&self.planner).plan(&resource, &mut private)?;
        let is_replaced = !resource.prior.is_null() && !is_known(&planned["id"]);
        let steps = vec![PathStep {
            attribute: "id".into(),
        }];
        Ok(PlanResponse {
            planned: Some(encode(&planned)),
            requires_replace: Vec::from_iter(is_replaced.then_some(AttributePath { steps })),
            private: private.encode(),
            diagnostics: Vec::new(),
        })
    }

    fn apply(&'static self, request: ChangeRequest) -> ApplyResponse {
        let planned = Private::decode(&request.private);
        let refusal = planned.refusal.clone();
        let (may_defer, private) = (planned.may_defer, planned.for_state().encode());
        let prior = match decode(request.prior.as_ref()) {
            Ok(prior) => prior,
            Err(failure) => {
                return ApplyResponse {
                    state: request.prior,
                    private,
                    diagnostics: vec![diagnostic(SEVERITY_ERROR, failure)],
                };
            }
        };
        let result = Arc::new(Mutex::new(prior.clone()));
        let state = result.clone();
        let ((), diagnostics) = run(move |warnings| {
            lock(&self.planner).finish();
            if let Some(message) = refusal {
                return Err(Failure::new(
                    message,
                    "use the current value, or name this resource in `-replace`",
                ));
            }
            let (cluster, kind) = (
                Cluster::new(self.godwit()?, warnings)?,
                kind(&request.resource)?,
            );
            match decode(request.planned.as_ref())? {
                Value::Null => apply::delete(&cluster, kind, &prior, may_defer)
                    .map(|()| *lock(&state) = Value::Null),
                planned => apply::write(
                    &cluster,
                    kind,
                    &state,
                    &planned,
                    &decode(request.config.as_ref())?,
                ),
            }
        });
        let state = Some(encode(&lock(&result)));
        ApplyResponse {
            state,
            private,
            diagnostics,
        }
    }

    fn import(
        &self,
        request: ImportRequest,
        warnings: &Warnings,
    ) -> Result<Vec<Imported>, Failure> {
        let ImportRequest {
            resource,
            reference,
        } = request;
        let kind = kind(&resource)?;
        let cluster = Cluster::new(self.godwit()?, warnings)?;
        let found = cluster.find(kind, &reference)?.ok_or_else(|| {
            let fix = format!("use a name or an ID from `godwit {} list`", kind.command());
            Failure::new(format!("there is no {}", kind.title(&reference)), &fix)
        })?;
        let state = Some(encode(&view::state(kind, &Value::Null, &found)));
        let mut private = Private::default();
        if kind == Kind::Volume {
            private.declined = restored::latest(&cluster.list(kind)?, restored::lineage(&found))
                .map(|one| text(&one["id"]).into());
        }
        Ok(vec![Imported {
            resource,
            state,
            private: private.encode(),
        }])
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
        capabilities: Some(Capabilities { plan_destroy: true }),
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

/// The result of `work` or an empty one, with its warnings and its error.
fn run<T: Default + Send + 'static>(
    work: impl FnOnce(&Warnings) -> Result<T, Failure> + Send + 'static,
) -> (T, Vec<Diagnostic>) {
    let warnings = Warnings::default();
    let shared = warnings.clone();
    let result = interrupt::run(move || work(&shared));
    let mut all: Vec<_> = warnings
        .take()
        .into_iter()
        .map(|one| diagnostic(SEVERITY_WARNING, one))
        .collect();
    let result = result.map_err(|failure| all.push(diagnostic(SEVERITY_ERROR, failure)));
    (result.unwrap_or_default(), all)
}

fn diagnostic(severity: i32, failure: Failure) -> Diagnostic {
    Diagnostic {
        severity,
        summary: failure.message,
        detail: failure.detail,
    }
}
