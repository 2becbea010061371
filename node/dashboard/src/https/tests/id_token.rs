//! Logins through a mock provider on loopback, which issues whatever ID token the test chooses.

use std::collections::HashMap;
use std::future::ready;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Request, header};
use axum::routing::{get, post};
use data_encoding::BASE64URL_NOPAD;
use godwit_api::OidcClaims;
use hyper::server::conn::http1;
use hyper::service::Service;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use openidconnect::url::Url;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{provider, site};
use crate::auth::document;
use crate::https::session::Credential;
use crate::https::{Site, router};

/// The seed of the key that the provider publishes.
const PROVIDER_SEED: u8 = 1;

/// A dashboard and its provider. The API admits everybody, so only the ID token decides a login.
struct Setup {
    site: Arc<Site>,
    issuer: String,
    /// What the provider's token endpoint returns.
    id_token: Arc<Mutex<String>>,
}

impl Setup {
    /// The provider runs until the test's runtime ends.
    async fn start() -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let issuer = format!("http://{}", listener.local_addr().unwrap());
        let id_token = Arc::new(Mutex::new(String::new()));
        let endpoints = endpoints(&issuer, id_token.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = TowerToHyperService::new(endpoints.clone());
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        let who_am_i = || ready(json!({"name": "identity ann", "roles": []}).to_string());
        let api = Router::new().route("/v1/whoami", get(who_am_i));
        let site = site(api, Some(provider(&issuer).unwrap()));
        Self {
            site,
            issuer,
            id_token,
        }
    }

    /// Logs in with the token that `issue` makes of valid claims. Returns the user of the new session, or the error for the page.
    async fn log_in(&self, issue: impl FnOnce(Value) -> String) -> Result<OidcClaims, String> {
        let (location, cookies) = self.follow("/oidc/start", HeaderMap::new()).await;
        let url = Url::parse(&location).expect("a redirect to the provider");
        let query: HashMap<String, String> = url.query_pairs().into_owned().collect();
        let claims = json!({
            "iss": self.issuer,
            "aud": "godwit",
            "sub": "ann",
            "email": "ann@example.org",
            "email_verified": true,
            "nonce": query["nonce"],
            "iat": unix_seconds() - 600,
            "exp": unix_seconds() + 3600,
        });
        *self.id_token.lock().unwrap() = issue(claims);

        let callback = format!("/oidc/callback?code=code&state={}", query["state"]);
        let (_, cookies) = self.follow(&callback, cookies).await;
        let Some(cookie) = self.site.cookies.session.read(&cookies) else {
            let error = self.site.cookies.error.read(&cookies).unwrap();
            let error = BASE64URL_NOPAD.decode(error.as_bytes()).unwrap();
            return Err(String::from_utf8(error).unwrap());
        };
        let session = self.site.sessions.find(cookie, Instant::now()).unwrap();
        let Credential::Oidc(user) = &session.credential else {
            panic!("the session has an API token");
        };
        Ok(OidcClaims::clone(user))
    }

    /// Returns where the dashboard redirects to, and the cookies that it has set, as the headers of the next request.
    async fn follow(&self, path: &str, mut headers: HeaderMap) -> (String, HeaderMap) {
        headers.insert(header::HOST, "localhost:8443".parse().unwrap());
        let mut request = Request::get(path).body(Body::empty()).unwrap();
        *request.headers_mut() = headers;
        let server = TowerToHyperService::new(router(self.site.clone()));
        let response = server.call(request).await.unwrap();
        let mut cookies = HeaderMap::new();
        for line in response.headers().get_all(header::SET_COOKIE) {
            let (pair, _) = line.to_str().unwrap().split_once(';').unwrap();
            cookies.append(header::COOKIE, pair.parse().unwrap());
        }
        let location = response.headers()[header::LOCATION].to_str().unwrap();
        (location.to_owned(), cookies)
    }
}

fn endpoints(issuer: &str, id_token: Arc<Mutex<String>>) -> Router {
    let metadata = json!({
        "issuer": issuer,
        "authorization_endpoint": format!("{issuer}/authorize"),
        "token_endpoint": format!("{issuer}/token"),
        "userinfo_endpoint": format!("{issuer}/user"),
        "jwks_uri": format!("{issuer}/keys"),
        "response_types_supported": ["code"],
        "subject_types_supported": ["public"],
        // The dashboard must not accept `none` just because the provider offers it.
        "id_token_signing_alg_values_supported": ["EdDSA", "none"],
    });
    let public_key = BASE64URL_NOPAD.encode(key(PROVIDER_SEED).public_key().as_ref());
    let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "use": "sig", "x": public_key}]});
    // It reads the body, because closing a connection with unread data would reset it.
    let token = move |_form: String| {
        let id_token = id_token.lock().unwrap().clone();
        let tokens =
            json!({"access_token": "access", "token_type": "bearer", "id_token": id_token});
        ready(document(&tokens))
    };
    let constant = |body: Value| get(move || ready(document(&body)));
    Router::new()
        .route("/.well-known/openid-configuration", constant(metadata))
        .route("/keys", constant(keys))
        .route("/user", constant(json!({"sub": "ann", "groups": ["ops"]})))
        .route("/token", post(token))
}

