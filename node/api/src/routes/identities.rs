//! Identities: who the caller is; create, list, show, change, revoke, delete.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_peers::identity::ApiToken;
use godwit_proto::api::{self, CreateIdentity, CredentialKind, IdentityState, SetRoles, WhoAmI};
use godwit_proto::cluster::{AccessCommand, Command, Credential, Identity};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{FeatureLevel, NotFound, WrongState};
use godwit_proto::id::IdentityId;
use godwit_system::random;

use crate::access::Scoped;
use crate::collection::{Collection, Deletable};
use crate::connection::Connection;
use crate::error::ApiError;
use crate::extract::{Json, NoQuery};
use crate::idempotency::{ChangeRequest, Requester};
use crate::object_request::{Action, Update};
use crate::openapi::{Routes, answers, changes, creates};
use crate::response::json;
use crate::service::{Api, Decision, now};

const DAY_S: u32 = 86_400;

impl Collection for Identity {
    fn view(&self, state: &Scoped<'_>) -> api::Identity {
        api::Identity {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            credential: match self.credential {
                Credential::Token(_) => CredentialKind::Token,
                Credential::Certificate(_) => CredentialKind::Certificate,
                Credential::ClientName(_) => CredentialKind::ClientName,
                Credential::Oidc(_) => CredentialKind::Oidc,
            },
            oidc: match &self.credential {
                Credential::Oidc(user) => {
                    let mut user = (**user).clone();
                    // Released clients reject unknown fields here.
                    user.group.take_if(|_| !state.access.knows_level_4);
                    Some(user)
                }
                _ => None,
            },
            roles: self.grants.clone(),
            expires: self.expires.into(),
            state: match self.revoked {
                Some(_) => IdentityState::Revoked,
                None if self.is_active(now()) => IdentityState::Active,
                None => IdentityState::Expired,
            },
            token: None,
        }
    }

    fn find<'a>(state: &'a Scoped<'_>, name: &str) -> Result<&'a Self, CodedError> {
        match name.parse::<IdentityId>() {
            Ok(_) => state.resolve(name),
            Err(_) => state.resolve(&state.access.identity_name(name)?),
        }
    }
}

impl Deletable for Identity {
    fn delete_command(&self) -> Command {
        Command::Access(AccessCommand::DeleteIdentity(self.id))
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    let about =
        |id, summary| changes::<api::Identity>(id, summary).fails(&[WrongState, FeatureLevel]);
    routes
        .get(
            "/v1/whoami",
            who_am_i,
            answers::<WhoAmI>(200, "showCaller", "Shows the caller's name and roles."),
        )
        .list_objects::<Identity>("Lists the identities that the caller manages.")
        .show_object::<Identity>("Shows an identity.")
        .delete_object::<Identity>("Deletes an identity that is revoked or has expired.")
        .fails(&[WrongState, FeatureLevel])
        .post(
            "/v1/identities",
            create,
            creates::<api::Identity>("createIdentity", "Creates an identity."),
        )
        .note("The response has the API token, which cannot be shown again.")
        .fails(&[NotFound, FeatureLevel])
        .put(
            "/v1/identities/{identity}/roles",
            set_roles,
            about("setIdentityRoles", "Replaces the roles of an identity."),
        )
        .note("Its open consoles and watches are closed.")
        .post(
            "/v1/identities/{identity}/revoke",
            revoke,
            about("revokeIdentity", "Revokes an identity."),
        )
        .note("This is final. Its open consoles and watches are closed.")
}

async fn who_am_i(api: Api, connection: Connection, _: NoQuery) -> Response {
    let document = WhoAmI {
        name: connection.caller.name,
        roles: api.access.grants.clone(),
        project: api.access.project.clone(),
        expires: api.access.expires().map(Into::into),
    };
    json(StatusCode::OK, &document)
}

async fn create(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<CreateIdentity>,
) -> Result<Response, ApiError> {
    let name = api.access.identity_name(&request.name)?;
    let token = ApiToken::generate(api.cluster.authority()).map_err(|error| error.coded())?;
    let (credential, days) = match (
        request.credential,
        &request.certificate_sha256,
        &request.oidc,
    ) {
        (CredentialKind::Oidc, None, Some(user)) => {
            (Credential::Oidc(Box::new(user.normalized())), 3650)
        }
        (CredentialKind::Oidc, _, None) | (_, None, Some(_)) => {
            return Err(ApiError::invalid(
                "oidc is required for an OpenID Connect user, and only for that",
            ));
        }
        (CredentialKind::Token, None, None) => (Credential::Token(token.digest()), 90),
        (CredentialKind::ClientName, None, None) => (Credential::ClientName(name.clone()), 3650),
        (CredentialKind::Certificate, Some(text), None) => {
            let digest = data_encoding::HEXLOWER_PERMISSIVE
                .decode(text.as_bytes())
                .ok()
                .and_then(|bytes| bytes.try_into().ok());
            (
                Credential::Certificate(digest.ok_or_else(|| {
                    ApiError::invalid("certificate_sha256 must be 64 hexadecimal digits")
                })?),
                90,
            )
        }
        _ => {
            return Err(ApiError::invalid(
                "certificate_sha256 is required for a certificate, and only for that",
            ));
        }
    };
    let command = Command::Access(AccessCommand::CreateIdentity {
        id: IdentityId::from_bytes(random::id()?),
        name,
        credential: credential.clone(),
        grants: request.roles.clone(),
        valid_s: request.valid_seconds.unwrap_or(days * DAY_S),
    });
    let applied = api
        .commit(&requester.request(&request), 0, |_| {
            Ok(Decision::again(command.clone()))
        })
        .await?;
    let view = |state: &Scoped<'_>| {
        let identity = state.object::<Identity>(applied.object.id_of::<Identity>()?)?;
        // A repeated request has generated another token than the one that was stored.
        let is_stored = identity.credential == Credential::Token(token.digest());
        Some(api::Identity {
            token: is_stored.then(|| token.to_text()),
            ..identity.view(state)
        })
    };
    Ok(api.written(StatusCode::CREATED, applied, view).await)
}

async fn set_roles(
    api: Api,
    Update(name, asked, request): Update<SetRoles>,
) -> Result<Response, ApiError> {
    change(&api, &asked, &name, |id| {
        AccessCommand::SetGrants(id, request.roles.clone())
    })
    .await
}

async fn revoke(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    change(&api, &asked, &name, AccessCommand::Revoke).await
}

async fn change(
    api: &Api,
    asked: &ChangeRequest,
    name: &str,
    command: impl Fn(IdentityId) -> AccessCommand + Sync,
) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| {
        let command = command(Identity::find(state, name)?.id);
        Ok(Decision::again(Command::Access(command)))
    };
    api.change_object::<Identity>(asked, decide).await
}
