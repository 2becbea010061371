//! Disk images, and volumes with content.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use hyper::body::Frame;
use serde_json::{Value, json};

use super::{Answer, World};

/// A body of some parts, which then ends, breaks off, stalls or goes on forever.
struct Parts {
    left: Vec<&'static [u8]>,
    then: End,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum End {
    Well,
    Broken,
    Never,
    Endless,
}

impl hyper::body::Body for Parts {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, std::io::Error>>> {
        if let Some(part) = self.left.pop() {
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(part)))));
        }
        match self.then {
            End::Well => Poll::Ready(None),
            End::Broken => Poll::Ready(Some(Err(std::io::ErrorKind::ConnectionReset.into()))),
            End::Never => Poll::Pending,
            End::Endless => Poll::Ready(Some(Ok(Frame::data(vec![b' '; 1024].into())))),
        }
    }
}

async fn import(world: &World, query: &str, body: Body) -> Answer {
    let request = Request::post(format!("/v1/images?{query}"))
        .header("content-type", "application/octet-stream");
    world.send(request.body(body).unwrap()).await
}

/// A body whose length is not told.
pub(super) fn parts(left: &[&'static [u8]], then: End) -> Body {
    Body::new(Parts {
        left: left.to_vec(),
        then,
    })
}

fn files(world: &World) -> usize {
    world.fake.files.lock().unwrap().len()
}

#[tokio::test]
async fn an_image_is_imported_listed_shown_and_deleted() {
    let world = World::new();
    let body = parts(&[b"ge", b"ima"], End::Well);
    let made = import(&world, "name=debian-13&size_bytes=5", body).await;
    assert_eq!(made.status, 201, "{made:?}");
    let made = made.ok();
    assert_eq!(made["object"]["size_bytes"], 5);
    assert_eq!(made["object"]["sha256"], "07".repeat(32));
    assert_eq!(made["object"]["home"]["name"], "a");
    let shown = world.get("/v1/images/debian-13").await.ok();
    assert_eq!(shown, made["object"]);
    let by_id = format!("/v1/images/{}", made["id"].as_str().unwrap());
    assert_eq!(world.get(&by_id).await.ok(), shown);
    let page = world.get("/v1/images").await.ok();
    assert_eq!(page["items"], json!([shown]));
    world.delete("/v1/images/debian-13").await.ok();
    world.get("/v1/images/debian-13").await.refused(404, 60);
    world.delete("/v1/images/debian-13").await.refused(404, 60);

    let query = "name=freebsd-14.3&size_bytes=5&startup=firmware";
    let made = import(&world, query, Body::from("image")).await.ok();
    assert_eq!(made["object"]["startup"], "firmware");
    assert!(shown.get("startup").is_none(), "{shown}");

    let large = Body::from(vec![0; 2 << 20]);
    let made = import(&world, "name=large&size_bytes=2097152", large).await;
    assert!(made.ok()["warnings"][0].is_string());
}

#[tokio::test]
async fn an_image_never_exists_without_its_boot_method() {
    let world = World::current();
    let before = world.fake.state().revision();
    let query = "name=freebsd&size_bytes=5&startup=firmware";
    let created = import(&world, query, Body::from("image")).await.ok();
    assert_eq!(created["object"]["startup"], "firmware");
    assert_eq!(world.fake.state().revision(), before.next());
}

#[tokio::test]
async fn an_image_that_does_not_arrive_whole_is_none() {
    let world = World::new();
    let query = "name=i&size_bytes=5";
    for (body, part) in [
        (parts(&[b"ima"], End::Well), "3 bytes"),
        (parts(&[b"images"], End::Well), "6 bytes"),
        (parts(&[b"ima"], End::Broken), "upload interrupted"),
        (parts(&[b"ima"], End::Never), "no data received for"),
        (Body::from("images"), "body is 6 bytes"),
        (Body::empty(), "body is 0 bytes"),
    ] {
        let refused = import(&world, query, body).await.refused(400, 65);
        refused.says(part);
    }
    for query in [
        "",
        "name=i",
        "name=I&size_bytes=5",
        "name=&size_bytes=5",
        "name=i&size_bytes=0",
        "name=i&size_bytes=5&x=1",
        "name=i&size_bytes=5&startup=bios",
    ] {
        let refused = import(&world, query, Body::from("image")).await;
        refused.refused(400, 65);
    }
    let request = Request::post(format!("/v1/images?{query}")).body(Body::from("image"));
    world.send(request.unwrap()).await.refused(415, 65);
    assert_eq!((files(&world), world.fake.state().images().len()), (0, 0));

    import(&world, query, Body::from("image")).await.ok();
    let again = import(&world, query, Body::from("image")).await;
    again.refused(409, 61);
    assert_eq!(files(&world), 1);
}

#[tokio::test]
async fn seed_fields_that_old_nodes_would_ignore_need_level_3() {
    let world = World::new();
    for seed in [
        json!({"network_config": "version: 2"}),
        json!({"provisioner": "talos"}),
    ] {
        let volume = json!({"name": "seed", "pool": "shared", "seed": seed});
        let answer = world.post("/v1/volumes", volume).await;
        answer.says("feature level 3");
    }
    assert_eq!(files(&world), 0);
}

#[tokio::test]
async fn a_caller_imports_one_image_at_a_time() {
    let world = World::new();
    let stalls = parts(&[b"ima"], End::Never);
    let second = async {
        // The first has begun by then.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        import(&world, "name=j&size_bytes=5", Body::from("image")).await
    };
    let (first, second) = tokio::join!(import(&world, "name=i&size_bytes=5", stalls), second);
    first.refused(400, 65);
    second.refused(503, 75).says("already");
    // The stalled one counts no more.
    let third = import(&world, "name=j&size_bytes=5", Body::from("image")).await;
    third.ok();
}

#[tokio::test]
async fn an_import_takes_as_long_as_it_needs_and_a_request_with_its_key_is_done_once() {
    let world = World::new().with_request_time(Duration::from_secs(2));
    let send = || {
        let request = Request::post("/v1/images?name=i&size_bytes=5")
            .header("content-type", "application/octet-stream")
            .header("idempotency-key", "k");
        world.send(request.body(Body::new(Slow(5))).unwrap())
    };
    let first = send().await.ok();
    let second = send().await.ok();
    assert_eq!(first["id"], second["id"]);
    assert_eq!(files(&world), 1);
}

/// A byte each half a second.
struct Slow(u8);

impl hyper::body::Body for Slow {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.0 == 0 {
            return Poll::Ready(None);
        }
        self.0 -= 1;
        std::thread::sleep(Duration::from_millis(500));
        context.waker().wake_by_ref();
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"x")))))
    }
}