fn key(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

/// The header and the payload of a token (RFC 7515, section 7.1).
fn signing_input(algorithm: &str, claims: &Value) -> String {
    let encode = |part: &Value| BASE64URL_NOPAD.encode(part.to_string().as_bytes());
    format!("{}.{}", encode(&json!({"alg": algorithm})), encode(claims))
}

fn sign(seed: u8, claims: &Value) -> String {
    let input = signing_input("EdDSA", claims);
    let signature = key(seed).sign(input.as_bytes());
    format!("{input}.{}", BASE64URL_NOPAD.encode(signature.as_ref()))
}

fn unix_seconds() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap().as_secs()
}

/// Checks the reason too, so that a defect of the mock cannot pass for a rejection.
#[track_caller]
fn assert_rejected(login: Result<OidcClaims, String>, reason: &str) {
    let error = login.expect_err(reason);
    assert!(
        error.contains("ID token is invalid") && error.contains(reason),
        "{reason}: {error}"
    );
}

#[tokio::test]
async fn an_oidc_login_needs_an_id_token_with_the_right_signature_and_claims() {
    let setup = Setup::start().await;
    let ann = OidcClaims {
        issuer: setup.issuer.clone(),
        subject: "ann".into(),
        email: Some("ann@example.org".into()),
        is_email_verified: true,
        groups: ["ops".to_owned()].into(),
        has_too_many_groups: false,
    };
    let mut first_token = String::new();
    let login = setup.log_in(|claims| {
        first_token = sign(PROVIDER_SEED, &claims);
        first_token.clone()
    });
    assert_eq!(login.await, Ok(ann.clone()));

    let other_key = setup.log_in(|claims| sign(PROVIDER_SEED + 1, &claims));
    assert_rejected(other_key.await, "Signature verification failed");
    let unsigned = setup.log_in(|claims| format!("{}.", signing_input("none", &claims)));
    assert_rejected(unsigned.await, "No signature");
    // It is valid, but for another login.
    let replayed = setup.log_in(|_| first_token);
    assert_rejected(replayed.await, "Invalid nonce");

    let other_issuer = format!("{}/other", setup.issuer);
    for (claim, value, reason) in [
        ("iss", json!(other_issuer), "Invalid issuer"),
        ("aud", json!("other"), "Invalid audiences"),
        ("aud", json!(["godwit", "other"]), "--oidc-trusted-audience"),
        ("aud", json!("api"), "Invalid audiences"),
        ("nonce", Value::Null, "Invalid nonce"),
        ("exp", json!(unix_seconds() - 60), "Expired"),
    ] {
        let login = setup.log_in(|mut claims| {
            claims[claim] = value;
            sign(PROVIDER_SEED, &claims)
        });
        assert_rejected(login.await, reason);
    }

    let login = setup.log_in(|mut claims| {
        claims["aud"] = json!(["api", "godwit"]);
        sign(PROVIDER_SEED, &claims)
    });
    assert_eq!(login.await, Ok(ann));
}

#[tokio::test]
async fn the_longest_headers_fit_the_default_buffer_of_nginx() {
    let setup = Setup::start().await;
    let state = setup.site.provider.as_ref().unwrap().derive("state", "0.a");
    let refusal = |text: &str| format!("/oidc/callback?state={state}&error={}", text.repeat(2000));
    for path in ["/".into(), refusal("x"), refusal("%01"), refusal("%22")] {
        let request = Request::get(path)
            .header(header::HOST, "localhost:8443")
            .header(header::COOKIE, "__Host-godwit-8443-login=0.a");
        let server = TowerToHyperService::new(router(setup.site.clone()));
        let request = request.body(Body::empty()).unwrap();
        let response = server.call(request).await.unwrap();
        let headers = response.headers().iter();
        let lengths = headers.map(|(name, value)| name.as_str().len() + value.len() + 4);
        let bytes: usize = lengths.sum();
        // The rest of 4 KiB is for the status line, the date and a longer host name.
        assert!(bytes < 3700, "{bytes}");
    }
}
