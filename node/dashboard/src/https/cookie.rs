//! The cookies of a node's dashboard.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;

use super::provider::LOGIN_TIME;
use super::session::LIFETIME;

pub(super) struct Cookies {
    pub(super) session: Cookie,
    /// Binds an OpenID Connect login to the browser that has started it.
    pub(super) login: Cookie,
    /// Why that login has failed. In a URL, anybody could make the page show a text.
    pub(super) error: Cookie,
}

pub(super) struct Cookie {
    name: String,
    same_site: &'static str,
    lifetime: Duration,
}

impl Cookies {
    /// The names have the port, because nodes may share a host.
    pub(super) fn new(port: u16) -> Self {
        let cookie = |suffix: &str, same_site, lifetime| Cookie {
            name: format!("__Host-godwit-{port}{suffix}"),
            same_site,
            lifetime,
        };
        Self {
            session: cookie("", "Strict", LIFETIME),
            // The provider's redirect comes from another site.
            login: cookie("-login", "Lax", LOGIN_TIME),
            error: cookie("-error", "Strict", Duration::from_secs(60)),
        }
    }
}

impl Cookie {
    pub(super) fn read<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        let lines = headers.get_all(header::COOKIE).into_iter();
        // The cookies of other servers on this host need not be ASCII.
        lines
            .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
            .filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='))
            .find_map(|(name, value)| (name == self.name).then_some(value))
    }

    /// An empty value deletes the cookie.
    pub(super) fn set(&self, response: &mut Response, value: &str) {
        let Self {
            name,
            same_site,
            lifetime,
        } = self;
        let seconds = if value.is_empty() {
            0
        } else {
            lifetime.as_secs()
        };
        let line = format!(
            "{name}={value}; Path=/; Max-Age={seconds}; Secure; HttpOnly; SameSite={same_site}"
        );
        let line = HeaderValue::from_str(&line).expect("values are hexadecimal or base64");
        response.headers_mut().append(header::SET_COOKIE, line);
    }
}
