//! Notifications by mail.

use data_encoding::HEXLOWER;
use godwit_proto::api::{CreateReceiver, Notification};
use godwit_system::random;
use lettre::message::header::ContentType;
use lettre::message::{Mailbox, Message};
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{CertificateStore, SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};
use lettre::transport::smtp::response::{Response, Severity};

use super::endpoint::{Accepted, Endpoint, IO_TIMEOUT};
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

pub(super) fn send(endpoint: &Endpoint, message: &Notification) -> Result<Accepted, String> {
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
    let hello = ClientId::Domain(format!("{}.{domain}", message.node));
    let mut server = connect(endpoint, &hello)?;
    let sent = submit(&mut server, &mail);
    server.abort();
    sent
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

/// Returns a connection to a verified server, after the login.
fn connect(endpoint: &Endpoint, hello: &ClientId) -> Result<SmtpConnection, String> {
    let (host, scheme) = (endpoint.host(), endpoint.url.scheme());
    let port = endpoint.url.port().unwrap_or(match scheme {
        PLAIN => 25,
        "smtps" => 465,
        _ => 587,
    });
    // The library takes no verifier. It still checks that the server has the key of its certificate, and the certificate is
    // verified below, when nothing but EHLO has been sent.
    let tls = TlsParameters::builder(host.into())
        .certificate_store(CertificateStore::None)
        .dangerous_accept_invalid_certs(true)
        .build()
        .map_err(describe)?;
    let wrapper = (scheme == "smtps").then_some(&tls);
    let mut server = SmtpConnection::connect((host, port), Some(IO_TIMEOUT), hello, wrapper, None)
        .map_err(describe)?;
    if scheme == PLAIN {
        return Ok(server);
    }
    if wrapper.is_none() {
        server.starttls(&tls, hello).map_err(describe)?;
    }
    let chain = server.certificate_chain().map_err(describe)?;
    let chain = Vec::from_iter(chain.into_iter().map(Into::into));
    let verified = endpoint.verifier().verify_chain(host, &chain);
    verified.map_err(|error| error.to_string())?;
    if let (Some(user), Some(password)) = (&endpoint.settings.user, &endpoint.settings.password) {
        let credentials = Credentials::new(user.clone(), password.clone());
        server
            .auth(DEFAULT_MECHANISMS, &credentials)
            .map_err(describe)?;
    }
    Ok(server)
}

/// Sends the mail to the recipients that the server accepts. The library would not say which it has rejected.
fn submit(server: &mut SmtpConnection, mail: &Message) -> Result<Accepted, String> {
    let (envelope, content) = (mail.envelope(), mail.formatted());
    let mut addresses = envelope.to().iter().chain(envelope.from());
    let is_ascii = content.is_ascii() && addresses.all(|one| one.to_string().is_ascii());
    let options = [
        (Extension::SmtpUtfEight, MailParameter::SmtpUtfEight),
        (
            Extension::EightBitMime,
            MailParameter::Body(MailBodyParameter::EightBitMime),
        ),
    ];
    let options = options.into_iter().filter_map(|(extension, option)| {
        (!is_ascii && server.server_info().supports_feature(extension)).then_some(option)
    });
    let sender = Mail::new(envelope.from().cloned(), options.collect());
    expect(server.command(sender), Severity::PositiveCompletion)?;
    let mut rejected = Vec::new();
    for recipient in envelope.to() {
        match server.command(Rcpt::new(recipient.clone(), Vec::new())) {
            Err(error) if error.is_permanent() || error.is_transient() => {
                rejected.push(format!("{recipient} ({error})"));
            }
            response => expect(response, Severity::PositiveCompletion)?,
        }
    }
    let text = format!("the server rejected {}", rejected.join(", "));
    if rejected.len() == envelope.to().len() {
        return Err(text);
    }
    expect(server.command(Data), Severity::PositiveIntermediate)?;
    expect(server.message(&content), Severity::PositiveCompletion)?;
    Ok(Accepted {
        rejected: (!rejected.is_empty()).then(|| format!("{text}; the others got the mail")),
    })
}

fn expect(response: Result<Response, Error>, severity: Severity) -> Result<(), String> {
    match response.map_err(describe)?.code() {
        code if code.severity == severity => Ok(()),
        code => Err(format!("the server sent the unexpected code {code}")),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn describe(error: Error) -> String {
    match error.is_timeout() {
        true => "the server did not respond in time".into(),
        false => error.to_string(),
    }
}
