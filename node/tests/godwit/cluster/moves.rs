//! Migrations between the nodes of a cluster, and VM processes that are paused.

use godwit_proto::process::GuestState;
use godwit_testkit::{observed, until};
use rustix::process::{Pid, Signal, kill_process};

use super::{CHECKS_MEMORY, Cluster, NAMES};
use crate::support::{field, items};

/// A process that stands still until this is dropped.
struct Still(Pid);

impl Drop for Still {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

#[test]
fn a_guest_is_moved_on_the_terms_that_were_asked_for() {
    let cluster = Cluster::of(2);
    cluster.create_with("web", CHECKS_MEMORY, "");
    let at = cluster.until_running(0, "web");
    for (mode, to) in [("post-copy", 1 - at), ("pre-copy", at)] {
        let words = format!("vm migrate web --target {} --mode {mode}", NAMES[to]);
        let terms = "--streams 2 --compression off --verify";
        cluster.run(0, &format!("{words} {terms}"));
        cluster.until_running_on(at, "web", |host| host == to);
        let list = cluster.run(0, "migration list");
        let mut all = items(&list).iter();
        let moved = all.find(|one| one["terms"]["mode"] == mode);
        let moved = moved.unwrap_or_else(|| panic!("{list:#}"));
        assert_eq!(moved["terms"]["streams"], 2);
        assert_eq!(moved["terms"]["compression"], "off");
        let receipt = cluster.receipt(0, moved);
        assert_eq!(receipt["mode"], mode, "{receipt:#}");
    }
}

#[test]
fn a_guest_process_that_stands_still_is_not_taken_for_dead() {
    let mut cluster = Cluster::of(1);
    cluster.create(0, "still", "never");
    cluster.until_running(0, "still");
    let epoch = cluster.epoch("still");
    let [pid] = cluster.process_ids(0)[..] else {
        panic!("one guest has one process");
    };
    kill_process(pid, Signal::STOP).unwrap();
    let still = Still(pid);
    // The next daemon finds a process that does not answer.
    cluster.restart(0);
    let during = cluster.until("the daemon answers", |cluster| {
        let found = cluster.ask(0, "vm show still");
        (found.code == Some(0)).then_some(found.document)
    });
    drop(still);
    assert_ne!(during["state"], "failed", "{during:#}");
    cluster.until_running(0, "still");
    assert_eq!(cluster.epoch("still"), epoch);
    assert_eq!(cluster.processes(0), [GuestState::Running]);
}

#[test]
fn a_forecast_says_what_a_move_would_be_like_and_moves_nothing() {
    let cluster = Cluster::of(3);
    let writes_little = "heartbeat=500 check=512K,rate:100";
    cluster.create_with("web", writes_little, "");
    let at = cluster.until_running(0, "web");
    let epoch = cluster.epoch("web");
    let target = (at + 1) % 3;
    // Filling memory would count as the guest's usual writes.
    cluster.until_filled("web");
    // Any node may be asked, and any may be the target.
    let named = format!("--target {}", NAMES[target]);
    for (ask, option) in [(at, &*named), (3 - at - target, &named), (target, "")] {
        let said = cluster.run(ask, &format!("vm forecast web {option}"));
        // Whether it converges depends on the measured link rate, and so on the load of this machine.
        assert!(said["converges"].is_boolean(), "{said:#}");
        assert!(said["link_rate"].as_f64() > Some(0.0), "{said:#}");
        assert!(said["content_pages"].as_u64() > Some(0), "{said:#}");
    }
    assert_eq!(cluster.runs_on(target, "web"), Some(at));
    assert_eq!(cluster.epoch("web"), epoch);
    assert_eq!(cluster.processes(target), [], "what waited is no guest");
    let itself = cluster.answered(target, &format!("vm forecast web --target {}", NAMES[at]));
    assert_eq!(itself.code, Some(24), "{}", itself.stderr);
}

#[test]
fn a_move_whose_target_is_killed_names_the_target_and_the_guest_stays() {
    let cluster = Cluster::of(2);
    cluster.create_with("web", "heartbeat=500 check=16M,rate:1000", "");
    let at = cluster.until_running(0, "web");
    // Memory for minutes of this link.
    cluster.until_filled("web");
    let slowly = "--mode=pre-copy --bandwidth=64K --compression=off";
    cluster.run(0, &format!("vm migrate web --no-wait {slowly}"));
    let latest = |cluster: &Cluster| cluster.ask(0, "migration list").document["items"][0].take();
    let mut readings = cluster.watch_migration(0, latest(&cluster)["id"].as_str().unwrap());
    assert!(readings.any(|reading| reading["round"].as_u64() >= Some(1)));
    cluster.kill_guests(1 - at);
    let ended = cluster.until("the move is aborted", |cluster| {
        Some(latest(cluster)).filter(|migration| migration["phase"] == "aborted")
    });
    // Either end may notice first.
    let error = &ended["failure"];
    assert!(error["message"].to_string().contains("target"), "{error:#}");
    assert!(error["fix"].to_string().contains("log"), "{error:#}");
    assert_eq!(cluster.runs_on(0, "web"), Some(at));
}

#[test]
fn a_node_is_not_empty_while_memory_follows_a_guest_from_there() {
    if !crate::migrate_modes::has_post_copy() {
        return;
    }
    let cluster = Cluster::of(3);
    let checks = "heartbeat=500 check=40M,rate:200,verify:20000";
    cluster.create_with("far", checks, "");
    let at = cluster.until_running(0, "far");
    cluster.until_filled("far");
    let to = (at + 1) % 3;
    let words = format!("vm migrate far --target {}", NAMES[to]);
    let slow = "--mode post-copy --bandwidth 4M --compression off";
    cluster.run(0, &format!("{words} {slow}"));
    assert_eq!(cluster.runs_on(0, "far"), Some(to));
    let guest = cluster.vm(0, "far");
    assert_eq!(guest["memory_from"]["name"], NAMES[at], "{guest:#}");
    cluster.refuses(0, &format!("node remove {}", NAMES[at]), 66, "VM far");

    cluster.run(0, &format!("node drain {} --retain 0", NAMES[at]));
    let guest = cluster.vm(0, "far");
    assert!(guest["memory_from"].is_null(), "{guest:#}");
    // Whatever is left there, nobody needs it.
    cluster.kill_guests(at);
    let checks = |cluster: &Cluster| {
        let line = cluster
            .last_line(to, "check ")
            .filter(|line| !line.contains(" filled="))?;
        assert_eq!(field(&line, "wrong"), 0, "{line}");
        Some(line)
    };
    let before = cluster.until("it has checked its memory", checks);
    cluster.until("it checks all of it again", |cluster| {
        checks(cluster).filter(|line| *line != before)
    });
}

#[test]
fn a_guest_takes_the_disks_along_that_only_its_node_has() {
    let cluster = Cluster::of(3);
    let seed = cluster.lab.dir().join("seed.raw");
    std::fs::write(&seed, vec![7; 40_960]).unwrap();
    let from = format!("--node a --from {}", seed.display());
    let made = cluster.run(0, &format!("volume create seed {from}"));
    let seed = made["id"].as_str().unwrap();
    cluster.run(0, "volume create root --node a --size 1G");
    let writes = "heartbeat=200 every=200 blk=rate:250,size:1M,flush:16";
    cluster.create_with("db", writes, "--disk root --disk seed,readonly");
    let mut written = cluster.until_writes_beyond(0, 250);
    let files = |node: usize| {
        let mut names = cluster.copies(node, "");
        names.retain(|name| !name.contains("json") && !name.ends_with(".replica"));
        names
    };
    for (from, to) in [(0, 1), (1, 0), (0, 2)] {
        if to == 2 {
            // A drain takes disks along as well.
            cluster.run(1, "node cordon b");
            cluster.run(1, "node drain a --retain 0");
        } else {
            cluster.migrate(2, "db", to);
        }
        assert_eq!(cluster.runs_on(to, "db"), Some(to));
        written = cluster.until_writes_beyond(to, written);
        until("the files are where the guest is", || {
            let (left, here) = (files(from), files(to));
            let in_place = here.iter().filter(|name| !name.contains('.')).count();
            let is_moved = left.is_empty() && (here.len(), in_place) == (2, 2);
            observed(is_moved, (NAMES[from], left, NAMES[to], here))
        });
        // A copy gets its name first, and loses its handover mark afterwards.
        let seed = cluster.default_pool(to).join(seed);
        let content = cluster.until("the copy has its size", |_| {
            Some(std::fs::read(&seed).unwrap()).filter(|content| content.len() == 40_960)
        });
        assert!(content == [7; 40_960]);
        let volumes = cluster.run(from, "volume list");
        for volume in volumes["items"].as_array().unwrap() {
            assert_eq!(volume["node"]["name"], NAMES[to], "{volume:#}");
        }
    }
    // What it wrote is there when it boots again. A starved guest may have written nothing since `written`.
    cluster.until_writes_beyond(2, written);
    cluster.run(0, "vm stop db --force");
    cluster.run(0, "vm start db");
    let found = cluster.until_line(2, "blk-verify ");
    assert_eq!(field(&found, "bad"), 0, "{found}");
    assert!(field(&found, "complete") > written, "{found}");
}
