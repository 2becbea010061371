//! The details that lists and errors give to operators.

use super::Daemon;
use crate::support::assert_contains;

#[test]
fn vm_list_and_show_have_the_addresses_of_nics() {
    let daemon = Daemon::start();
    daemon.ok("network create nat --nat");
    daemon.ok("vm create web --net nat --no-start");
    let nic = &daemon.json("vm show web")["networks"][0];
    for text in [daemon.ok("vm list"), daemon.ok("vm show web")] {
        for field in ["address", "mac"] {
            assert!(text.contains(nic[field].as_str().unwrap()), "{text}");
        }
    }
}

#[test]
fn node_list_and_show_have_the_version_that_the_node_reports() {
    let daemon = Daemon::start();
    let last_column = |args: &str| -> Vec<String> {
        let table = daemon.ok(args);
        let cells = table.lines().filter_map(|line| line.rsplit(' ').next());
        cells.map(str::to_owned).collect()
    };
    assert_eq!(last_column("node list"), ["VERSION", "0.1.0", "0.1.0"]);
    assert_eq!(last_column("node list --stale"), ["VERSION", "-", "-"]);
    daemon.shows("node show a", " 0.1.0\n");
}

#[test]
fn pool_list_has_the_used_and_free_space() {
    let table = Daemon::start().ok("pool list");
    assert!(table.contains("56 GiB  8 GiB"), "{table}");
}

#[test]
fn a_memory_size_without_a_unit_is_rejected_with_the_unit_that_was_assumed() {
    let ran = Daemon::start().run("vm create web --memory 2048");
    let error = &ran.stderr;
    assert!(ran.code == 65 && error.contains("as in 2048M"), "{error}");
    assert!(error.contains("without a unit is in bytes"), "{error}");
}

#[test]
fn a_vm_with_the_name_of_another_vms_migration_is_selected_with_an_option() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node a");
    daemon.ok("vm migrate web");
    let migrations = daemon.json("migration list");
    let name = migrations["items"][0]["name"].as_str().unwrap();
    daemon.ok(&format!("vm create {name} --node a"));
    daemon.ok(&format!("vm migrate {name}"));

    let watched = daemon.run(&format!("migration watch {name}"));
    assert_contains(&watched.stderr, "is a migration of VM web;");
    assert_contains(&watched.stdout, "VM web is running");
    let text = daemon.ok(&format!("migration watch --vm {name}"));
    assert!(text.contains(&format!("VM {name} is running")), "{text}");
}

#[test]
fn past_events_and_migrations_are_shown_without_internal_counters() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node a");
    daemon.ok("vm migrate web");
    for (line, present, absent) in [
        ("event list", "created pool", "{"),
        ("event list vm/web", "starting VM web", "created pool"),
        ("event list --limit 1", "web", "created pool"),
        ("migration show web", "requested by", "error"),
        ("cluster status", "voters", "revision"),
        ("vm show web", "running", "epoch"),
    ] {
        let text = daemon.ok(line);
        assert!(text.contains(present) && !text.contains(absent), "{text}");
    }
    daemon.fails(60, "event list vm/none");
    daemon.fails(60, "migration show none");
}

#[test]
fn a_vm_that_is_created_from_its_export_keeps_automatic_or_fixed_queues() {
    let daemon = Daemon::start();
    daemon.fake.raise_level();
    let directory = tempfile::tempdir().unwrap();
    let export = directory.path().join("web.yaml");
    for (vcpus, queues) in [(1, 0), (1, 1), (2, 0), (2, 1), (2, 2)] {
        let option = if queues == 0 {
            "auto"
        } else {
            &queues.to_string()
        };
        daemon.ok(&format!(
            "vm create web --vcpus {vcpus} --queues {option} --no-start"
        ));
        let yaml = daemon.ok("vm show web -o yaml");
        // Release 0.2.0 cannot apply an export with this field.
        assert_eq!(yaml.contains("queues_auto"), queues == vcpus, "{yaml}");
        std::fs::write(&export, yaml).unwrap();
        daemon.ok("vm delete web --yes");
        daemon.ok(&format!("apply -f {}", export.display()));
        assert_eq!(daemon.json("vm settings web")["queues"], queues);
        daemon.ok("vm delete web --yes");
    }
}

#[test]
fn automatic_queues_survive_an_export_after_vcpus_were_added() {
    let daemon = Daemon::start();
    daemon.fake.raise_level();
    daemon.ok("vm create web --max-vcpus 4");
    daemon.ok("vm set web --vcpus 4 --detach");
    let export = daemon.dir.path().join("web.yaml");
    std::fs::write(&export, daemon.ok("vm show web -o yaml")).unwrap();
    daemon.ok("vm delete web --force --yes");
    daemon.ok(&format!("apply -f {}", export.display()));
    let settings = daemon.json("vm settings web");
    assert_eq!([&settings["vcpus"], &settings["queues"]], [4, 0]);
}
