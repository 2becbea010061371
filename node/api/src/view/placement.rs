//! Where a guest can be placed, and why.

use godwit_control_plane::scheduler::{Behind, Explanation, NodeVerdict, Score, Verdict};
use godwit_control_plane::state::State;
use godwit_proto::api;
use godwit_proto::cluster::{Node, NodeProcessor, Strategy};
use godwit_proto::id::NodeId;

use super::named_node;
use crate::access::Scoped;

pub(in super::super) fn explanation(
    state: &Scoped<'_>,
    explanation: &Explanation,
) -> api::Explanation {
    // Reasons and remedies can name rules and the VMs of other projects.
    let is_explained = !state.access.is_member();
    api::Explanation {
        guest: explanation.guest.clone(),
        strategy: explanation.strategy.into(),
        chosen: explanation.chosen.map(|node| named_node(state, node)),
        nodes: explanation
            .nodes
            .iter()
            .map(|node| {
                let mut verdict = verdict(explanation, node);
                if explanation.chosen == Some(node.node) && is_last_resort(state, node.node) {
                    verdict.reasons.push(
                        "it has no KVM, but the VM does not fit or has failed on every KVM node"
                            .into(),
                    );
                }
                verdict.reasons.retain(|_| is_explained);
                verdict
            })
            .collect(),
        remedies: if is_explained {
            explanation.remedies.clone()
        } else {
            Vec::new()
        },
    }
}

/// Whether guests run in software on this node, and would not on another one.
fn is_last_resort(state: &State, node: NodeId) -> bool {
    let has_kvm = |node: &Node| node.cpu.processor == NodeProcessor::Kvm;
    state.node(node).is_some_and(|node| !has_kvm(node)) && state.nodes().any(has_kvm)
}

fn verdict(explanation: &Explanation, node: &NodeVerdict) -> api::Verdict {
    let (verdict, score, reasons) = match &node.verdict {
        Verdict::Chosen(score) => {
            let reasons = vec![explanation.why_chosen()];
            (api::VerdictKind::Chosen, Some(*score), reasons)
        }
        Verdict::Fits { score, behind } => {
            let reason = match (behind, explanation.strategy) {
                (Behind::Failure, _) => "the VM previously failed on this node",
                (Behind::Software, _) => "it has no KVM, and a KVM node is available",
                (Behind::CpuFeatures, _) => "it lacks CPU features that the VM has had",
                (Behind::Preference, _) => "preferred rules favor another node",
                (Behind::Strategy, Strategy::Pack) => "another node is more heavily allocated",
                (Behind::Strategy, Strategy::Spread) => "another node is less allocated",
                (Behind::Strategy, Strategy::Balanced) => {
                    "another node is less allocated, or has a better CPU and memory balance"
                }
                (Behind::Replica, _) => "the VM's replicas favor another node",
                (Behind::Id, _) => "another node has the same score and a lower ID",
            };
            (api::VerdictKind::Fits, Some(*score), vec![reason.into()])
        }
        Verdict::Rejected(rejections) => {
            let reasons = rejections.iter().map(ToString::to_string).collect();
            (api::VerdictKind::Rejected, None, reasons)
        }
    };
    api::Verdict {
        id: node.node.to_string(),
        name: node.name.clone(),
        verdict,
        score: score.map(|score: Score| api::Score {
            preference: score.preference,
            load_permille: score.load_permille,
            skew_permille: score.skew_permille,
        }),
        reasons,
    }
}
