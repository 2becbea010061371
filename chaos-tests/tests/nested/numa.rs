//! A cluster in an emulated host with two NUMA nodes.

use std::time::Duration;

use godwit_chaos_tests::nested::process::quoted;
use godwit_chaos_tests::nested::vmm::GODWIT;
use godwit_chaos_tests::nested::{Assets, Carried, HostSpec};

use super::scripts::run_in_new_host;
use super::{available, godwit_binary};

const SCRIPT: &str = include_str!("../../nested/numa.sh");
const LIMIT: Duration = Duration::from_secs(600);

#[test]
#[ignore = "boots an emulated host, which is slow"]
fn vms_prefer_one_numa_node_without_being_pinned() {
    let Some(assets) = available(Assets::fetch()) else {
        return;
    };
    let mut spec = HostSpec::new("numa");
    (spec.cpus, spec.numa_nodes) = (4, 2);
    spec.content.programs.push(Carried {
        from: godwit_binary(),
        to: GODWIT.to_owned(),
    });
    // A command is a single line.
    let script = quoted(&SCRIPT.replace('\\', r"\\").replace('\n', r"\n"));
    let command = format!("printf %b {script} >/run/numa && sh /run/numa {GODWIT}");
    run_in_new_host(&assets, &spec, &command, LIMIT);
}
