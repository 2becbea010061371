//! The details that lists and errors give to operators.

use super::Daemon;

#[test]
fn vm_list_and_show_have_the_addresses_of_nics() {
    let daemon = Daemon::start();
    daemon.ok(&["network", "create", "nat", "--nat"]);
    daemon.ok(&["vm", "create", "web", "--net", "nat", "--no-start"]);
    let nic = &daemon.json(&["vm", "show", "web"])["networks"][0];
    for text in [
        daemon.ok(&["vm", "list"]),
        daemon.ok(&["vm", "show", "web"]),
    ] {
        for field in ["address", "mac"] {
            assert!(text.contains(nic[field].as_str().unwrap()), "{text}");
        }
    }
}

#[test]
fn pool_list_has_the_used_and_free_space() {
    let table = Daemon::start().ok(&["pool", "list"]);
    assert!(table.contains("56 GiB  8 GiB"), "{table}");
}

#[test]
fn a_memory_size_without_a_unit_is_rejected_with_the_unit_that_was_assumed() {
    let error = Daemon::start().fails(65, &["vm", "create", "web", "--memory", "2048"]);
    assert!(error.contains("without a unit is in bytes"), "{error}");
}
