//! Huge pages after migrations.

use godwit_vmm::memory::HugePageSupport;

use super::{CHECKS_MEMORY, Cluster};
use crate::migrate_modes::has_post_copy;
use crate::support::say_skipped;

/// The memory that [`CHECKS_MEMORY`] keeps accessing.
const WORKING_SET_BYTES: u64 = 8 << 20;

fn await_huge_pages(cluster: &Cluster, node: &str, after: &str) {
    cluster.until(&format!("huge pages after {after}"), |cluster| {
        let vm = cluster.vm(0, "web");
        let is_settled =
            vm["node"]["name"] == node && vm["moving"].is_null() && vm["memory_from"].is_null();
        (is_settled && vm["usage"]["huge_page_bytes"].as_u64()? >= WORKING_SET_BYTES).then_some(())
    });
}

#[test]
fn memory_is_in_huge_pages_after_canceled_pre_copy_and_post_copy_migrations() {
    let setting = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/shmem_enabled");
    let is_allowed = setting.is_ok_and(|setting| !setting.contains("[deny]"));
    if !is_allowed || HugePageSupport::detect() != HugePageSupport::Immediate {
        return say_skipped("this host or user cannot allocate transparent huge pages directly");
    }
    let cluster = Cluster::of(2);
    cluster.create_with("web", CHECKS_MEMORY, "--node a");
    await_huge_pages(&cluster, "a", "the boot");
    cluster.until_filled("web");
    let migrate =
        |mode: &str, more: &str| cluster.run(0, &format!("vm migrate web --mode {mode} {more}"));

    let begun = migrate("pre-copy", "--bandwidth 128K --detach");
    let id = begun["id"].as_str().unwrap();
    cluster.until("memory is being copied", |cluster| {
        let now = cluster.api(0).migration_progress(id).wait().ok()?;
        (now.progress?["phase"] == "copying").then_some(())
    });
    cluster.run(0, &format!("migration cancel {id}"));
    await_huge_pages(&cluster, "a", "a cancellation");

    migrate("pre-copy", "");
    await_huge_pages(&cluster, "b", "pre-copy");

    if has_post_copy() {
        migrate("post-copy", "");
        await_huge_pages(&cluster, "a", "post-copy");
    }
}
