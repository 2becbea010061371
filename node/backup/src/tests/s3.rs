//! The S3 client against a mock with the habits of real services. `node/tests/godwit/cluster/backups.rs` uses a real server.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::MutexGuard;
use std::time::Duration;

use data_encoding::BASE64;
use md5::{Digest, Md5};

use super::*;

/// What happens to one request.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Error(u16, &'static str),
    /// The server is busy, and asks for a pause of one second.
    RetryAfter,
    Disconnect,
    /// The request takes effect, but the response is incomplete.
    TruncateResponse,
    AlterUpload,
}

const BUSY: Fault = Fault::Error(503, "SlowDown");

/// Requires checksums as a bucket with Object Lock does, lists two objects per page, and overwrites none.
#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    /// For the next requests.
    faults: VecDeque<Option<Fault>>,
    denied_methods: &'static [&'static str],
    token: &'static str,
}

fn error(status: u16, code: &str) -> (u16, Vec<u8>) {
    (
        status,
        format!("<Error><Code>{code}</Code></Error>").into_bytes(),
    )
}

impl Bucket {
    fn list(&self, prefix: &str, after: &str) -> Vec<u8> {
        let found: Vec<_> = self
            .objects
            .iter()
            .filter(|(key, _)| key.starts_with(prefix) && key.as_str() > after)
            .collect();
        let mut xml =
            String::from("<ListBucketResult xmlns='http://doc.s3.amazonaws.com/2006-03-01'>");
        for (key, object) in found.iter().take(2) {
            xml += &format!(
                "<Contents><Key>{key}</Key><Size>{}</Size></Contents>",
                object.len()
            );
        }
        if found.len() > 2 {
            xml += &format!(
                "<IsTruncated>true</IsTruncated><NextContinuationToken>{}</NextContinuationToken>",
                found[1].0
            );
        }
        (xml + "</ListBucketResult>").into_bytes()
    }

    /// `None` drops the connection.
    fn respond(&mut self, mut stream: &TcpStream, fault: Option<Fault>) -> Option<(u16, Vec<u8>)> {
        let mut reader = BufReader::new(stream);
        let head: Vec<String> = reader
            .by_ref()
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty())
            .collect();
        let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
        let mut words = head.first()?.split(' ');
        let (method, (path, query)) = (words.next()?, words.next()?.split_once('?')?);
        let key = path.strip_prefix("/bucket/")?;
        let parameter = |name: &str| {
            query
                .split('&')
                .find_map(|pair| pair.strip_prefix(name))
                .unwrap_or_default()
                .replace("%2F", "/")
        };
        // Services reject an upload without reading it, which resets the connection.
        if parameter("X-Amz-Security-Token=") != self.token {
            return Some(error(400, "ExpiredToken"));
        }
        if self.denied_methods.contains(&method) {
            return Some(error(403, "AccessDenied"));
        }
        if header("expect: ").is_some() {
            stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").ok()?;
        }
        let mut body =
            vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
        reader.read_exact(&mut body).ok()?;
        match fault {
            Some(Fault::Error(status, code)) => return Some(error(status, code)),
            Some(Fault::RetryAfter) => return Some(error(503, "SlowDown")),
            Some(Fault::Disconnect) => return None,
            Some(Fault::AlterUpload) => body.reverse(),
            Some(Fault::TruncateResponse) | None => {}
        }
        Some(match (method, header("content-md5: ")) {
            ("PUT", None) => error(400, "InvalidRequest"),
            ("PUT", Some(sum)) if sum != BASE64.encode(&Md5::digest(&body)) => {
                error(400, "BadDigest")
            }
            ("PUT", _) if self.objects.contains_key(key) => error(403, "AccessDenied"),
            ("PUT", _) => {
                self.objects.insert(key.into(), body);
                (200, Vec::new())
            }
            ("DELETE", _) => self
                .objects
                .remove(key)
                .map_or_else(|| error(404, "NoSuchKey"), |_| (204, Vec::new())),
            _ if key.is_empty() => (
                200,
                self.list(&parameter("prefix="), &parameter("continuation-token=")),
            ),
            _ => match (
                self.objects.get(key),
                header("range: bytes=").and_then(|range| range.split_once('-')),
            ) {
                (Some(object), Some((first, last))) => (
                    206,
                    object[first.parse().unwrap()
                        ..=last.parse::<usize>().unwrap().min(object.len() - 1)]
                        .to_vec(),
                ),
                (Some(object), None) => (200, object.clone()),
                (None, _) => error(404, "NoSuchKey"),
            },
        })
    }

    fn serve(&mut self, mut stream: &TcpStream) -> Option<()> {
        let fault = self.faults.pop_front().flatten();
        let (status, body) = self.respond(stream, fault)?;
        let pause = match fault {
            Some(Fault::RetryAfter) => "retry-after: 1\r\n",
            _ => "",
        };
        let head = format!(
            "HTTP/1.1 {status} X\r\n{pause}connection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let mut response = [head.into_bytes(), body].concat();
        if matches!(fault, Some(Fault::TruncateResponse)) {
            response.truncate(response.len() - 3);
        }
        stream.write_all(&response).ok()
    }
}