#[tokio::test]
async fn a_volume_gets_the_content_of_an_image_and_at_least_its_size() {
    let world = World::new();
    let made = import(&world, "name=i&size_bytes=700", Body::from(vec![1; 700])).await;
    made.ok();
    let volume = |name: &str, more: Value| {
        let mut volume = json!({"name": name, "pool": "shared", "image": "i"});
        let more = more.as_object().unwrap().clone();
        volume.as_object_mut().unwrap().extend(more);
        volume
    };
    for (name, more, size) in [
        ("same", json!({}), 1024),
        ("larger", json!({"size_bytes": 1 << 20}), 1 << 20),
        ("here", json!({"pool": "local"}), 1024),
        ("there", json!({"pool": "local", "node": "b"}), 1024),
    ] {
        let made = world.create("volumes", volume(name, more)).await;
        assert_eq!(made["object"]["size_bytes"], size, "{name}");
        let node = made["object"]["node"]["name"].as_str();
        let wanted = [("here", "a"), ("there", "b")];
        let wanted = wanted.iter().find(|(volume, _)| *volume == name);
        assert_eq!(node, wanted.map(|(_, node)| *node), "{name}");
    }
    assert_eq!(files(&world), 5);
    let before = world.fake.state().revision();
    for (more, status, code, part) in [
        (json!({"size_bytes": 512}), 400, 65, "at least 1024 bytes"),
        (json!({"size_bytes": 1025}), 400, 65, "multiple of 512"),
        (json!({"image": "j"}), 404, 60, "image"),
        (json!({"pool": "moon"}), 404, 60, "pool"),
        (json!({"node": "a"}), 400, 65, "shared"),
        (json!({"name": "same"}), 409, 61, "already used"),
        (json!({"seed": {}}), 400, 65, "mutually exclusive"),
    ] {
        let refused = world.post("/v1/volumes", volume("v", more)).await;
        refused.refused(status, code).says(part);
    }
    assert_eq!((files(&world), world.fake.state().revision()), (5, before));
}

