//! The feature level of real clusters. `upgrade.rs` has the tests that need the binary of a released version.

use godwit_peers::identity::{JoinToken, KeyPair};
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::codes::ErrorCode;
use godwit_proto::peer::JoinRequest;

use super::Cluster;

impl Cluster {
    pub(super) fn has_current_level(&self, ask: usize) -> bool {
        self.status(ask)["feature_level"] == FeatureLevel::SUPPORTED.0
    }
}

#[test]
fn a_new_cluster_has_the_current_level_and_tells_an_older_host_why_it_cannot_join() {
    let cluster = Cluster::of(1);
    assert!(cluster.has_current_level(0));
    let token: JoinToken = cluster.token().parse().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let join = |level: Option<FeatureLevel>| {
        let request = JoinRequest {
            secret: token.secret,
            public_key: KeyPair::generate().unwrap().public().to_vec(),
            program: "0.1.0".into(),
            name: "new".into(),
            level,
            witness: false,
        };
        runtime.block_on(godwit_peers::peers::join(&token, request))
    };
    let error = join(None).unwrap_err();
    assert_eq!(error.code(), ErrorCode::FeatureLevel, "{error}");
    assert!(error.message.contains("at most level 2"), "{error}");
    // The token is still valid for the upgraded host.
    join(Some(FeatureLevel::SUPPORTED)).unwrap();
}
