//! Queries that go to the host's resolvers, unchanged.

use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use godwit_system::udp::unspecified_like;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::PORT;
use super::message::Question;

/// As many servers as the C library asks (`MAXNS`).
const MAX_SERVERS: usize = 3;
/// How long one server may take. Guests ask again after 5 s.
const PATIENCE: Duration = Duration::from_millis(2500);
/// The most that is read of the file.
const MAX_FILE: u64 = 64 << 10;
const MAX_ANSWER: usize = u16::MAX as usize;

/// How a query came, and so how it goes on: an answer that is too long for UDP comes by TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

/// The host's resolvers, without `own`. They are read for each query: the host's network can change.
pub(super) fn servers(path: &Path, own: &[IpAddr]) -> Vec<SocketAddr> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE).read_to_string(&mut text));
    if let Err(error) = read {
        tracing::warn!(%error, ?path, "cannot read the host's DNS resolver configuration");
    }
    servers_in(&text, own)
}

fn servers_in(text: &str, own: &[IpAddr]) -> Vec<SocketAddr> {
    let mut servers: Vec<_> = text
        .lines()
        .filter_map(|line| {
            let mut words = line.split_whitespace();
            let is_server = words.next() == Some("nameserver");
            let text = words.next().filter(|_| is_server)?;
            let address: IpAddr = text.split('%').next()?.parse().ok()?;
            // The C library knows the interface after a link-local address, and looks up nothing for a numeric one.
            (text, PORT)
                .to_socket_addrs()
                .ok()?
                .next()
                .filter(|_| !own.contains(&address))
        })
        .take(MAX_SERVERS)
        .collect();
    // A file that names none means a server on the host itself (resolv.conf(5)).
    if servers.is_empty() {
        servers.push(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), PORT));
    }
    servers
}

/// Asks one server after the other.
pub(super) async fn ask(
    servers: &[SocketAddr],
    query: &[u8],
    question: &Question<'_>,
    transport: Transport,
) -> Option<Vec<u8>> {
    let mut declined = None;
    for server in servers {
        let asked = async {
            match transport {
                Transport::Udp => ask_udp(*server, query, question).await,
                Transport::Tcp => ask_tcp(*server, query).await,
            }
        };
        match timeout(PATIENCE, asked).await {
            Ok(Ok(answer)) if question.is_answered_by(&answer) => {
                match Question::is_declined(&answer) {
                    true => declined = Some(answer),
                    false => return Some(answer),
                }
            }
            Ok(Ok(_)) => tracing::debug!(%server, "a resolver answers another question"),
            Ok(Err(error)) => tracing::debug!(%error, %server, "a resolver cannot be asked"),
            Err(_) => tracing::debug!(%server, "a resolver does not answer"),
        }
    }
    declined
}

async fn ask_udp(server: SocketAddr, query: &[u8], question: &Question<'_>) -> io::Result<Vec<u8>> {
    // A port of its own for each query, which nobody can guess, and answers of this server alone.
    let socket = UdpSocket::bind(unspecified_like(server)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = vec![0; MAX_ANSWER];
    loop {
        let length = socket.recv(&mut answer).await?;
        if question.is_answered_by(&answer[..length]) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

async fn ask_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    let message = [&length.to_be_bytes(), query].concat();
    stream.write_all(&message).await?;
    let length = stream.read_u16().await?;
    let mut answer = vec![0; length.into()];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_s_resolvers_are_those_that_its_programs_ask() {
        let own = ["10.86.0.1".parse().unwrap()];
        let found = |text| -> Vec<_> {
            let servers = servers_in(text, &own).into_iter();
            servers.map(|server| server.to_string()).collect()
        };
        let text = "# nameserver 192.0.2.1\nsearch example.org\nnameserver 10.86.0.1\n\
                    nameserver\t127.0.0.53\nnameserver 2001:db8::1\nnameserver x\n";
        assert_eq!(found(text), ["127.0.0.53:53", "[2001:db8::1]:53"]);
        assert_eq!(found(""), ["127.0.0.1:53"]);
        assert_eq!(found(&"nameserver 192.0.2.1\n".repeat(9)).len(), 3);
    }
}
