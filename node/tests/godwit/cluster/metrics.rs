//! What Prometheus is told by real nodes.

use godwit_client::{Client, Endpoint};
use godwit_vmm::memory::HugePageSupport;

use super::{CHECKS_MEMORY, Cluster};

impl Cluster {
    /// A client of a node's API that sends each request once.
    pub(super) fn api(&self, index: usize) -> Client {
        Client::new(Endpoint::socket(self.socket(index))).without_retries()
    }

    /// The value of a metric of a node, by its name and labels.
    pub(super) fn metric(&self, index: usize, name: &str) -> Option<f64> {
        let text = self.api(index).metrics().wait().ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(name))?;
        value.trim().parse().ok()
    }
}

#[test]
fn a_node_tells_what_its_guests_take_and_no_other_does() {
    let cluster = Cluster::of(2);
    cluster.create_with("busy", CHECKS_MEMORY, "");
    let home = cluster.until_running(0, "busy");
    let time = r#"godwit_guest_processor_seconds_total{guest="busy"}"#;
    let memory = r#"godwit_guest_resident_bytes{guest="busy"}"#;
    // It checks 8 MiB of memory over and over.
    let before = cluster.until("it took time", |cluster| cluster.metric(home, time));
    cluster.until("it takes more", |cluster| {
        cluster.metric(home, time).filter(|now| *now > before)
    });
    let resident = cluster.until("it has written its memory", |cluster| {
        cluster
            .metric(home, memory)
            .filter(|resident| *resident > 8e6)
    });
    assert!(resident <= 64.0 * 1024.0 * 1024.0, "{resident}");
    // What it checks it writes first, all of it each time.
    let dirty = r#"godwit_guest_dirty_bytes_per_second{guest="busy"}"#;
    cluster.until("its writes are measured", |cluster| {
        cluster.metric(home, dirty).filter(|rate| *rate > 1e6)
    });
    let elsewhere = 1 - home;
    for name in [time, memory, dirty] {
        assert_eq!(cluster.metric(elsewhere, name), None);
    }
    // Who asks any node is told it as well.
    let shown = cluster.until("all is measured", |cluster| {
        let shown = cluster.vm(elsewhere, "busy");
        let exceeds = |name: &str, least| shown["usage"][name].as_f64() > Some(least);
        (exceeds("processor_permille", 0.0) && exceeds("dirty_bytes_per_second", 1e6))
            .then_some(shown)
    });
    let usage = &shown["usage"];
    assert!(usage["resident_bytes"].as_f64() >= Some(8e6), "{shown}");
    assert_eq!(shown["huge_pages"], "transparent");
    let setting = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/shmem_enabled");
    if HugePageSupport::detect() == HugePageSupport::Immediate
        && setting.is_ok_and(|setting| !setting.contains("[deny]"))
    {
        assert!(usage["huge_page_bytes"].as_u64() > Some(0), "{shown}");
    }
    // A node that is slow to answer is shown without its usage.
    cluster.until("the node's usage is shown", |cluster| {
        cluster.node(elsewhere, home)["usage"]["available_bytes"].as_u64() > Some(0)
    });
}
