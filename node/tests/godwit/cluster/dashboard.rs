//! The dashboard that a node serves over HTTPS. The browser tests cover the page and OpenID Connect.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use data_encoding::BASE64;
use serde_json::{Value, json};
use ureq::http::Response;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Body};

use super::Cluster;
use crate::support::free_address;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
struct Browser {
    agent: Agent,
    url: String,
    cookie: String,
    secret: String,
}

impl Browser {
    /// Trusts only a new certificate, which it writes to `cert.pem` and `key.pem`.
    fn with_certificate(dir: &Path, address: &str) -> Self {
        let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
        for (file, label, der) in [
            ("cert.pem", "CERTIFICATE", made.cert.der().to_vec()),
            ("key.pem", "PRIVATE KEY", made.signing_key.serialize_der()),
        ] {
            let text = format!(
                "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
                BASE64.encode(&der)
            );
            fs::write(dir.join(file), text).unwrap();
        }
        let roots = [Certificate::from_der(made.cert.der()).to_owned()];
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(godwit_peers::identity::verify::provider())
            .root_certs(RootCerts::new_with_certs(&roots));
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .proxy(None)
            .max_idle_connections(0)
            .http_status_as_error(false)
            .timeout_global(Some(TIMEOUT));
        Self {
            agent: config.build().new_agent(),
            url: format!("https://{address}"),
            cookie: String::new(),
            secret: String::new(),
        }
    }

    fn until_served(&self, cluster: &Cluster) {
        cluster.until("the dashboard has the certificate", |_| {
            self.agent.get(&self.url).call().ok()
        });
    }

    fn get(&self, path: &str) -> Response<Body> {
        let request = self.agent.get(format!("{}{path}", self.url));
        let request = request
            .header("cookie", &self.cookie)
            .header("authorization", format!("Bearer {}", self.secret));
        request.call().unwrap()
    }

    fn post(&self, path: &str, body: &Value) -> Response<Body> {
        let request = self.agent.post(format!("{}{path}", self.url));
        let request = request
            .header("cookie", &self.cookie)
            .header("authorization", format!("Bearer {}", self.secret));
        let request = request
            .header("origin", &self.url)
            .content_type("application/json");
        request.send(body.to_string()).unwrap()
    }

    fn log_in(&self, token: &str) -> Self {
        let response = self.post("/login", &json!({"token": token}));
        assert_eq!(response.status(), 200);
        let line = response.headers()["set-cookie"]
            .to_str()
            .unwrap()
            .to_owned();
        assert!(
            line.ends_with("Secure; HttpOnly; SameSite=Strict"),
            "{line}"
        );
        Self {
            cookie: line.split(';').next().unwrap().into(),
            secret: document(response)["secret"].as_str().unwrap().into(),
            ..self.clone()
        }
    }

    /// Checks that an open watch and the session end with `action`.
    fn ends_with(&self, action: impl FnOnce()) {
        let began = Instant::now();
        let mut watch = self.get("/v1/events?watch=true");
        assert_eq!(watch.status(), 200);
        action();
        // It may end with an error.
        let _ = io::copy(&mut watch.body_mut().as_reader(), &mut io::sink());
        assert!(began.elapsed() < TIMEOUT, "the watch has stayed open");
        assert_eq!(self.get("/v1/guests").status(), 401);
        assert_eq!(document(self.get("/session"))["loggedIn"], false);
    }
}

fn document(mut response: Response<Body>) -> Value {
    serde_json::from_str(&response.body_mut().read_to_string().unwrap()).unwrap()
}

#[test]
fn a_dashboard_session_has_only_the_rights_of_its_token_and_ends_with_them() {
    let (dir, address) = (tempfile::tempdir().unwrap(), free_address());
    let stranger = Browser::with_certificate(dir.path(), &address);
    let [cert, key] =
        ["cert.pem", "key.pem"].map(|file| dir.path().join(file).display().to_string());
    let mut cluster = Cluster::of(1);
    let options =
        format!("--dashboard-listen {address} --dashboard-cert {cert} --dashboard-key {key}");
    cluster.restart_with(0, &options);
    cluster.until_current_level();
    let [red, blue] = ["red", "blue"].map(|project| {
        cluster.run(0, &format!("project create {project}"));
        cluster.run(
            0,
            &format!("vm create {project}/web --memory 64M --no-start"),
        );
        let created = cluster.run(0, &format!("identity create {project}/ci --role operator"));
        created["object"]["token"].as_str().unwrap().to_owned()
    });
    stranger.until_served(&cluster);

    assert_eq!(stranger.get("/v1/guests").status(), 401);
    let ann = stranger.log_in(&red);
    let vms = document(ann.get("/v1/guests"));
    assert_eq!(vms["items"].as_array().unwrap().len(), 1, "{vms}");
    assert_eq!(vms["items"][0]["name"], "red/web");
    assert_eq!(
        ann.post("/v1/projects", &json!({"name": "green"})).status(),
        403
    );
    let only_cookie = Browser {
        cookie: ann.cookie.clone(),
        ..stranger.clone()
    };
    let only_secret = Browser {
        secret: ann.secret.clone(),
        ..stranger.clone()
    };
    for half in [only_cookie, only_secret] {
        assert_eq!(half.get("/v1/guests").status(), 401);
        assert_eq!(half.post("/ui/session", &json!({})).status(), 401);
    }

    let attempt = || stranger.post("/login", &json!({"token": "wrong"})).status();
    assert_eq!(attempt(), 401);
    assert!((0..30).any(|_| attempt() == 429));
    let bob = stranger.log_in(&blue);
    ann.ends_with(|| drop(cluster.run(0, "identity revoke red/ci")));
    bob.ends_with(|| assert_eq!(bob.post("/logout", &json!({})).status(), 204));

    cluster.until("the logins are audited with their address", |cluster| {
        let audit = cluster.run(0, "audit --since 1h");
        let has = |actor: &str, outcome: &str| {
            audit["items"].as_array().unwrap().iter().any(|record| {
                let source = record["source"].as_str().unwrap();
                record["path"] == "/login"
                    && record["actor"] == actor
                    && record["outcome"] == outcome
                    && source.starts_with("127.0.0.1:")
            })
        };
        has("identity red/ci", "succeeded") && has("unknown", "denied")
    });

    let bind = "--role viewer --oidc-issuer https://login.example/ --oidc-email Eve@example.org";
    let created = cluster.run(0, &format!("identity create eve {bind}"));
    assert_eq!(
        created["object"]["oidc"],
        json!({"issuer": "https://login.example", "email": "eve@example.org"})
    );
    cluster.fails(
        0,
        &format!("identity create twin {bind}"),
        "belongs to another identity",
    );

    Browser::with_certificate(dir.path(), &address).until_served(&cluster);
}
