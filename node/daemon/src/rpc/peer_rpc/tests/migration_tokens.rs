//! Tests from whom the source of a migration accepts its token.

use godwit_control_plane::workload::Workload;
use godwit_proto::cluster::{
    FailoverPolicy, GuestCommand, GuestReport, Labels, MigrationCommand, MigrationReason,
    ObservedState,
};
use godwit_proto::migrate::Terms;

use super::*;

/// What the log has instead of the token.
const PLACEHOLDER: &str = "withheld";

/// Records a VM that runs on node 1, and a migration of it to `target`.
async fn prepare_migration(one: &TestNode, target: NodeId) -> MigrationId {
    let mut new = Workload::new(fixtures::size(0, 1, 1), 1).guest();
    new.template.volumes.clear();
    new.template.networks.clear();
    new.template.node_selector = Labels::none();
    new.template.cpu = godwit_proto::cluster::CpuChoice::Cluster;
    new.failover = FailoverPolicy::Never;
    let (guest, node) = (new.id, id(1));
    let start = GuestCommand::Start {
        guest,
        node,
        expected: None,
        use_reserve: false,
    };
    for command in [GuestCommand::Create(Box::new(new)), start] {
        one.commit(Command::Guest(command)).await;
    }
    let running = one.node.replica.with_state(|state| {
        let found = state.guest(guest).unwrap();
        GuestReport {
            guest,
            node,
            epoch: found.ownership.highest,
            state: ObservedState::Running,
            generation: found.meta.generation,
            note: None,
        }
    });
    one.commit(Command::Guest(GuestCommand::Report(running)))
        .await;
    let migration = MigrationId::from_bytes([1; 16]);
    let prepare = MigrationCommand::Prepare {
        migration,
        guest,
        target,
        reason: MigrationReason::Asked,
        terms: Terms::default(),
        expected: None,
    };
    one.commit(Command::Migration(prepare)).await;
    migration
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migrations_source_accepts_the_token_only_from_its_target() {
    let authority = Authority::generate().unwrap();
    let one = TestNode::alone(&authority).await;
    one.commit(join(1, &one.here.address)).await;
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut callers = Vec::new();
    for number in [2, 3, Who::Worker as u8] {
        let credentials = Credentials::first(id(number), &authority).unwrap();
        let peers = Peers::bind(any, &credentials).unwrap();
        let address = peers.address().unwrap().to_string();
        one.commit(join(number, &address)).await;
        callers.push(peers);
    }
    for node in [id(1), id(2)] {
        one.commit(Command::Node(NodeCommand::GrantLease { node }))
            .await;
    }
    let migration = prepare_migration(&one, id(2)).await;
    let send = async |peers: &Peers, token: &str| {
        let request = PeerRequest::MigrationToken(Box::new((migration, token.to_owned())));
        peers.call(&one.here, &request, LONG).await.unwrap()
    };
    let tokens = &one.node.peer_rpc.agent.tokens;

    // Other nodes can neither be the first to send one, nor replace the target's.
    for kept in [PLACEHOLDER, "of the target"] {
        for other in &callers[1..] {
            let response = send(other, "of another node").await;
            let PeerResponse::Error(error) = response else {
                panic!("{response:?}");
            };
            assert_eq!(error.code(), ErrorCode::NotFound, "{error}");
            assert_eq!(tokens.resolve(migration, PLACEHOLDER.into()), kept);
        }
        assert_eq!(send(&callers[0], "of the target").await, PeerResponse::Done);
    }
}
