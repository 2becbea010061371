//! `godwit notify`.

use clap::{ArgGroup, Args, Subcommand};
use godwit_proto::api::{CreateReceiver, Receiver, ReceiverType};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::args::read_value;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Help, Listed, Managed};
use crate::cli::common::session::Session;
use crate::cli::common::text::{age, sign};

const MAX_FILE_BYTES: u64 = 32 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add a receiver: a webhook, an ntfy topic or a mail server
    ///
    /// In place of a URL, @FILE reads it from a file and @- from stdin, which keeps it out of the shell history.
    #[command(visible_alias = "create")]
    Add(Box<Add>),
    /// Send a test message from the connected node
    Test {
        /// Receiver name or ID [default: all]
        receiver: Option<String>,
    },
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("type").required(true)))]
pub(crate) struct Add {
    /// Receiver name: a-z, 0-9 and dashes
    name: String,
    /// Post JSON to this URL
    #[arg(long, value_name = "URL", group = "type")]
    webhook: Option<String>,
    /// Post to a Slack-compatible incoming webhook
    #[arg(long, value_name = "URL", group = "type")]
    slack: Option<String>,
    /// Publish to the ntfy topic at this URL
    #[arg(long, value_name = "URL", group = "type")]
    ntfy: Option<String>,
    /// Send mail via smtp://HOST:PORT (STARTTLS), smtps://HOST:PORT (TLS) or smtp+plain://HOST:PORT (unencrypted)
    #[arg(long, value_name = "URL", group = "type", requires_all = ["from", "to"])]
    smtp: Option<String>,
    /// Sender of the mail
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// Recipient of the mail; repeatable
    #[arg(long, value_name = "ADDRESS")]
    to: Vec<String>,
    /// User name for SMTP or HTTP basic authentication
    #[arg(long, value_name = "NAME", requires = "password_file")]
    user: Option<String>,
    /// File with the user's password, or - for stdin
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<String>,
    /// File with a bearer token for the receiver, or - for stdin
    #[arg(long, value_name = "FILE")]
    bearer_file: Option<String>,
    /// PEM file with the CAs that verify the receiver, or its self-signed certificate [default: those of each host]
    #[arg(long, value_name = "FILE")]
    server_ca: Option<String>,
}

impl Listed for Receiver {
    const COLUMNS: &[&str] = &["NAME", "TYPE", "MESSAGES", "AGE", "ERROR"];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            sign(&self.kind),
            self.messages.to_string(),
            age(self.created),
            self.error.clone().unwrap_or_default(),
        ]
    }
}

impl Managed for Receiver {
    const HELP: Help = Help {
        about: "Send alerts to webhooks, Slack, ntfy or by mail",
        list: "List receivers",
        delete: "Delete a receiver",
        placeholder: "RECEIVER",
        name: "Receiver name or ID",
    };
    type Commands = Command;

    fn run(command: &Command, session: &mut Session) -> Result<(), CodedError> {
        match command {
            Command::Add(add) => {
                let created = session.change(session.client.create(&add.request()?))?;
                let name = &add.name;
                session.done(
                    &created,
                    &format!("added receiver {name}; try it with `godwit notify test {name}`"),
                )
            }
            Command::Test { receiver } => test(session, receiver.as_deref()),
        }
    }
}

impl Add {
    fn request(&self) -> Result<CreateReceiver, CodedError> {
        let urls = [
            (ReceiverType::Webhook, &self.webhook),
            (ReceiverType::Slack, &self.slack),
            (ReceiverType::Ntfy, &self.ntfy),
            (ReceiverType::Smtp, &self.smtp),
        ];
        let given = urls
            .into_iter()
            .find_map(|(kind, url)| Some((kind, url.as_deref()?)));
        let (kind, url) = given.expect("clap requires one type");
        Ok(CreateReceiver {
            name: self.name.clone(),
            kind,
            url: url.strip_prefix('@').map_or_else(|| Ok(url.into()), read)?,
            token: self.bearer_file.as_deref().map(read).transpose()?,
            user: self.user.clone(),
            password: self.password_file.as_deref().map(read).transpose()?,
            from: self.from.clone(),
            to: self.to.clone(),
            ca: self.server_ca.as_deref().map(read).transpose()?,
        })
    }
}

/// Tries every receiver, even if one fails.
fn test(session: &Session, receiver: Option<&str>) -> Result<(), CodedError> {
    let names = match receiver {
        Some(name) => vec![session.find::<Receiver>(name, Purpose::Use)?],
        None => {
            let all = session.client.list::<Receiver>().wait()?.items;
            all.into_iter().map(|one| one.name).collect()
        }
    };
    if names.is_empty() {
        return Err(
            CodedError::new(ErrorCode::NotFound, "the cluster has no receiver")
                .with_fix("add one with `godwit notify add`"),
        );
    }
    let mut errors = names
        .iter()
        .filter_map(|name| session.client.test_receiver(name).wait().err())
        .map(CodedError::from);
    if let Some(mut first) = errors.next() {
        errors.for_each(|other| first.message = format!("{}; {}", first.message, other.message));
        return Err(first);
    }
    session.done(
        &serde_json::json!({"sent": names}),
        &format!("sent a test message to {}", names.join(", ")),
    )
}

/// The text of a file without surrounding white space.
fn read(path: &str) -> Result<String, CodedError> {
    read_value(path.as_ref(), MAX_FILE_BYTES).map_err(|error| {
        usage(
            format!("cannot read {path}: {error}"),
            "use a text file that has only this value",
        )
    })
}
