//! The plugin handshake, and unary gRPC calls over HTTP/2.

use std::error::Error;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::parent_id;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Request, Response};
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;

use crate::provider::Provider;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// A gRPC message follows a compression flag and its length.
const PREFIX_BYTES: usize = 5;
const STATUS_OK: u16 = 0;
const STATUS_UNIMPLEMENTED: u16 = 12;

#[derive(Default)]
struct Server {
    provider: Provider,
    shutdown: Notify,
}

/// Serves until OpenTofu asks for a shutdown, or is gone.
pub(crate) fn run() -> Outcome<()> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    // An interrupted call may outlive this function.
    let server: &'static Server = Box::leak(Box::default());
    let runtime = builder.enable_all().build()?;
    let outcome = runtime.block_on(serve(server));
    server.provider.close();
    outcome
}

async fn serve(server: &'static Server) -> Outcome<()> {
    // Ctrl-C reaches the whole process group, but OpenTofu still needs the results of the calls in progress.
    let _interrupts = signal(SignalKind::interrupt())?;
    // The directory keeps other users out. OpenTofu's client certificate cannot: it uses P-521, which ring lacks.
    let directory = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir()?;
    let path = directory.path().join("socket");
    let listener = UnixListener::bind(&path)?;
    let (acceptor, certificate) = tls()?;
    println!("1|6|unix|{}|grpc|{certificate}", path.display());

    let parent = parent_id();
    while parent_id() == parent {
        tokio::select! {
            accepted = listener.accept() => {
                tokio::spawn(connection(server, acceptor.clone(), accepted?.0));
            }
            () = server.shutdown.notified() => break,
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
    }
    Ok(())
}

/// A new certificate, also in the form that the handshake line has.
fn tls() -> Outcome<(TlsAcceptor, String)> {
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    #[expect(deprecated, reason = "decision 5")]
    let ring = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(ring)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.der().clone()], key.into())?;
    config.alpn_protocols = vec![b"h2".into()];
    let text = data_encoding::BASE64_NOPAD.encode(own.cert.der());
    Ok((Arc::new(config).into(), text))
}

async fn connection(
    server: &'static Server,
    acceptor: TlsAcceptor,
    stream: UnixStream,
) -> Outcome<()> {
    let mut connection = h2::server::handshake(acceptor.accept(stream).await?).await?;
    while let Some(accepted) = connection.accept().await {
        let (request, respond) = accepted?;
        tokio::spawn(call(server, request, respond));
    }
    Ok(())
}

async fn call(
    server: &'static Server,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Outcome<()> {
    let (head, body) = request.into_parts();
    let reply = match head.uri.path().strip_prefix("/tfplugin6.Provider/") {
        Some(method) => {
            let (method, message) = (method.to_owned(), message(body).await?);
            tokio::task::spawn_blocking(move || server.provider.call(&method, &message)).await??
        }
        None if head.uri.path() == "/plugin.GRPCController/Shutdown" => {
            server.shutdown.notify_one();
            Some(Vec::new())
        }
        None => None,
    };
    let response = Response::builder().header("content-type", "application/grpc");
    let mut stream = respond.send_response(response.body(())?, false)?;
    let mut status = STATUS_UNIMPLEMENTED;
    if let Some(reply) = reply {
        let length = u32::try_from(reply.len())?.to_be_bytes();
        stream.send_data([&[0][..], &length, &reply].concat().into(), false)?;
        status = STATUS_OK;
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from(status));
    Ok(stream.send_trailers(trailers)?)
}

async fn message(mut body: RecvStream) -> Outcome<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        bytes.extend_from_slice(&chunk);
        if bytes.len() > MAX_MESSAGE_BYTES {
            return Err("the request is too large".into());
        }
    }
    match bytes.split_at_checked(PREFIX_BYTES) {
        Some(([0, ..], message)) => Ok(message.into()),
        _ => Err("the request is truncated or compressed".into()),
    }
}
