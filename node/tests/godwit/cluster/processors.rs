//! What the vCPUs of guests run on, as a cluster tells it.

use super::Cluster;

impl Cluster {
    /// Starts a node with the accelerator in `GODWIT_CLOUD_PROCESSOR`. With `start`, it would return to KVM.
    pub(super) fn start_for_linux(&mut self, node: usize) {
        match std::env::var("GODWIT_CLOUD_PROCESSOR") {
            Ok(processor) => self.start_with(node, |daemon| {
                daemon.args(["--processor", &processor]);
            }),
            Err(_) => self.start(node),
        }
    }

    /// Restarts the nodes with the accelerator in `GODWIT_CLOUD_PROCESSOR`, if that is set.
    pub(super) fn use_accelerator_for_linux(&mut self) {
        let Ok(processor) = std::env::var("GODWIT_CLOUD_PROCESSOR") else {
            return;
        };
        for node in 0..self.nodes.len() {
            self.kill(node);
            self.start_for_linux(node);
        }
        // Until then, a new VM would get the CPU features of KVM.
        self.until("all nodes report their accelerator", |cluster| {
            let is_emulated = |name: &&str| {
                cluster.ask(0, &format!("node show {name}")).document["processor"] == "software"
            };
            processor != "software" || super::NAMES[..cluster.nodes.len()].iter().all(is_emulated)
        });
    }
}

#[test]
fn a_node_without_kvm_says_so_and_so_do_its_guests() {
    let mut cluster = Cluster::of(1);
    cluster.restart_with(0, "--processor software");
    cluster.until_ready(0);
    cluster.until("the cluster knows", |cluster| {
        cluster.node(0, 0)["processor"] == "software"
    });
    cluster.create(0, "slow", "never");
    cluster.until_running(0, "slow");
    let guest = cluster.vm(0, "slow");
    assert_eq!(guest["processor"], "software");

    // One that needs more than the software processor has is told what is missing.
    cluster.refuses(0, "vm create fast --cpu x86-64-v4", 63, "below x86-64-v4");
    let said = cluster.refused(0, "vm create wide --vcpus 9", 63);
    assert!(said.contains("at most 8 vCPUs per VM (9 needed)"), "{said}");
}
