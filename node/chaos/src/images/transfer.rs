//! Sends one image to a node in the background, slowly enough for a fault to interrupt it.

use std::io::{self, BufRead, BufReader, Cursor, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use data_encoding::HEXLOWER;
use godwit_client::{Client, NewImage};
use godwit_control_plane::workload::Random;
use godwit_lab::Lab;
use godwit_proto::api::{Image, Provisioning, PullImage, PullPhase, Startup};
use ring::digest::{SHA256, digest};

use super::Method;
use crate::workload::{Failure, require};

pub(super) const IMAGE_BYTES: u64 = 1 << 20;
const PART_BYTES: usize = 8 << 10;
const PAUSE: Duration = Duration::from_millis(5);
/// A frozen daemon closes no connection.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn name(number: u64) -> String {
    format!("image-{number}")
}

pub(super) fn content(number: u64) -> Vec<u8> {
    let mut random = Random::new(number);
    let mut bytes =
        Vec::from_iter((0..IMAGE_BYTES / 8).flat_map(|_| random.number().to_le_bytes()));
    // Random bytes there could look like the header of a file format.
    bytes[..PART_BYTES].fill(0);
    bytes
}

/// One attempt to create an image. It ends at the latest with the node's daemon.
pub(super) struct Transfer {
    /// Succeeds if the cluster has reported that the image exists.
    pub(super) thread: JoinHandle<Result<(), Failure>>,
    sent_bytes: Arc<AtomicU64>,
}

impl Transfer {
    pub(super) fn start(lab: &Lab, node: usize, method: Method, number: u64) -> io::Result<Self> {
        let listen = || {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            listener.set_nonblocking(true)?;
            Ok((format!("http://{}/disk", listener.local_addr()?), listener))
        };
        let server = match method {
            Method::Pull => Some(lab.in_network_of(node, listen)?),
            Method::Import => None,
        };
        let source = SlowReader {
            content: Cursor::new(content(number)),
            sent_bytes: Arc::default(),
        };
        let (api, name, sent_bytes) = (lab.api(node), name(number), source.sent_bytes.clone());
        let thread = thread::spawn(move || {
            // An earlier attempt may have succeeded without a response.
            if api.show::<Image>(&name).wait().is_ok() {
                return Ok(());
            }
            match server {
                Some((url, listener)) => pull(&api, name, url, &listener, source),
                None => import(&api, &name, source),
            }
        });
        Ok(Self { thread, sent_bytes })
    }

    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }
}

struct SlowReader {
    content: Cursor<Vec<u8>>,
    sent_bytes: Arc<AtomicU64>,
}

impl Read for SlowReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        thread::sleep(PAUSE);
        let limit = buffer.len().min(PART_BYTES);
        let length = self.content.read(&mut buffer[..limit])?;
        self.sent_bytes
            .store(self.content.position(), Ordering::Relaxed);
        Ok(length)
    }
}

fn import(api: &Client, name: &str, source: SlowReader) -> Result<(), Failure> {
    let image = NewImage {
        name,
        size_bytes: IMAGE_BYTES,
        startup: Some(Startup::Firmware),
        provisioning: &Provisioning::default(),
    };
    api.block_on(api.import_image(image, source, |_| ()))?;
    Ok(())
}

fn pull(
    api: &Client,
    name: String,
    url: String,
    listener: &TcpListener,
    mut source: SlowReader,
) -> Result<(), Failure> {
    let request = PullImage {
        source: url,
        name: Some(name),
        checksum: Some(HEXLOWER.encode(digest(&SHA256, source.content.get_ref()).as_ref())),
    };
    let mut pull = api.pull_image(&request).wait()?;
    while pull.phase.is_running() {
        match listener.accept() {
            // The pull's status shows what has become of a broken connection.
            Ok((stream, _)) => drop(serve(stream, &mut source)),
            Err(_) => thread::sleep(PAUSE),
        }
        let mut all = api.image_pulls().wait()?.items.into_iter();
        let found = all.find(|other| other.id == pull.id);
        pull = found.ok_or_else(|| Failure::Step("the daemon has restarted".into()))?;
    }
    require(pull.phase == PullPhase::Done, || {
        pull.error.map(|error| error.message).unwrap_or_default()
    })
}

/// Answers one request, which may resume an earlier one.
fn serve(mut stream: TcpStream, source: &mut SlowReader) -> io::Result<u64> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let offsets = lines
        .take_while(|line| !line.is_empty())
        .filter_map(|line| {
            let range = line.strip_prefix("range: bytes=")?;
            range.strip_suffix('-')?.parse::<u64>().ok()
        });
    let (first, last) = (offsets.last().unwrap_or(0), IMAGE_BYTES - 1);
    let status = match first {
        0 => "200 OK".into(),
        IMAGE_BYTES.. => "416 Range Not Satisfiable".into(),
        _ => format!("206 Partial Content\r\ncontent-range: bytes {first}-{last}/{IMAGE_BYTES}"),
    };
    let length = IMAGE_BYTES.saturating_sub(first);
    write!(
        stream,
        "HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n"
    )?;
    source.content.set_position(first);
    io::copy(source, &mut stream)
}
