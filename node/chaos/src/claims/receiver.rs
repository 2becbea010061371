//! A webhook on the outside host, which keeps the problems that it was sent.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use godwit_client::{Client, Error};
use godwit_proto::api::{self, CreateReceiver, Notification, ReceiverType};

use super::alerts::{Outage, outages};

const IO_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REQUEST_BYTES: u64 = 4 << 20;

pub(super) struct Receiver {
    listener: TcpListener,
    /// Counts the receivers that the cluster was given. Only the latest is listened to.
    generation: u64,
    pub(super) is_registered: bool,
    pub(super) messages: u64,
    /// The arrival and the title of the latest new problem of any kind.
    pub(super) last_alert: Option<(Instant, String)>,
    /// The outages that were sent, and not resolved.
    pub(super) open: BTreeSet<Outage>,
}

impl Receiver {
    pub(super) fn new(listener: TcpListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Ok(Self {
            listener,
            generation: 1,
            is_registered: false,
            messages: 0,
            last_alert: None,
            open: BTreeSet::new(),
        })
    }

    fn name(&self) -> String {
        format!("chaos-{}", self.generation)
    }

    /// Starts over as a new receiver.
    pub(super) fn renew(&mut self) {
        self.generation += 1;
        (self.is_registered, self.messages) = (false, 0);
        self.open.clear();
    }

    /// Makes this the cluster's only receiver.
    pub(super) fn register(&mut self, api: &Client) -> Result<(), Error> {
        let (name, Ok(address)) = (self.name(), self.listener.local_addr()) else {
            return Ok(());
        };
        let known = api.list::<api::Receiver>().wait()?.items;
        for old in known.iter().filter(|known| known.name != name) {
            api.delete::<api::Receiver>(&old.id).wait()?;
        }
        if known.iter().all(|known| known.name != name) {
            let request = CreateReceiver {
                url: format!("http://{address}/{name}"),
                name,
                kind: ReceiverType::Webhook,
                token: None,
                user: None,
                password: None,
                from: None,
                to: Vec::new(),
                ca: None,
            };
            api.create(&request).wait()?;
        }
        self.is_registered = true;
        Ok(())
    }

    /// Serves the requests that are waiting. The cluster repeats one that fails.
    pub(super) fn serve(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            let _ = self.receive(&stream);
        }
    }

    fn receive(&mut self, mut stream: &TcpStream) -> io::Result<()> {
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        let mut request = BufReader::new(stream.take(MAX_REQUEST_BYTES));
        let mut head = Vec::new();
        for line in (&mut request).lines() {
            match line?.to_ascii_lowercase() {
                line if line.is_empty() => break,
                line => head.push(line),
            }
        }
        let length = |line: &String| line.strip_prefix("content-length:")?.trim().parse().ok();
        let length = head.iter().find_map(length);
        let body = request.take(length.ok_or(io::ErrorKind::InvalidData)?);
        let message: Notification = serde_json::from_reader(body)?;
        if head[0].starts_with(&format!("post /{} ", self.name())) {
            self.messages += 1;
            if let Some(problem) = message.problems.first() {
                self.last_alert = Some((Instant::now(), problem.title.clone()));
            }
            self.open = &self.open - &outages(&message.resolved);
            self.open.extend(outages(&message.problems));
        }
        stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
    }
}
