mod id_token;

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Method, Request, StatusCode, Uri, header};
use axum::routing::get;
use godwit_api::{Caller, LoginRoute, OidcClaims, Proof};
use godwit_proto::api::WhoAmI;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use serde_json::json;
use tokio::sync::Semaphore;

use super::certificate::{Certificate, generate};
use super::provider::{LOGIN_TIME, Provider};
use super::session::{Credential, IDLE_TIME, LIFETIME, MAX_PER_IDENTITY, Opened, Sessions};
use super::{Cookies, OidcOptions, Pipes, Site, check_origin, login, parse_url, router};

fn open(sessions: &Sessions, identity: &str, now: Instant) -> Opened {
    let user: WhoAmI = serde_json::from_value(json!({"name": identity, "roles": []})).unwrap();
    sessions
        .open(&user, Credential::Token("token".into()), now)
        .unwrap()
}

/// A site with a provider knows its origin.
fn site(api: Router, provider: Option<Provider>) -> Arc<Site> {
    Arc::new(Site {
        api,
        pipes: Pipes::new().0,
        sessions: Sessions::default(),
        cookies: Cookies::new(8443),
        origin: provider.is_some().then(|| "https://localhost:8443".into()),
        provider: provider.map(Arc::new),
        exports: Arc::new(Semaphore::new(1)),
        trusted_proxies: Vec::new(),
    })
}

fn provider(issuer: &str) -> Option<Provider> {
    let options = OidcOptions {
        issuer: issuer.into(),
        client_id: "godwit".into(),
        trusted_audiences: vec!["api".into()],
        ..OidcOptions::default()
    };
    Provider::new(&options, &parse_url("https://localhost:8443").unwrap()).ok()
}

#[test]
fn a_session_ends_when_it_is_idle_and_at_its_age_limit_even_in_use() {
    let (sessions, now) = (Sessions::default(), Instant::now());
    let idle = open(&sessions, "ann", now).cookie;
    let streaming = open(&sessions, "ann", now);
    assert!(sessions.find("", now).is_none());
    assert!(sessions.find(&idle, now + IDLE_TIME / 2).is_some());
    assert!(sessions.find(&idle, now + IDLE_TIME).is_none());
    assert!(sessions.find(&streaming.cookie, now + IDLE_TIME).is_some());
    assert!(sessions.find(&streaming.cookie, now + LIFETIME).is_none());
}

#[tokio::test]
async fn many_logins_end_only_the_oldest_session_of_the_same_identity() {
    let (sessions, now) = (Sessions::default(), Instant::now());
    let (bob, first) = (open(&sessions, "bob", now), open(&sessions, "ann", now));
    let later: Vec<_> = (0..MAX_PER_IDENTITY)
        .map(|_| open(&sessions, "ann", now))
        .collect();
    assert!(sessions.find(&first.cookie, now).is_none());
    tokio::time::timeout(Duration::from_secs(30), first.session.ended())
        .await
        .unwrap();
    for opened in later.iter().chain([&bob]) {
        assert!(sessions.find(&opened.cookie, now).is_some());
    }
}

#[test]
fn the_logins_of_one_project_end_no_session_of_another() {
    let (sessions, now) = (Sessions::default(), Instant::now());
    let others = ["identity ann", "identity blue/ci"].map(|name| open(&sessions, name, now));
    // An administrator of a project can delete identities and create others.
    let first = open(&sessions, "identity red/first", now);
    for number in 0..4096 {
        open(&sessions, &format!("identity red/i{number}"), now);
    }
    for opened in others {
        assert!(sessions.find(&opened.cookie, now).is_some());
    }
    assert!(sessions.find(&first.cookie, now).is_none());
}

#[tokio::test]
async fn an_oidc_session_does_not_pass_to_a_later_identity_of_its_user() {
    let year = Arc::new(AtomicU16::new(2040));
    let shown = year.clone();
    let who_am_i = move || {
        let expires = format!("{}-01-01T00:00:00.000Z", shown.load(Ordering::Relaxed));
        let user = json!({"name": "identity ann", "roles": [], "expires": expires});
        std::future::ready(user.to_string())
    };
    let site = site(Router::new().route("/v1/whoami", get(who_am_i)), None);
    let browser = Caller {
        name: "address".into(),
        source: "local".into(),
        proof: Proof::Nothing,
    };
    let user = Credential::Oidc(Arc::new(OidcClaims {
        issuer: "https://login.example".into(),
        subject: "ann".into(),
        ..OidcClaims::default()
    }));
    let route = LoginRoute(Method::GET, Uri::from_static("/oidc/callback"));
    let opened = login::open(&site, &browser, user, route).await.unwrap();
    let secret = opened.session.auth.exchange(&opened.ticket).unwrap();
    let server = TowerToHyperService::new(router(site));
    let cookie = format!("__Host-godwit-8443={}", opened.cookie);
    let open_console = async || {
        let request = Request::get("/ui/console/web")
            .header(header::HOST, "node:8443")
            .header(header::COOKIE, &cookie)
            .header(header::AUTHORIZATION, format!("Bearer {secret}"));
        let response = server.call(request.body(Body::empty()).unwrap()).await;
        response.unwrap().status()
    };
    // It is admitted, but is no WebSocket.
    assert_eq!(open_console().await, StatusCode::UPGRADE_REQUIRED);
    // The identity is revoked, deleted and created again.
    year.store(2041, Ordering::Relaxed);
    assert_eq!(open_console().await, StatusCode::UNAUTHORIZED);
}