struct Server {
    address: SocketAddr,
    bucket: Arc<Mutex<Bucket>>,
}

fn credentials(token: &str) -> S3Credentials {
    S3Credentials {
        access_key: "id".into(),
        secret_key: "secret".into(),
        session_token: Some(token.into()),
    }
}

impl Server {
    /// Its thread ends with the process.
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let bucket = Arc::new(Mutex::new(Bucket {
            token: "first",
            ..Bucket::default()
        }));
        let server = Self {
            address: listener.local_addr().unwrap(),
            bucket: bucket.clone(),
        };
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                bucket.lock().unwrap().serve(&stream.unwrap());
            }
        });
        server
    }

    fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().unwrap()
    }

    fn location(&self) -> Location {
        Location {
            url: "s3://bucket/some/path/".into(),
            endpoint: Some(format!("http://{}", self.address)),
            region: None,
            credentials: Some(credentials("first")),
            retries: Retries {
                has_worked: true,
                ..Retries::default()
            },
        }
    }
}

#[test]
fn every_kind_of_request_outlasts_every_transient_fault() {
    let server = Server::start();
    let store = server.location().open().unwrap();
    let (bytes, id) = (b"some content", Id::of(b"some content"));
    let path = Folder::Data.path(id);
    let requests: [&dyn Fn() -> Result<bool, Error>; 6] = [
        &|| store.put(&path, bytes).map(|()| true),
        &|| Ok(store.get(&path, None)? == bytes),
        &|| Ok(store.get(&path, Some(5..12))? == b"content"),
        &|| Ok(store.list(Folder::Data)? == [(id, 12)]),
        &|| store.remove(&path).map(|()| true),
        &|| Ok(matches!(store.get(&path, None), Err(Error::Missing(_)))),
    ];
    for fault in [
        BUSY,
        Fault::Error(400, "RequestTimeout"),
        Fault::Disconnect,
        Fault::TruncateResponse,
        Fault::AlterUpload,
    ] {
        for (index, request) in requests.iter().enumerate() {
            server.bucket().faults = [Some(fault); 3].into();
            let result = request();
            assert!(
                matches!(result, Ok(true)),
                "request {index}, {fault:?}: {result:?}"
            );
        }
    }
}

#[test]
fn only_a_location_that_has_worked_is_retried_for_long() {
    // The third failure comes after more than 2 s.
    let outlasts = |has_worked| {
        let server = Server::start();
        server.bucket().faults = [Some(Fault::RetryAfter); 3].into();
        let retries = Retries {
            has_worked,
            timeout: Duration::from_hours(1),
            renew: None,
        };
        Location {
            retries,
            ..server.location()
        }
        .open()
        .unwrap()
        .list(Folder::Keys)
        .is_ok()
    };
    let known = std::thread::spawn(move || outlasts(true));
    assert!(!outlasts(false));
    assert!(known.join().unwrap());
}

#[test]
fn an_upload_continues_with_replaced_credentials_and_names_expired_ones() {
    let server = Server::start();
    let mut location = server.location();
    location.retries.renew = Some(Arc::new(|| Some(credentials("second"))));
    // More than the socket buffers hold.
    let (store, pack) = (location.open().unwrap(), vec![0; 8 * MIB]);
    server.bucket().token = "second";
    store.put("one", &pack).unwrap();
    server.bucket().token = "third";
    let error = store.put("two", &pack).unwrap_err();
    assert!(
        error.to_string().ends_with("HTTP 400 ExpiredToken"),
        "{error}"
    );
    assert!(error.fix().contains("set-credentials") && !error.is_unwritable());
}

#[test]
fn throttling_dropped_connections_and_paged_listings_do_not_matter_and_a_read_only_bucket_restores()
{
    let server = Server::start();
    let fault = |request: usize| match (request % 23, request % 17) {
        (0, _) => Some(Fault::Disconnect),
        (_, 0) => Some(BUSY),
        _ => None,
    };
    server.bucket().faults = (1..10_000).map(fault).collect();
    let (repository, _) = Repository::open_or_create(&server.location(), PASSWORD).unwrap();
    let mut disk = disk(3);
    let mut last = Id::default();
    for round in 0..5 {
        fill(&mut disk[..MIB], round + 2);
        last = back_up(&repository, &disk, 0..MIB).0;
    }
    let (snapshots, _) = repository.snapshots().unwrap();
    assert_eq!(snapshots.len(), 5);
    repository.forget(snapshots[1].id).unwrap();
    assert!(prune(&repository).freed_bytes >= 1 << 20);

    server.bucket().denied_methods = &["PUT", "DELETE"];
    assert!(restore(&repository, last).unwrap() == disk);
    let error = Writer::begin(&repository).unwrap_err().to_string();
    assert!(
        error.contains("s3://bucket/some/path/locks/") && error.ends_with("HTTP 403 AccessDenied"),
        "{error}"
    );
}
