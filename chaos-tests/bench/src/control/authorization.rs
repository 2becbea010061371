//! What the login, the roles and the audit log add to a request, against the `--baseline` binary, which has none of them.
//!
//! Each binary runs one node. The callers take turns with blocks of requests, so that a node's background work delays its own
//! requests, and a sample is the median of a block. The client only writes prepared bytes and reads the response, because its
//! time would move every ratio toward 1.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_chaos_tests::nested::external;
use godwit_lab::{Lab, Options, ReservedPort};
use godwit_peers::identity::{ApiToken, ClientIdentity};
use godwit_proto::api::CreateGuest;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde_json::json;

use super::nodes::until_current_level;
use super::system;
use crate::{Aim, Bench, BenchError, Row, Samples, godwit};

/// The requests in a block.
const BLOCK: usize = 40;
const TIMEOUT: Duration = Duration::from_secs(30);
const AIM: Aim = Aim::AtMostOfPeer(1.1);
/// The kinds of requests, in the order of [`Caller::samples`].
const KINDS: [&str; 2] = ["read", "write"];

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let current = Node::start(&godwit::program()?)?;
    until_current_level(&current.lab)?;
    let earlier = bench.baseline.as_deref().map(Node::start).transpose()?;
    let mut callers = vec![
        current.on_socket()?,
        current.with_certificate("first")?,
        current.with_token()?,
    ];
    if let Some(earlier) = &earlier {
        // It has no tokens, but must get as many writes: its history of events affects how long a request takes.
        callers.extend([
            earlier.on_socket()?,
            earlier.with_certificate("first")?,
            earlier.with_certificate("second")?,
        ]);
    }
    let (count, mut number) = (callers.len(), 0);
    for round in 0..bench.repeats(10, 60) {
        for turn in 0..count {
            let block = callers[(round + turn) % count].block(&mut number);
            block.map_err(system("send a request"))?;
        }
    }
    let mut rows = Vec::new();
    for (name, ours, theirs) in [
        ("on the socket", 0, 3),
        ("over TLS, certificate", 1, 4),
        ("over TLS, token of a member", 2, 5),
    ] {
        for (index, kind) in KINDS.into_iter().enumerate() {
            let baseline = callers.get(theirs).map(|it| it.samples[index].clone());
            let samples = &callers[ours].samples[index];
            let row = Row::new(format!("API {kind} {name}"), "ms", samples, AIM);
            rows.push(row.beside("the `--baseline` binary", &baseline.unwrap_or_default()));
        }
    }
    Ok(rows)
}

/// A cluster of one node that has the stopped VM `web`.
struct Node {
    lab: Lab,
    api: ReservedPort,
}

impl Node {
    fn start(program: &Path) -> Result<Self, BenchError> {
        let api = ReservedPort::new().map_err(system("reserve a port"))?;
        let mut lab = Lab::new(Options {
            daemon_options: vec!["--listen-api".into(), api.address().to_string()],
            fast_leases: false,
            ..Options::new(program, "bench", &["a"])
        })?;
        lab.form()?;
        let web = CreateGuest {
            start: false,
            ..CreateGuest::new("web")
        };
        lab.api(0).create(&web).raw().wait()?;
        Ok(Self { lab, api })
    }

    fn godwit(&self, words: &str) -> Command {
        let mut command = self.lab.operator_command(0);
        command.args(words.split(' '));
        command
    }

    fn on_socket(&self) -> Result<Caller, BenchError> {
        let connect = || {
            let stream = UnixStream::connect(self.lab.socket(0))?;
            stream.set_read_timeout(Some(TIMEOUT)).map(|()| stream)
        };
        let stream = connect().map_err(system("connect to the socket"))?;
        Ok(Caller::new(Box::new(stream), String::new()))
    }

    fn with_certificate(&self, name: &str) -> Result<Caller, BenchError> {
        let file = self.lab.dir().join(format!("{name}.pem"));
        let mut command = self.godwit(&format!("cluster client {name} --data-dir"));
        command
            .arg(&self.lab.data_dirs()[0])
            .arg("--out")
            .arg(&file);
        external::run(&mut command, TIMEOUT)?;
        let connect = || {
            let identity = ClientIdentity::load(&file).map_err(io::Error::other)?;
            let config = identity.to_tls().map_err(io::Error::other)?;
            connect_tls(self.api.address(), config)
        };
        let stream = connect().map_err(system("connect with a certificate"))?;
        Ok(Caller::new(stream, String::new()))
    }

    fn with_token(&self) -> Result<Caller, BenchError> {
        let mut command = self.godwit("identity create member --role operator:default --socket");
        let printed = external::run(command.arg(self.lab.socket(0)), TIMEOUT)?;
        let text = printed.trim();
        let connect = || {
            let token = text.parse::<ApiToken>();
            let token = token.map_err(|_| io::Error::other("the CLI printed no token"))?;
            let config = token.to_tls(None).map_err(io::Error::other)?;
            connect_tls(self.api.address(), config)
        };
        let stream = connect().map_err(system("connect with a token"))?;
        Ok(Caller::new(
            stream,
            format!("authorization: Bearer {text}\r\n"),
        ))
    }
}

trait Stream: Read + Write {}

impl<S: Read + Write> Stream for S {}

fn connect_tls(address: SocketAddr, config: ClientConfig) -> io::Result<Box<dyn Stream>> {
    let socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    // A node is verified by its CA, whatever the name.
    let name = ServerName::try_from("godwit").map_err(io::Error::other)?;
    let tls = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    let mut stream = StreamOwned::new(tls, socket);
    stream.conn.complete_io(&mut stream.sock)?;
    Ok(Box::new(stream))
}

/// One HTTP connection, and its measurements.
struct Caller {
    stream: BufReader<Box<dyn Stream>>,
    headers: String,
    samples: [Samples; 2],
}

impl Caller {
    fn new(stream: Box<dyn Stream>, headers: String) -> Self {
        Self {
            stream: BufReader::new(stream),
            headers,
            samples: Default::default(),
        }
    }

    /// Measures a block of each kind. `number` makes every write a change.
    fn block(&mut self, number: &mut u64) -> io::Result<()> {
        let (mut reads, mut writes) = (Samples::new(), Samples::new());
        for _ in 0..BLOCK {
            reads.push_ms(self.time("GET /v1/guests/web", "")?);
        }
        for _ in 0..BLOCK {
            *number += 1;
            let body = json!({"labels": {"number": number.to_string()}}).to_string();
            writes.push_ms(self.time("PUT /v1/guests/web/policy", &body)?);
        }
        self.samples[0].extend(reads.median());
        self.samples[1].extend(writes.median());
        Ok(())
    }

    /// The time until the last byte of a successful response.
    fn time(&mut self, target: &str, body: &str) -> io::Result<Duration> {
        let request = format!(
            "{target} HTTP/1.1\r\nhost: godwit\r\n{}content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            self.headers,
            body.len()
        );
        let began = Instant::now();
        self.stream.get_mut().write_all(request.as_bytes())?;
        self.stream.get_mut().flush()?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.stream.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse::<u16>().ok());
        let length = length.ok_or_else(|| io::Error::other(format!("{target}: {head}")))?;
        let mut response = vec![0; usize::from(length)];
        self.stream.read_exact(&mut response)?;
        let time = began.elapsed();
        if head.starts_with("HTTP/1.1 200") {
            return Ok(time);
        }
        let text = String::from_utf8_lossy(&response);
        Err(io::Error::other(format!("{target}: {head}{text}")))
    }
}
