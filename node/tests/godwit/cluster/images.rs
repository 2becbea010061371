//! Disk images, and volumes that are made from them.

use std::fs;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use ring::digest::SHA256;

use super::Cluster;
use super::image_pulls::hex;
use crate::support::names;

impl Cluster {
    /// The names of the files in a node's image store, without the digests of the images that it has.
    pub(super) fn images_on(&self, index: usize) -> Vec<String> {
        let all = names(&self.nodes[index].dir.join("disk-images"));
        let is_digests = |name: &str| all.iter().any(|image| name == format!("{image}.digests"));
        all.iter()
            .filter(|name| *name != ".scrubbed" && !is_digests(name))
            .cloned()
            .collect()
    }
}

#[test]
fn an_image_is_there_for_every_node_and_goes_when_it_is_deleted() {
    let cluster = Cluster::of(3);
    let pool = cluster.create_pool("disks", "local");
    let mut disk = vec![0; (5 << 20) + 700];
    disk[..9].copy_from_slice(b"the begin");
    disk[4 << 20..].fill(7);
    let file = cluster.lab.dir().join("debian-13-genericcloud-amd64.raw");
    fs::write(&file, &disk).unwrap();

    let import = format!("image import {}", file.display());
    let made = cluster.run(0, &import);
    assert_eq!(made["object"]["name"], "debian-13");
    assert_eq!(made["object"]["sha256"], hex(&SHA256, &disk));
    assert_eq!(made["object"]["home"]["name"], "a");
    cluster.refused(1, &import, 61);
    let listed = cluster.run(2, "image list");
    assert_eq!(listed["items"][0], made["object"]);

    // A volume of each node, larger than the image on one of them.
    let from = "--pool disks --image debian-13";
    for (name, node, more, size) in [
        ("one", "b", "--size 16M", 16 << 20),
        ("two", "c", "", disk.len().next_multiple_of(512)),
    ] {
        let words = format!("volume create {name} {from} --node {node} {more}");
        let made = cluster.run(0, &words);
        assert_eq!(made["object"]["node"]["name"], node);
        let volume = fs::read(pool.join(made["id"].as_str().unwrap())).unwrap();
        assert_eq!(volume.len(), size);
        assert!(volume[..disk.len()] == disk && volume[disk.len()..].iter().all(|b| *b == 0));
    }
    let id = made["id"].as_str().unwrap();
    for index in 0..3 {
        assert_eq!(cluster.images_on(index), [id]);
    }

    // What is refused leaves nothing.
    for (name, more, code) in [
        ("one", "--image debian-13", 61),
        ("three", "--image debian-14", 60),
        ("three", "--image debian-13 --size 1M", 65),
        ("Three", "--image debian-13", 65),
    ] {
        let words = format!("volume create {name} --pool disks {more}");
        cluster.refused(1, &words, code);
    }
    // Two volumes and the mark.
    assert_eq!(names(&pool).len(), 3);

    cluster.run(1, "image delete debian-13");
    cluster.until("the copies are gone", |cluster| {
        (0..3).all(|index| cluster.images_on(index).is_empty())
    });
    assert_eq!(names(&pool).len(), 3);
}

#[test]
fn an_import_that_breaks_off_leaves_nothing_and_another_one_is_refused_meanwhile() {
    let cluster = Cluster::of(1);
    let file = cluster.lab.dir().join("disk.raw");
    fs::write(&file, vec![7; 1 << 20]).unwrap();
    let import = format!("image import {}", file.display());
    let mut client = UnixStream::connect(cluster.socket(0)).unwrap();
    let head = "POST /v1/images?name=half&size_bytes=2000000 HTTP/1.1\r\nhost: godwit\r\nconnection: close\r\n\
                content-type: application/octet-stream\r\ncontent-length: 2000000\r\n\r\n";
    client.write_all(head.as_bytes()).unwrap();
    client.write_all(&[7; 100_000]).unwrap();
    cluster.until("the import has begun", |cluster| {
        !cluster.images_on(0).is_empty()
    });
    cluster.refuses(0, &import, 75, "already");
    // The file is deleted before the request ends, and only then can the next import begin.
    client.shutdown(Shutdown::Write).unwrap();
    let _ = client.read_to_end(&mut Vec::new());
    cluster.until("it is gone", |cluster| cluster.images_on(0).is_empty());
    cluster.run(0, &import);

    // A longer body than was told is another request, and not one that can be read.
    let mut client = UnixStream::connect(cluster.socket(0)).unwrap();
    let head = head.replace("content-length: 2000000", "content-length: 5");
    client.write_all(head.as_bytes()).unwrap();
    client.write_all(b"image").unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");

    let url = "https://example.org/ubuntu-24.04-server-cloudimg-amd64.img?a=1&b=2";
    let refused = cluster.refused(0, &format!("image import {url}"), 2);
    let wanted = format!("godwit image pull '{url}' --name ubuntu-24.04");
    assert!(refused.contains(&wanted), "{refused}");
    assert_eq!(cluster.images_on(0).len(), 1);

    let store = cluster.nodes[0].dir.join("disk-images");
    fs::remove_file(store.join(&cluster.images_on(0)[0])).unwrap();
    let fix = format!("start node {},", cluster.lab.names()[0]);
    cluster.fails(0, "volume create v --image disk", &fix);
}
