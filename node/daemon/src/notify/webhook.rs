//! Notifications over HTTP: generic JSON, Slack and ntfy.

use std::net::IpAddr;

use data_encoding::BASE64;
use godwit_proto::api::{Notification, ReceiverType, Severity};
use godwit_tls::http_agent;
use serde_json::json;
use ureq::Agent;

use super::endpoint::{Endpoint, IO_TIMEOUT};

pub(super) fn check(Endpoint { settings, url, .. }: &Endpoint) -> Result<(), &'static str> {
    let is_invalid = |token: &str| token.is_empty() || !token.chars().all(|c| c.is_ascii_graphic());
    if !matches!(url.scheme(), "http" | "https") {
        Err("the URL must start with https:// or http://")
    } else if settings.kind == ReceiverType::Ntfy && url.path() == "/" {
        Err("the URL must end with the ntfy topic")
    } else if settings.from.is_some() || !settings.to.is_empty() {
        Err("mail addresses are only for SMTP")
    } else if settings.token.is_some() && settings.user.is_some() {
        Err("give either a token or a user")
    } else if settings.token.as_deref().is_some_and(is_invalid) {
        Err("the token must be one word of ASCII characters")
    } else {
        Ok(())
    }
}

pub(super) fn send(endpoint: &Endpoint, message: &Notification) -> Result<(), String> {
    let settings = &endpoint.settings;
    let mut request = agent(endpoint).post(endpoint.url.as_str());
    if let Some(token) = &settings.token {
        request = request.header("authorization", format!("Bearer {token}"));
    } else if let (Some(user), Some(password)) = (&settings.user, &settings.password) {
        let pair = BASE64.encode(format!("{user}:{password}").as_bytes());
        request = request.header("authorization", format!("Basic {pair}"));
    }
    let response = match settings.kind {
        ReceiverType::Ntfy => {
            let is_critical = message
                .problems
                .iter()
                .any(|one| one.severity == Severity::Critical);
            request
                .header("title", header_text(&message.title))
                .header("priority", if is_critical { "high" } else { "default" })
                .content_type("text/plain; charset=utf-8")
                .send(message.text.as_str())
        }
        ReceiverType::Slack => {
            let text = slack_text(&format!("{}\n{}", message.title, message.text));
            let body = json!({"text": text, "mrkdwn": false, "unfurl_links": false});
            request
                .content_type("application/json")
                .send(body.to_string())
        }
        _ => request
            .content_type("application/json")
            .send(json!(message).to_string()),
    };
    // The body of a response is not quoted, because it may repeat the request.
    match response.map_err(|error| describe(&error))?.status() {
        status if status.is_success() => Ok(()),
        status => Err(format!("the server responded with {status}")),
    }
}

fn describe(error: &ureq::Error) -> String {
    match error {
        ureq::Error::Timeout(_) => "the server did not respond in time".into(),
        ureq::Error::Io(error) => error.to_string(),
        other => other.to_string(),
    }
}

/// Printable ASCII without the encoded words of RFC 2047, which ntfy and mail clients would decode.
pub(super) fn header_text(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_graphic(), " ")
        .replace("=?", "= ?")
}

/// Slack has mentions and links in angle brackets. Compatible servers also take `@all` and Markdown links, which a zero-width
/// space breaks.
fn slack_text(text: &str) -> String {
    let escaped = text
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    escaped
        .replace('@', "@\u{200b}")
        .replace("](", "]\u{200b}(")
}

fn agent(endpoint: &Endpoint) -> Agent {
    let host = endpoint.host();
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let config = Agent::config_builder()
        .proxy(ureq::Proxy::try_from_env().filter(|_| !is_local))
        .user_agent("godwit")
        .http_status_as_error(false)
        // A redirect could lead the node to any address, and would drop the body.
        .max_redirects(0)
        .timeout_global(Some(IO_TIMEOUT))
        .build();
    http_agent(config, endpoint.verifier())
}