#[test]
fn a_session_never_has_the_proof_of_its_connection() {
    let connection = Caller {
        name: "root".into(),
        source: "local".into(),
        proof: Proof::Trusted,
    };
    assert_eq!(
        Credential::Token(String::new()).caller(&connection).proof,
        Proof::Nothing
    );
}

#[test]
fn requests_from_other_sites_and_other_ports_are_rejected() {
    for (host, origin, is_allowed) in [
        ("node:8443", None, true),
        ("node:8443", Some("https://node:8443"), true),
        ("[::1]:8443", Some("https://[::1]:8443"), true),
        ("node:8443", Some("https://proxy.example"), true),
        ("node:8443", Some("https://node:8080"), false),
        ("node:8443", Some("http://node:8443"), false),
        ("node:8443", Some("null"), false),
        ("node; script-src *", None, false),
    ] {
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, host.parse().unwrap());
        if let Some(origin) = origin {
            headers.insert(header::ORIGIN, origin.parse().unwrap());
        }
        let checked = check_origin(&headers, Some("https://proxy.example"));
        assert_eq!(checked.is_ok(), is_allowed, "{host} {origin:?}");
    }
}

/// None of these is contacted.
#[test]
fn urls_must_use_https_except_for_an_issuer_on_loopback() {
    for (issuer, is_valid) in [
        ("https://login.example/realms/a", true),
        ("http://127.0.0.1:9000", true),
        ("http://login.example", false),
        ("http://localhost.example", false),
        ("login.example", false),
    ] {
        assert_eq!(provider(issuer).is_some(), is_valid, "{issuer}");
    }
    for url in [
        "http://node:8443",
        "node:8443",
        "https://node/ui",
        "https://ann@node",
    ] {
        assert!(parse_url(url).is_err(), "{url}");
    }
}

#[test]
fn an_oidc_login_needs_its_own_browser_in_time() {
    let provider = provider("https://login.example").unwrap();
    let (state, now) = (provider.derive("state", "0.a"), Duration::from_secs(1));
    assert!(provider.is_own("0.a", &state, now));
    assert!(!provider.is_own("0.a", &state, LOGIN_TIME));
    assert!(!provider.is_own("0.a", &provider.derive("nonce", "0.a"), now));
    for cookie in ["", "0.b", "600.a"] {
        assert!(!provider.is_own(cookie, &state, now), "{cookie}");
    }
    let query = HashMap::from([
        ("state".to_owned(), state),
        ("error".to_owned(), "access_denied".to_owned()),
    ]);
    let error = provider.finish("0.a", &query).unwrap_err().to_string();
    assert!(error.contains("access_denied"), "{error}");
}

#[test]
fn a_self_signed_certificate_is_created_once_and_kept_private() {
    let dir = tempfile::tempdir().unwrap();
    let create = || Certificate::self_signed(dir.path(), vec!["a".into()]).unwrap();
    assert_eq!(create().fingerprint(), create().fingerprint());
    let file = fs::metadata(dir.path().join("self-signed.pem")).unwrap();
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_renewed_certificate_is_used_once_its_key_matches_and_bad_files_are_explained() {
    let dir = tempfile::tempdir().unwrap();
    let (chain, key) = (dir.path().join("chain.pem"), dir.path().join("key.pem"));
    let [old, new] = ["a", "b"].map(|name| generate(vec![name.into()]).unwrap());
    fs::write(&chain, format!("\u{feff}{old}{new}").replace('\n', "\r\n")).unwrap();
    fs::write(&key, &old).unwrap();
    let certificate = Certificate::load(&chain, &key).unwrap();
    let before = certificate.fingerprint();
    fs::write(&chain, &new).unwrap();
    for (text, reason) in [
        (old.clone(), "does not belong"),
        (new.replace("PRIVATE", "ENCRYPTED PRIVATE"), "passphrase"),
        (String::new(), "no valid private key"),
    ] {
        fs::write(&key, text).unwrap();
        let error = Certificate::load(&chain, &key).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        certificate.reload();
        assert_eq!(certificate.fingerprint(), before);
    }
    fs::write(&key, &new).unwrap();
    certificate.reload();
    assert_ne!(certificate.fingerprint(), before);
}
