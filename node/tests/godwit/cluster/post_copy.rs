//! VMs whose post-copy source dies before all their memory has arrived.

use super::Cluster;

#[test]
fn a_vm_whose_source_died_is_shown_as_stalled_and_restarts_by_its_policy() {
    if !crate::migrate_modes::has_post_copy() {
        return;
    }
    let mut cluster = Cluster::of(3);
    let vms = [("plain", "never"), ("ha", "restart")];
    // It touches so little of its memory that most of it has to wait for the slow link.
    let workload = "heartbeat=200 check=16M,rate:1,verify:1";
    for (name, failover) in vms {
        cluster.create_with(name, workload, &format!("--failover {failover} --node c"));
    }
    for (name, _) in vms {
        cluster.until_filled(name);
    }
    let slow = "--mode post-copy --bandwidth 128K --compression off";
    for (name, _) in vms {
        cluster.run(0, &format!("vm migrate {name} --to b --detach {slow}"));
    }
    let epochs = vms.map(|(name, _)| {
        cluster.until("it was handed over", |cluster| {
            let vm = cluster.try_vm(0, name);
            (vm["memory_from"]["name"] == "c").then(|| vm["epoch"].as_u64())
        })
    });
    cluster.kill(2);
    cluster.kill_guests(2);
    let restarted = |cluster: &Cluster, index: usize| {
        cluster.until("it has restarted", |cluster| {
            let vm = cluster.try_vm(0, vms[index].0);
            let is_new = vm["state"] == "running" && vm["epoch"].as_u64() > epochs[index];
            is_new.then(|| assert!(vm["memory_from"].is_null(), "{vm:#}"))
        });
    };

    restarted(&cluster, 1);
    cluster.await_event("source node c is lost");
    // An expired lease does not prove that the pages are gone.
    let plain = cluster.stalled("plain", "post-copy");
    assert_eq!(plain["epoch"].as_u64(), epochs[0]);
    let metric = r#"godwit_guest_stalled{guest="plain",reason="post-copy"}"#;
    assert_eq!(cluster.metric(1, metric), Some(1.0));

    cluster.start(2);
    restarted(&cluster, 0);
    cluster.await_event("source node c no longer has it");
}
