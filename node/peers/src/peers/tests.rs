use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{GuestId, NodeId};
use godwit_proto::peer::{JoinRequest, Joined, Peer, PeerRequest, PeerResponse};
use godwit_proto::process::ConsoleKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::trust::RECHECK_INTERVAL;
use super::{BoxFuture, Handler, PeerServer, Peers, Reply, join};
use crate::identity::{Authority, ClientIdentity, Credentials, IssuedTokens, JoinToken, KeyPair};

const LONG: Duration = Duration::from_secs(20);
const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
const CONSOLE: PeerRequest = PeerRequest::Console {
    guest: GuestId::from_bytes([1; 16]),
    which: ConsoleKind::Serial,
};

fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

/// A node that is known not to be a member.
const UNKNOWN: NodeId = NodeId::from_bytes([66; 16]);

/// Admits any machine, echoes Raft messages, and records each request and its sender.
struct Echo {
    authority: Authority,
    asked: Mutex<Vec<Option<NodeId>>>,
}

impl Handler for Echo {
    fn handle(
        self: Arc<Self>,
        from: Option<NodeId>,
        request: PeerRequest,
    ) -> BoxFuture<'static, Reply> {
        Box::pin(async move {
            self.asked.lock().unwrap().push(from);
            match request {
                PeerRequest::Raft(bytes) => PeerResponse::Raft(bytes).into(),
                PeerRequest::Console { .. } => {
                    let (here, mut there) = tokio::io::duplex(64);
                    tokio::spawn(async move {
                        let mut bytes = [0; 5];
                        if there.read_exact(&mut bytes).await.is_ok() {
                            there.write_all(&bytes).await.unwrap();
                        }
                    });
                    Reply::Stream(Box::new(here))
                }
                PeerRequest::Join(request) => {
                    let certificate = self.authority.admit(id(9), &request.public_key).unwrap();
                    PeerResponse::Joined(Joined {
                        node: id(9),
                        authority: self.authority.certificate().to_vec(),
                        certificate,
                        peers: Vec::new(),
                        witness: false,
                        issuer: None,
                    })
                    .into()
                }
                PeerRequest::ReadRevision => std::future::pending().await,
                _ => PeerResponse::Done.into(),
            }
        })
    }

    fn knows(&self, peer: NodeId) -> bool {
        peer != UNKNOWN
    }
}

struct Node {
    peers: Peers,
    echo: Arc<Echo>,
    here: Peer,
    _server: PeerServer,
}

fn node(number: u8, authority: Authority) -> Node {
    let credentials = Credentials::first(id(number), &authority).unwrap();
    node_at(ANY_PORT, &credentials, authority)
}

fn node_at(address: SocketAddr, credentials: &Credentials, authority: Authority) -> Node {
    let number = credentials.node.as_bytes()[0];
    let peers = Peers::bind(address, credentials).unwrap();
    let echo = Arc::new(Echo {
        authority,
        asked: Mutex::default(),
    });
    let server = peers.serve(echo.clone());
    let here = Peer {
        id: id(number),
        address: peers.address().unwrap().to_string(),
    };
    Node {
        peers,
        echo,
        here,
        _server: server,
    }
}

fn same(authority: &Authority) -> Authority {
    Authority::from_sent(authority.certificate(), &authority.key().to_der()).unwrap()
}

/// The nodes 1 and 2 of a new cluster.
fn pair() -> (Node, Node) {
    let authority = Authority::generate().unwrap();
    (node(1, same(&authority)), node(2, authority))
}

fn at_wrong_address(peer: &Peer) -> Peer {
    Peer {
        id: peer.id,
        address: "127.0.0.1:1".into(),
    }
}

