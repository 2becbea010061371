//! Receivers of notifications.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{CreateRequest, Problem, Resource, Time};

/// `POST /v1/receivers`: the receiver to create. Only its name and type can be read back.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateReceiver {
    /// The name.
    pub name: String,
    /// The protocol.
    #[serde(rename = "type")]
    pub kind: ReceiverType,
    /// The HTTP or HTTPS URL of a webhook or an ntfy topic. For mail, `smtp://HOST[:PORT]` requires STARTTLS,
    /// `smtps://HOST[:PORT]` uses TLS, and `smtp+plain://HOST[:PORT]` is not encrypted.
    pub url: String,
    /// A bearer token for HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The user name for SMTP or HTTP basic authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The user's password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The sender's mail address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The recipients' mail addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<String>,
    /// The CA certificates that verify the server, in PEM format. The default is those of each host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
}

impl fmt::Debug for CreateReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreateReceiver")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

keywords! {
    /// The protocol of a receiver.
    pub enum ReceiverType {
        /// A webhook that accepts a `Notification` in JSON.
        Webhook = "webhook",
        /// A Slack-compatible incoming webhook.
        Slack = "slack",
        /// A topic of an ntfy server.
        Ntfy = "ntfy",
        /// A mail server.
        Smtp = "smtp",
    }
}

/// A receiver of notifications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Receiver {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the receiver last changed.
    pub revision: u64,
    /// When the receiver was created.
    pub created: Time,
    /// The protocol.
    #[serde(rename = "type")]
    pub kind: ReceiverType,
    /// The number of messages that leaders have delivered.
    pub messages: u64,
    /// Why the last delivery failed. It is retried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Resource for Receiver {
    const COLLECTION: &str = "receivers";
    const KIND: &str = "receiver";
    const NOUN: &str = "receiver";
}

impl CreateRequest for CreateReceiver {
    type Resource = Receiver;
}

/// A message to a receiver. A test message has no problems.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Notification {
    /// The name of the cluster.
    pub cluster: String,
    /// The name of the sending node.
    pub node: String,
    /// When it was sent.
    pub at: Time,
    /// A summary in one line.
    pub title: String,
    /// The whole message in plain text.
    pub text: String,
    /// The new problems.
    pub problems: Vec<Problem>,
    /// The problems that have ended.
    pub resolved: Vec<Problem>,
}

/// `PATCH /v1/receivers/{receiver}`. An absent field keeps its value, and an empty one is removed. The token and the password are
/// sent only to the server for which they were given, so a new `url` needs them again.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ChangeReceiver {
    /// The URL of the webhook or the mail server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The bearer token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The user name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The sender of emails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The recipients of emails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<Vec<String>>,
    /// The CA certificates that verify the server, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
}

impl ChangeReceiver {
    /// The settings after this change. `None` if a stored secret would go to another URL.
    #[must_use]
    pub fn apply(self, old: CreateReceiver) -> Option<CreateReceiver> {
        let keeps_secret = (self.token.is_none() && old.token.is_some())
            || (self.password.is_none() && old.password.is_some());
        if keeps_secret && self.url.as_ref().is_some_and(|url| *url != old.url) {
            return None;
        }
        let choose = |new: Option<String>, old| new.or(old).filter(|text| !text.is_empty());
        Some(CreateReceiver {
            url: self.url.unwrap_or(old.url),
            token: choose(self.token, old.token),
            user: choose(self.user, old.user),
            password: choose(self.password, old.password),
            from: choose(self.from, old.from),
            to: self.to.unwrap_or(old.to),
            ca: choose(self.ca, old.ca),
            ..old
        })
    }
}

impl fmt::Debug for ChangeReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeReceiver").finish_non_exhaustive()
    }
}