#[tokio::test]
async fn secrets_of_a_seed_are_in_its_volume_alone() {
    let world = World::new();
    let seed = json!({
        "hostname": "web", "ssh_keys": ["ssh-ed25519 hidden eve"], "password": "hidden",
        "user_data": "#cloud-config\n# hidden",
    });
    let volume = json!({"name": "seed", "pool": "shared", "seed": seed});
    let mut retry = volume.clone();
    let made = world.post_with_key("/v1/volumes", volume, Some("k")).await;
    let made = made.ok();
    assert_eq!(made["object"]["size_bytes"], 1 << 20);
    // Nothing that the cluster keeps depends on the password, not even the request's digest.
    retry["seed"]["password"] = json!("guess");
    let repeated = world.post_with_key("/v1/volumes", retry, Some("k")).await;
    assert_eq!(repeated.ok()["object"]["id"], made["object"]["id"]);
    assert!(!made.to_string().contains("hidden"));
    let state = world.fake.state().snapshot().unwrap().concat();
    assert!(!state.windows(6).any(|bytes| bytes == b"hidden"));
    let sized = json!({"name": "v", "pool": "shared", "size_bytes": 512, "seed": {}});
    world.post("/v1/volumes", sized).await.refused(400, 65);
}

#[tokio::test]
async fn a_member_pulls_only_catalog_names_and_sees_only_the_pulls_of_its_project() {
    const PULLS: &str = "/v1/image-pulls";
    let world = World::with_teams().await;
    let member = world.member("admin").await;
    // The fake cluster downloads nothing.
    let url = "http://127.0.0.1/disk.img?secret";
    let by_url = json!({"source": url, "name": "disk", "checksum": "00"});
    for request in [
        by_url.clone(),
        json!({"source": url, "name": "disk"}),
        json!({"source": "debian-13", "checksum": url}),
    ] {
        member.post(PULLS, request).await.refused(403, 82);
    }
    let foreign = world.post(PULLS, by_url).await.ok();
    assert_eq!(foreign["source"], "disk.img");
    let by_name = json!({"source": "debian-13"});
    let own = member.post(PULLS, by_name.clone()).await.ok();
    assert_eq!(member.post(PULLS, by_name).await.ok(), own);
    assert_eq!(member.get(PULLS).await.ok()["items"], json!([own]));
    let path = |pull: &Value| format!("{PULLS}/{}", pull["id"].as_str().unwrap());
    member.delete(&path(&foreign)).await.refused(404, 60);
    member.delete(&path(&own)).await.ok();
}

#[tokio::test]
async fn the_members_of_one_project_cannot_take_all_pull_slots() {
    const PULLS: &str = "/v1/image-pulls";
    let world = World::with_teams().await;
    let member = world.member("admin").await;
    let pull = |name: &str| json!({"source": "debian-13", "name": name});
    world.post(PULLS, pull("other")).await.ok();
    // Following a running pull takes no slot.
    for name in ["red/a", "red/b", "red/a"] {
        member.post(PULLS, pull(name)).await.ok();
    }
    assert_eq!(member.post(PULLS, pull("red/c")).await.code(), 75);
    world.post(PULLS, pull("red/c")).await.ok();
    assert_eq!(world.post(PULLS, pull("fifth")).await.code(), 75);
}
