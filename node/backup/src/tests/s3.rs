//! The S3 client against a mock that misbehaves. `node/tests/godwit/cluster/backups.rs` uses a real server.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::*;

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    requests: usize,
    is_read_only: bool,
}

impl Bucket {
    /// Lists two objects per page. `None` drops the connection.
    fn respond(
        &mut self,
        method: &str,
        target: &str,
        range: Option<Range<usize>>,
        body: Vec<u8>,
    ) -> Option<(u16, Vec<u8>)> {
        let error = |status, code: &str| {
            Some((
                status,
                format!("<Error><Code>{code}</Code></Error>").into_bytes(),
            ))
        };
        let (path, query) = target.split_once('?').unwrap();
        let key = path.strip_prefix("/bucket/").unwrap();
        let parameter = |name: &str| {
            query
                .split('&')
                .find_map(|pair| Some(pair.strip_prefix(name)?.replace("%2F", "/")))
        };
        self.requests += 1;
        match method {
            _ if self.requests.is_multiple_of(23) => None,
            _ if self.requests.is_multiple_of(17) => error(503, "SlowDown"),
            "PUT" | "DELETE" if self.is_read_only => error(403, "AccessDenied"),
            "PUT" => Some((
                200,
                self.objects
                    .insert(key.into(), body)
                    .map(|_| Vec::new())
                    .unwrap_or_default(),
            )),
            "DELETE" => Some((
                204,
                self.objects
                    .remove(key)
                    .map(|_| Vec::new())
                    .unwrap_or_default(),
            )),
            _ if key.is_empty() => {
                let (prefix, after) = (
                    parameter("prefix=").unwrap(),
                    parameter("continuation-token=").unwrap_or_default(),
                );
                let found: Vec<_> = self
                    .objects
                    .iter()
                    .filter(|(key, _)| key.starts_with(&prefix) && **key > after)
                    .collect();
                let mut xml = String::from(
                    "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">",
                );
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
                Some((200, (xml + "</ListBucketResult>").into_bytes()))
            }
            _ => match self.objects.get(key) {
                Some(object) => Some((200, object[range.unwrap_or(0..object.len())].to_vec())),
                None => error(404, "NoSuchKey"),
            },
        }
    }
}

fn serve(mut stream: &TcpStream, bucket: &Mutex<Bucket>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> = reader
        .by_ref()
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
    let mut body = vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).ok()?;
    let range = header("range: bytes=").and_then(|range| range.split_once('-'));
    let range =
        range.map(|(first, last)| first.parse().unwrap()..last.parse::<usize>().unwrap() + 1);
    let mut words = head.first()?.split(' ');
    let (status, body) =
        bucket
            .lock()
            .unwrap()
            .respond(words.next()?, words.next()?, range, body)?;
    write!(
        stream,
        "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    )
    .ok()?;
    stream.write_all(&body).ok()
}

#[test]
fn throttling_dropped_connections_and_paged_listings_do_not_matter_and_a_read_only_bucket_restores()
{
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (bucket, is_done) = (
        Arc::<Mutex<Bucket>>::default(),
        Arc::<AtomicBool>::default(),
    );
    let server = std::thread::spawn({
        let (bucket, is_done) = (bucket.clone(), is_done.clone());
        move || {
            for stream in listener
                .incoming()
                .take_while(|_| !is_done.load(Ordering::SeqCst))
            {
                serve(&stream.unwrap(), &bucket);
            }
        }
    });
    let location = Location {
        url: "s3://bucket/some/path/".into(),
        endpoint: Some(format!("http://{address}")),
        region: None,
        credentials: Some(S3Credentials {
            access_key: "id".into(),
            secret_key: "secret".into(),
        }),
    };
    let (repository, _) = Repository::open_or_create(&location, PASSWORD).unwrap();
    let mut disk = disk(3);
    let mut last = Id::default();
    for round in 0..5 {
        fill(&mut disk[..MIB], round + 2);
        last = back_up(&repository, &disk, 0..MIB).0;
    }
    let (snapshots, _) = repository.snapshots().unwrap();
    assert_eq!(snapshots.len(), 5);
    repository.forget(snapshots[1].id).unwrap();
    assert!(repository.prune(&|_, _| {}).unwrap().freed_bytes >= 1 << 20);

    bucket.lock().unwrap().is_read_only = true;
    assert!(restore(&repository, last).unwrap() == disk);
    let error = Writer::begin(&repository).unwrap_err().to_string();
    assert!(
        error.contains("s3://bucket/some/path/locks/") && error.ends_with("HTTP 403 AccessDenied"),
        "{error}"
    );

    is_done.store(true, Ordering::SeqCst);
    TcpStream::connect(address).unwrap();
    server.join().unwrap();
}
