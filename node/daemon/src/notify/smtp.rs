//! Notifications by mail.

use data_encoding::HEXLOWER;
use godwit_proto::api::{CreateReceiver, Notification};
use godwit_system::random;
use lettre::message::header::ContentType;
use lettre::message::{Mailbox, Message};
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{SmtpTransport, Transport};

use super::endpoint::{Endpoint, IO_TIMEOUT};
use super::webhook::header_text;

/// The scheme without encryption.
pub(super) const PLAIN: &str = "smtp+plain";

pub(super) fn check(endpoint: &Endpoint) -> Result<(), String> {
    let Endpoint { settings, url, .. } = endpoint;
    let has_more = url.path().len() > 1 || url.query().or(url.fragment()).is_some();
    if !matches!(url.scheme(), "smtp" | "smtps" | PLAIN) || endpoint.host().is_empty() || has_more {
        Err("the URL must be smtp://, smtps:// or smtp+plain://, followed by HOST[:PORT]".into())
    } else if settings.token.is_some() {
        Err("a token is only for HTTP".into())
    } else if url.scheme() == PLAIN && settings.password.is_some() {
        Err("a password requires encryption: use smtp:// or smtps://".into())
    } else {
        mailboxes(settings).map(drop)
    }
}

pub(super) fn send(endpoint: &Endpoint, message: &Notification) -> Result<(), String> {
    let (from, to) = mailboxes(&endpoint.settings)?;
    let domain = from.email.domain().to_owned();
    // Some providers reject mail without an ID.
    let id = HEXLOWER.encode(&random::id().map_err(|error| error.message)?);
    let mut mail = Message::builder()
        .message_id(Some(format!("<{id}@{domain}>")))
        .from(from)
        .subject(header_text(&message.title))
        .header(ContentType::TEXT_PLAIN);
    for recipient in to {
        mail = mail.to(recipient);
    }
    let mail = mail
        .body(format!("{}\n", message.text))
        .map_err(|error| error.to_string())?;
    let sent = transport(endpoint, format!("{}.{domain}", message.node))
        .and_then(|server| server.send(&mail));
    sent.map(drop).map_err(|error| match error.is_timeout() {
        true => "the server did not respond in time".into(),
        false => error.to_string(),
    })
}

/// The sender and the recipients.
fn mailboxes(settings: &CreateReceiver) -> Result<(Mailbox, Vec<Mailbox>), String> {
    let parse = |text: &String| {
        let mailbox = text
            .parse::<Mailbox>()
            .ok()
            .filter(|_| !text.contains(char::is_control));
        mailbox.ok_or_else(|| format!("invalid mail address {text:?}"))
    };
    match &settings.from {
        Some(from) if !settings.to.is_empty() => Ok((
            parse(from)?,
            settings.to.iter().map(parse).collect::<Result<_, _>>()?,
        )),
        _ => Err("SMTP requires a sender and a recipient".into()),
    }
}

fn transport(endpoint: &Endpoint, hello_name: String) -> Result<SmtpTransport, Error> {
    let mut tls = TlsParameters::builder(endpoint.host().into());
    for root in &endpoint.roots {
        tls = tls
            .certificate_store(CertificateStore::None)
            .add_root_certificate(Certificate::from_der(root.to_vec())?);
    }
    let (tls, port) = match endpoint.url.scheme() {
        PLAIN => (Tls::None, 25),
        "smtps" => (Tls::Wrapper(tls.build()?), 465),
        _ => (Tls::Required(tls.build()?), 587),
    };
    let mut server = SmtpTransport::builder_dangerous(endpoint.host())
        .port(endpoint.url.port().unwrap_or(port))
        .tls(tls)
        .hello_name(ClientId::Domain(hello_name))
        .timeout(Some(IO_TIMEOUT));
    if let (Some(user), Some(password)) = (&endpoint.settings.user, &endpoint.settings.password) {
        server = server.credentials(Credentials::new(user.clone(), password.clone()));
    }
    Ok(server.build())
}