fn join_request(secret: [u8; 16], key: &KeyPair) -> JoinRequest {
    JoinRequest {
        secret,
        public_key: key.public().to_vec(),
        program: "0.1.0".into(),
        name: "node".into(),
        level: None,
        witness: false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_comes_with_the_proven_id_of_who_asks() {
    let (one, two) = pair();
    for bytes in [vec![], vec![7; 3 << 20]] {
        let request = PeerRequest::Raft(bytes.clone());
        let answer = one.peers.call(&two.here, &request, LONG).await.unwrap();
        assert_eq!(answer, PeerResponse::Raft(bytes));
    }
    assert_eq!(*two.echo.asked.lock().unwrap(), [Some(id(1)); 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_keeps_open_streams_and_ends_requests_with_the_old_certificate() {
    let authority = Authority::generate().unwrap();
    let first = Credentials::first(id(1), &authority).unwrap();
    let one = node_at(ANY_PORT, &first, same(&authority));
    let copy = Peers::bind(ANY_PORT, &first).unwrap();
    let two = node(2, same(&authority));
    let is_served = async |peers: &Peers| match peers
        .call(&two.here, &PeerRequest::Wake, LONG)
        .await
        .unwrap()
    {
        PeerResponse::Error(error) if error.to_string().contains("superseded") => false,
        response => {
            assert_eq!(response, PeerResponse::Done);
            true
        }
    };
    assert!(is_served(&copy).await);
    let mut stream = one.peers.stream(&two.here, &CONSOLE, LONG).await.unwrap();
    let [renewed, unreported] = [(); 2].map(|()| {
        let key = KeyPair::generate().unwrap();
        let certificate = authority.renew(id(1), key.public(), 1).unwrap();
        first
            .certificates
            .renewed(id(1), authority.certificate(), &certificate, &key)
            .unwrap()
    });
    one.peers.set_certificates(&renewed).unwrap();
    assert!(is_served(&one.peers).await, "before the log has it");
    two.peers
        .set_generations([(id(1), (1, renewed.digest()))].into());
    assert!(is_served(&one.peers).await);
    assert!(!is_served(&copy).await, "on a connection from before");
    let other = Peers::bind(ANY_PORT, &first).unwrap();
    other.set_certificates(&unreported).unwrap();
    assert!(
        !is_served(&other).await,
        "another certificate of the same generation"
    );
    let mut echoed = [0; 5];
    stream.write_all(b"hello").await.unwrap();
    stream.read_exact(&mut echoed).await.unwrap();
    assert_eq!(&echoed, b"hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_certificate_is_rejected_once_its_ca_is_replaced() {
    let [old, new] = [(); 2].map(|()| Authority::generate().unwrap());
    let cas = [&old, &new].map(|ca| ca.certificate().to_vec());
    // All trust both CAs, so that only node 2 has a reason to reject a peer.
    let prepared = |number| {
        let mut credentials = Credentials::first(id(number), &old).unwrap();
        credentials.certificates = credentials.certificates.trusting(cas.to_vec()).unwrap();
        credentials
    };
    let renewed = |credentials: &Credentials| {
        let (node, key) = (credentials.node, KeyPair::generate().unwrap());
        let certificate = new.renew(node, key.public(), 1).unwrap();
        let own = &credentials.certificates;
        own.renewed(node, new.certificate(), &certificate, &key)
            .unwrap()
    };
    let (first, second) = (prepared(1), prepared(2));
    let one = node_at(ANY_PORT, &first, same(&old));
    let two = node_at(ANY_PORT, &second, same(&old));
    let switched = renewed(&second);
    two.peers.set_certificates(&switched).unwrap();
    let wake = PeerRequest::Wake;
    let accepted = one.peers.call(&two.here, &wake, LONG).await;
    assert_eq!(accepted.unwrap(), PeerResponse::Done);
    two.peers.call_there(&one.here, &wake, LONG).await.unwrap();

    let finished = switched.trusting(cas[1..].to_vec()).unwrap();
    two.peers.set_certificates(&finished).unwrap();
    let on_old_connection = one.peers.call(&two.here, &wake, LONG).await.unwrap();
    let PeerResponse::Error(error) = on_old_connection else {
        panic!("{on_old_connection:?}");
    };
    assert_eq!(error.code(), ErrorCode::CertificateInvalid);
    let restarted = Peers::bind(ANY_PORT, &first).unwrap();
    for rejected in [
        restarted.call(&two.here, &wake, LONG).await,
        two.peers.call_there(&one.here, &wake, LONG).await,
    ] {
        let error = rejected.unwrap_err().to_string();
        assert!(error.contains("certificate"), "{error}");
    }
    for node in [&one, &two] {
        assert_eq!(node.echo.asked.lock().unwrap().len(), 1);
    }

    one.peers.set_certificates(&renewed(&first)).unwrap();
    let accepted = one.peers.call(&two.here, &wake, LONG).await;
    assert_eq!(accepted.unwrap(), PeerResponse::Done);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_with_a_superseded_certificate_ends_within_an_hour() {
    // It ends at the second check.
    assert!(RECHECK_INTERVAL * 2 <= Duration::from_secs(3600));
    let interval = Duration::from_millis(50);
    let authority = Authority::generate().unwrap();
    let two = node(2, same(&authority));
    two.peers.set_recheck_interval(interval);
    // A new member can open a stream before this node has heard of it.
    for caller in [id(1), UNKNOWN] {
        let credentials = Credentials::first(caller, &authority).unwrap();
        let peers = Peers::bind(ANY_PORT, &credentials).unwrap();
        let mut stream = peers.stream(&two.here, &CONSOLE, LONG).await.unwrap();
        let mut byte = [0];
        let early = tokio::time::timeout(interval * 5, stream.read(&mut byte)).await;
        assert!(early.is_err(), "{caller} is still current: {early:?}");

        two.peers.set_generations([(caller, (1, [0; 32]))].into());
        let ended = tokio::time::timeout(LONG, stream.read(&mut byte)).await;
        let ended = format!("{ended:?}");
        assert!(
            ended.contains("superseded certificate"),
            "{caller}: {ended}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_called_is_asked_on_its_own_connection() {
    let (one, two) = pair();
    let request = PeerRequest::Raft(vec![1]);
    one.peers.call(&two.here, &request, LONG).await.unwrap();
    let nowhere = at_wrong_address(&one.here);
    two.peers.call(&nowhere, &request, LONG).await.unwrap();
    assert_eq!(*one.echo.asked.lock().unwrap(), [Some(id(2))]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_a_node_opened_before_it_served_is_served_too() {
    let authority = Authority::generate().unwrap();
    let credentials = Credentials::first(id(1), &authority).unwrap();
    let starting = Peers::bind(ANY_PORT, &credentials).unwrap();
    let (echo, two) = (node(3, same(&authority)).echo, node(2, authority));
    let request = PeerRequest::Raft(vec![1]);
    starting.call(&two.here, &request, LONG).await.unwrap();

    let _server = starting.serve(echo.clone());
    let one = Peer {
        id: id(1),
        address: starting.address().unwrap().to_string(),
    };
    two.peers.call(&one, &request, LONG).await.unwrap();
    assert_eq!(*echo.asked.lock().unwrap(), [Some(id(2))]);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_asked_of_a_node_at_its_address_goes_over_no_connection_that_it_made() {
    let (one, two) = pair();
    let request = PeerRequest::Raft(vec![1]);
    one.peers.call(&two.here, &request, LONG).await.unwrap();
    let nowhere = at_wrong_address(&one.here);
    let soon = Duration::from_millis(300);
    let lost = two.peers.call_there(&nowhere, &request, soon).await;
    assert!(lost.unwrap_err().unsent);
    // The connection that the other node made still exists.
    two.peers.call(&nowhere, &request, LONG).await.unwrap();
    two.peers
        .call_there(&one.here, &request, LONG)
        .await
        .unwrap();
    assert_eq!(*one.echo.asked.lock().unwrap(), [Some(id(2)); 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_not_known_to_be_a_member_has_one_request_under_way() {
    let authority = Authority::generate().unwrap();
    let one = node(1, same(&authority));
    let unknown = node(UNKNOWN.as_bytes()[0], same(&authority));
    let known = node(2, authority);
    let soon = Duration::from_millis(500);
    for (peers, goes_on) in [(&unknown.peers, false), (&known.peers, true)] {
        let asked = async {
            // It would be answered once there is a majority, which never happens here.
            let silent = peers.call(&one.here, &PeerRequest::ReadRevision, LONG);
            let received = || one.echo.asked.lock().unwrap().len();
            let before = received();
            let other = async {
                while received() == before {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                let timeout = if goes_on { LONG } else { soon };
                peers.call(&one.here, &PeerRequest::Wake, timeout).await
            };
            tokio::select! {
                ended = silent => panic!("the first request ended first: {ended:?}"),
                response = other => response,
            }
        };
        assert_eq!(asked.await.is_ok(), goes_on);
        // A request that the peer has given up no longer counts.
        peers
            .call(&one.here, &PeerRequest::Raft(vec![7; 3 << 20]), LONG)
            .await
            .unwrap();
    }
}

#[test]
fn who_talks_on_to_a_node_that_was_killed_is_told_by_the_one_in_its_place() {
    let [here, again] = [(); 2].map(|()| tokio::runtime::Runtime::new().unwrap());
    // With a second worker, a connection that one drops at the shutdown could still be closed properly by the other.
    let killed = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let authority = Authority::generate().unwrap();
    let credentials = Credentials::first(id(2), &authority).unwrap();
    let one = here.block_on(async { node(1, same(&authority)) });
    let two = killed.block_on(async { node_at(ANY_PORT, &credentials, same(&authority)) });
    let (there, address) = (two.here.clone(), two.peers.address().unwrap());
    let request = PeerRequest::Raft(vec![1]);
    let call = || one.peers.call(&there, &request, LONG);
    here.block_on(call()).unwrap();

    // The killed node sends nothing more, not even to close its connections.
    killed.shutdown_timeout(LONG);
    drop(two);
    // The call begins first, because a late acknowledgment would also get the reset, and the call a new connection.
    let mut unanswered = Box::pin(call());
    let begun =
        here.block_on(async { tokio::time::timeout(Duration::ZERO, &mut unanswered).await });
    assert!(begun.is_err(), "{begun:?}");
    let two = again.block_on(async { node_at(address, &credentials, authority) });
    let lost = here.block_on(unanswered).unwrap_err().to_string();
    assert!(lost.contains("reset by peer"), "{lost}");
    here.block_on(call()).unwrap();
    assert_eq!(*two.echo.asked.lock().unwrap(), [Some(id(1))]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_another_cluster_or_under_another_id_is_not_talked_to() {
    let authority = Authority::generate().unwrap();
    let one = node(1, same(&authority));
    let stranger = node(2, Authority::generate().unwrap());
    let request = PeerRequest::Raft(vec![1]);
    let refused = one.peers.call(&stranger.here, &request, LONG).await;
    assert!(refused.unwrap_err().to_string().contains("certificate"));
    let refused = stranger.peers.call(&one.here, &request, LONG).await;
    refused.unwrap_err();
    // The node that listens there is not the one that was meant.
    let two = node(2, authority);
    let other = Peer {
        id: id(3),
        ..two.here.clone()
    };
    let refused = one.peers.call(&other, &request, LONG).await;
    assert!(refused.unwrap_err().to_string().contains("certificate"));
    assert!(two.echo.asked.lock().unwrap().is_empty());
    assert!(one.echo.asked.lock().unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_no_certificate_can_join_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate().unwrap();
    let one = node(1, same(&authority));
    let issued = IssuedTokens::open(dir.path()).unwrap();
    let silent = std::net::UdpSocket::bind(ANY_PORT).unwrap();
    let addresses = vec![
        silent.local_addr().unwrap().to_string(),
        one.here.address.clone(),
    ];
    let token = issued.issue(id(1), authority.certificate(), LONG, addresses);
    let token = token.unwrap();
    let key = KeyPair::generate().unwrap();
    let request = join_request(token.secret, &key);
    let joined = join(&token, request.clone()).await.unwrap();
    assert_eq!(joined.node, id(9));
    // With these credentials the machine is a node.
    let credentials = Credentials::joined(joined, key);
    let nine = Peers::bind(ANY_PORT, &credentials).unwrap();
    let ask = PeerRequest::Raft(vec![2]);
    nine.call(&one.here, &ask, LONG).await.unwrap();
    assert_eq!(*one.echo.asked.lock().unwrap(), [None, Some(id(9))]);
    // Any other node with a certificate of the cluster, such as a removed one, does not get the secret.
    let two = node(2, same(&authority));
    let redirected = JoinToken {
        addresses: vec![two.here.address.clone()],
        ..token.clone()
    };
    let error = join(&redirected, request.clone()).await.unwrap_err();
    assert!(error.to_string().contains("did not issue"), "{error}");
    assert!(two.echo.asked.lock().unwrap().is_empty());
    // With another authority's hash, the client rejects the server.
    let wrong = JoinToken {
        authority: [0; 32],
        addresses: vec![one.here.address.clone()],
        ..token
    };
    let error = join(&wrong, request).await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::NoQuorum, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_without_a_certificate_hold_little_and_the_oldest_makes_room() {
    use godwit_proto::frame::{FrameKind, encode};
    use godwit_proto::peer::{MAX_MESSAGE_BYTES, VERSIONS};
    let authority = Authority::generate().unwrap();
    let hash = ring::digest::digest(&ring::digest::SHA256, authority.certificate());
    let config = super::tls::joiner(hash.as_ref().try_into().unwrap()).unwrap();
    let one = node(1, authority);
    let there = one.here.address.parse().unwrap();
    let endpoint = quinn::Endpoint::client(ANY_PORT).unwrap();
    let connect = async || {
        let connecting = endpoint.connect_with(config.clone(), there, "node.godwit");
        connecting.unwrap().await.unwrap()
    };
    let first = connect().await;
    // The peer gets one stream, with a small window.
    let (mut send, _receive) = first.open_bi().await.unwrap();
    let long = encode(
        FrameKind::PeerRequest,
        VERSIONS.newest(),
        &vec![0; 4 << 20],
        MAX_MESSAGE_BYTES,
    );
    let written =
        tokio::time::timeout(Duration::from_secs(2), send.write_all(&long.unwrap())).await;
    assert!(!matches!(written, Ok(Ok(()))), "it took all of it");
    let mut others = Vec::new();
    for _ in 0..20 {
        others.push(connect().await);
    }
    tokio::time::timeout(LONG, first.closed()).await.unwrap();
    let mut open = 0;
    for other in &others {
        open += usize::from(other.close_reason().is_none());
    }
    assert!(open < others.len(), "{open} are open");
    // The newest connection is answered.
    let newest = others.last().unwrap();
    let (mut send, mut receive) = newest.open_bi().await.unwrap();
    super::wire::send_request(&mut send, &PeerRequest::Wake)
        .await
        .unwrap();
    super::wire::receive_response(&mut receive).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_talk_by_version_six_of_the_internet_protocol_as_well() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::generate().unwrap();
    let any = SocketAddr::from((Ipv6Addr::LOCALHOST, 0));
    if std::net::UdpSocket::bind(any).is_err() {
        return godwit_testkit::skipped!("this host has no ::1");
    }
    let credentials = Credentials::first(id(1), &authority).unwrap();
    let one = node_at(any, &credentials, same(&authority));
    let issued = IssuedTokens::open(dir.path()).unwrap();
    let addresses = vec![one.here.address.clone()];
    let token = issued.issue(id(1), authority.certificate(), LONG, addresses);
    let token = token.unwrap().to_text().parse().unwrap();
    let key = KeyPair::generate().unwrap();
    let request = join_request([0; 16], &key);
    let credentials = Credentials::joined(join(&token, request).await.unwrap(), key);
    let nine = Peers::bind(any, &credentials).unwrap();
    let ask = PeerRequest::Raft(vec![2]);
    nine.call(&one.here, &ask, LONG).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_does_not_answer_or_is_gone_is_given_up_in_time() {
    let (one, two) = pair();
    // The handshake may take longer than the short timeout.
    one.peers
        .call(&two.here, &PeerRequest::Wake, LONG)
        .await
        .unwrap();
    let soon = Duration::from_millis(100);
    let silent = one.peers.call(&two.here, &PeerRequest::ReadRevision, soon);
    assert!(!silent.await.unwrap_err().unsent);
    let here = two.here.clone();
    drop(two);
    let request = PeerRequest::Raft(vec![1]);
    one.peers.call(&here, &request, LONG).await.unwrap_err();
    let nobody = at_wrong_address(&here);
    let error = one.peers.call(&nobody, &request, soon).await.unwrap_err();
    assert!(error.unsent, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_carries_raw_bytes_after_the_answer() {
    let (one, two) = pair();
    let mut stream = one.peers.stream(&two.here, &CONSOLE, LONG).await.unwrap();
    stream.write_all(b"hello").await.unwrap();
    let mut bytes = [0; 5];
    stream.read_exact(&mut bytes).await.unwrap();
    assert_eq!(&bytes, b"hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_the_api_is_no_node_and_not_even_a_stranger() {
    let authority = Authority::generate().unwrap();
    let client = ClientIdentity::issue(&authority, "eve", LONG).unwrap();
    let one = node(1, authority);
    let eve = Peers::bind(ANY_PORT, &client.pose_as(id(9))).unwrap();
    let join = PeerRequest::Join(join_request([0; 16], &KeyPair::generate().unwrap()));
    for request in [join, PeerRequest::Raft(vec![1])] {
        let refused = eve.call(&one.here, &request, LONG).await.unwrap_err();
        assert!(refused.to_string().contains("certificate"), "{refused}");
    }
    assert!(one.echo.asked.lock().unwrap().is_empty());
    // No node connects to it as a node either.
    let _server = eve.serve(one.echo.clone());
    let there = Peer {
        id: id(9),
        address: eve.address().unwrap().to_string(),
    };
    let refused = one.peers.call(&there, &PeerRequest::Wake, LONG).await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("certificate"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_of_another_version_is_refused_with_both_versions_named() {
    use godwit_proto::frame::{FrameKind, encode};
    use godwit_proto::peer::{MAX_MESSAGE_BYTES, VERSIONS};
    let authority = Authority::generate().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let issued = IssuedTokens::open(dir.path()).unwrap();
    let token = issued.issue(id(1), authority.certificate(), LONG, Vec::new());
    let one = node(1, authority);
    let endpoint = quinn::Endpoint::client(ANY_PORT).unwrap();
    let config = super::tls::joiner(token.unwrap().authority).unwrap();
    let there = one.here.address.parse().unwrap();
    let connecting = endpoint.connect_with(config, there, "node.godwit");
    let connection = connecting.unwrap().await.unwrap();
    let ours = VERSIONS.newest();
    for version in [ours + 1, ours + 40, u16::MAX, 0] {
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        // A newer version also sends frames.
        let frame = encode(FrameKind::PeerRequest, version, b"new", MAX_MESSAGE_BYTES);
        send.write_all(&frame.unwrap()).await.unwrap();
        let answer = super::wire::receive_response(&mut receive).await.unwrap();
        let PeerResponse::Error(error) = answer.0 else {
            panic!("{answer:?}");
        };
        assert_eq!(error.code(), ErrorCode::PeerProtocol);
        let text = error.to_string();
        let names_both = text.contains(&format!("version {version} "))
            && text.contains(&format!("supports {VERSIONS}"));
        assert!(names_both, "{text}");
    }
    assert!(one.echo.asked.lock().unwrap().is_empty());
}
