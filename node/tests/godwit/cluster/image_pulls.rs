//! Images that a node downloads from a server on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::thread::{self, JoinHandle};

use data_encoding::HEXLOWER;
use godwit_image::DiskWriter;
use ring::digest::{Algorithm, SHA256, SHA512, digest};

use super::Cluster;

/// Sends each response on one connection. Returns the server's URL, and then the requests.
fn serve(responses: Vec<Vec<u8>>) -> (String, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let respond = move |response: Vec<u8>| {
        let (mut stream, _) = listener.accept().unwrap();
        let lines = BufReader::new(&stream).lines().map(Result::unwrap);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        stream.write_all(&response).unwrap();
        head.join("\n")
    };
    (
        url,
        thread::spawn(move || responses.into_iter().map(respond).collect()),
    )
}

fn response(status: &str, length: usize, body: &[u8]) -> Vec<u8> {
    let head =
        format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

fn ok(body: &[u8]) -> Vec<u8> {
    response("200 OK", body.len(), body)
}

pub(super) fn hex(algorithm: &'static Algorithm, data: &[u8]) -> String {
    HEXLOWER.encode(digest(algorithm, data).as_ref())
}

#[test]
fn a_pull_resumes_and_creates_an_image_only_from_verified_content() {
    let cluster = Cluster::of(1);
    let disk = b"data".repeat(16 << 10);
    let file = tempfile::NamedTempFile::new().unwrap();
    let writer = DiskWriter::qcow2(file.reopen().unwrap(), disk.len() as u64).unwrap();
    writer.write(0, &disk).unwrap();
    writer.finish(disk.len() as u64).unwrap();
    let qcow2 = std::fs::read(file.path()).unwrap();
    let size = qcow2.len();

    cluster.fails(
        0,
        "volume create v --image debian-13",
        "godwit image pull debian-13",
    );
    let sums = format!(
        "{}  debian-13-genericcloud-amd64.qcow2\n",
        hex(&SHA512, &qcow2)
    );
    let redirect = response("302 Found\r\nlocation: /moved", 0, b"");
    let partial = format!(
        "206 Partial Content\r\ncontent-range: bytes 2000-{}/{size}",
        size - 1
    );
    let (mirror, server) = serve(vec![
        ok(sums.as_bytes()),
        response("200 OK", size, &qcow2[..1000]),
        // A server may ignore the range.
        response("200 OK", size, &qcow2[..2000]),
        redirect.clone(),
        response(&partial, size - 2000, &qcow2[2000..]),
    ]);
    let settings = cluster.run(0, &format!("cluster settings --image-mirror {mirror}"));
    assert_eq!(settings["image_mirror"], mirror);
    let image = cluster.run(0, "image pull debian-13");
    assert_eq!(image["sha256"], hex(&SHA256, &disk));
    let requests = server.join().unwrap();
    assert!(
        requests[0].starts_with("GET /cloud.debian.org/images/cloud/trixie/latest/SHA512SUMS ")
    );
    assert!(
        requests[4].starts_with("GET /moved ") && requests[4].contains("bytes=2000-"),
        "{requests:?}"
    );
    cluster.fails(0, "image pull debian-13", "to get a newer one");

    let checksum = hex(&SHA256, &disk);
    for (responses, reason) in [
        (vec![ok(b"altered")], "checksum mismatch"),
        (
            vec![response("200 OK", 1 << 60, b"")],
            "not enough free space",
        ),
        (vec![response("404 Not Found", 0, b"")], "404 Not Found"),
        (vec![redirect; 11], "too many redirects"),
    ] {
        let (url, _) = serve(responses);
        cluster.fails(
            0,
            &format!("image pull {url}/bad.img --checksum {checksum}"),
            reason,
        );
        assert_eq!(
            cluster.images_on(0),
            [image["id"].as_str().unwrap()],
            "{reason}"
        );
    }
    cluster.fails(
        0,
        &format!("image pull {mirror}/bad.img"),
        "needs a checksum",
    );

    // Its conversion needs a temporary file, which the jail cannot create.
    let packed = zstd::encode_all(&qcow2[..], 1).unwrap();
    let (url, _) = serve(vec![ok(&packed)]);
    let pull = format!(
        "image pull {url}/packed.qcow2.zst --checksum {}",
        hex(&SHA256, &packed)
    );
    assert_eq!(cluster.run(0, &pull)["sha256"], hex(&SHA256, &disk));

    // A VHD header without a disk cannot be converted, so only an earlier check reports the quota.
    let mut vhd = [0_u8; 1024];
    vhd[..8].copy_from_slice(b"conectix");
    vhd[48..56].copy_from_slice(&(1_u64 << 30).to_be_bytes());
    let (url, _) = serve(vec![ok(&vhd)]);
    let checksum = hex(&SHA256, &vhd);
    cluster.run(0, "project create red --disk 2M");
    cluster.fails(
        0,
        &format!("image pull {url}/big.vhd --name red/big --checksum {checksum}"),
        "needs 1024 more",
    );
}
