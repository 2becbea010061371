//! Random edits and operations between applies. `GODWIT_TOFU_STEPS` and `GODWIT_TOFU_SEED` select a long run, with failovers.

use std::collections::BTreeMap;

use godwit_control_plane::workload::Random;
use serde_json::{Value, json};

use super::PLAN;
use super::support::{NODES, Site};

/// They follow each other, so that a short run has the first ones.
const OPERATIONS: [&str; 9] = [
    "migrate",
    "restore",
    "resize",
    "rollback",
    "set",
    "failover",
    "restore all",
    "stop",
    "none",
];

/// Resources in OpenTofu's JSON syntax.
#[derive(Clone, Default)]
struct Configuration {
    vms: BTreeMap<String, Value>,
    volumes: BTreeMap<String, Value>,
    images: BTreeMap<String, Value>,
    serial: u64,
}

impl Configuration {
    fn write(&self, site: &Site) {
        let kinds = [
            ("godwit_vm", &self.vms),
            ("godwit_volume", &self.volumes),
            ("godwit_image", &self.images),
        ];
        let used: BTreeMap<_, _> = kinds
            .into_iter()
            .filter(|(_, all)| !all.is_empty())
            .collect();
        site.write("resources.tf.json", &json!({"resource": used}).to_string());
    }

    fn name(&mut self, prefix: &str) -> String {
        self.serial += 1;
        format!("{prefix}{}", self.serial)
    }

    fn new_disk(&mut self, random: &mut Random) -> Value {
        let name = self.name("volume");
        let mut volume = json!({"name": name, "size": "1M"});
        if random.one_in(3) {
            self.images
                .insert(name.clone(), json!({"name": name, "source": "base.raw"}));
            volume["image"] = reference("image", &name, random);
        }
        self.volumes.insert(name.clone(), volume);
        json!({"volume": reference("volume", &name, random)})
    }

    fn add_vm(&mut self, random: &mut Random) {
        let name = self.name("vm");
        let vm = json!({
            "name": name, "intent": "running", "vcpus": 1, "memory": "64M", "labels": {"stop-grace": "1"},
            "cmdline": "tick=100000 hot-plug=adopt:on", "disks": [self.new_disk(random), self.new_disk(random)],
        });
        self.vms.insert(name, vm);
    }

    fn delete_volume(&mut self, disk: &Value) {
        self.volumes.remove(label(disk));
        self.images.remove(label(disk));
    }

    /// Some edits are mistakes. Returns further options for the plan.
    fn edit(&mut self, random: &mut Random, nodes: &[&str]) -> String {
        let key = random.one_of(&Vec::from_iter(self.vms.keys())).clone();
        let mut vm = self.vms[&key].clone();
        let mut disks = vm["disks"].as_array().expect("a list").clone();
        let at = random.below(disks.len() as u64) as usize;
        let choice = random.below(16);
        eprintln!("  edit {choice} of {key}, disk {at}");
        match choice {
            0 => vm["vcpus"] = random.one_of(&[1, 2, 2, 0]).into(),
            1 => vm["memory"] = random.one_of(&["64M", "65536K", "192M", "900T"]).into(),
            2 => vm["intent"] = random.one_of(&["running", "running", "stopped"]).into(),
            3 => vm["labels"]["tier"] = random.one_of(&["web", "db", "", "not valid"]).into(),
            4 => vm["node"] = json!(random.one_in(2).then(|| random.one_of(nodes))),
            5 => vm["name"] = self.name("renamed").into(),
            6 => vm["failover"] = random.one_of(&["never", "restart"]).into(),
            7 | 8 if disks.len() < 4 => disks.push(self.new_disk(random)),
            7..=9 if disks.len() > 1 => self.delete_volume(&disks.remove(at)),
            10 => {
                let size = format!("{}M", 1 + random.below(4));
                for disk in &disks {
                    self.volumes.get_mut(label(disk)).expect("a volume")["size"] = json!(size);
                }
            }
            11 => return format!(" -replace=godwit_vm.{key}"),
            12 => return format!(" -replace=godwit_volume.{}", label(&disks[at])),
            13 | 14 if self.vms.len() < 3 => self.add_vm(random),
            15 if self.vms.len() > 1 => {
                disks.iter().for_each(|disk| self.delete_volume(disk));
                self.vms.remove(&key);
                return String::new();
            }
            _ => {}
        }
        vm["disks"] = disks.into();
        self.vms.insert(key, vm);
        String::new()
    }
}

fn reference(kind: &str, name: &str, random: &mut Random) -> Value {
    format!(
        "${{godwit_{kind}.{name}.{}}}",
        random.one_of(&["id", "name"])
    )
    .into()
}

fn label(disk: &Value) -> &str {
    text(&disk["volume"])
        .split('.')
        .nth(1)
        .expect("a reference")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn operate(site: &mut Site, operation: &str, name: &str, nodes: &[&str]) {
    let show = format!("vm show {name}");
    let vm = site.godwit(&show);
    let disks = vm["disks"].as_array().expect("a list");
    let node =
        site.godwit(&format!("volume show {}", text(&disks[0]["volume"]["id"])))["node"]["name"]
            .clone();
    let run = |line: &str| drop(site.godwit(&line.replace("VM", name)));
    match operation {
        "migrate" => run(&format!(
            "vm migrate VM --target {}",
            if node == "b" { "a" } else { "b" }
        )),
        "resize" => run(&format!("vm disk resize VM {} +1M", text(&disks[0]["id"]))),
        "set" => [
            "vm set VM --vcpus 2",
            "vm set VM --label extra=1",
            "vm rename VM other",
        ]
        .into_iter()
        .for_each(run),
        "stop" if vm["intent"] == "running" => run("vm stop VM"),
        "rollback" => [
            "vm snapshot VM one",
            "vm rollback VM one --yes",
            "vm snapshot VM one --delete --yes",
        ]
        .into_iter()
        .for_each(run),
        "restore" | "restore all" => {
            let job = site.godwit(&format!("backup create {name}"));
            let backup = text(&job.get("object").unwrap_or(&job)["result"]["backup"]);
            run("vm delete VM --force --yes");
            for disk in disks.iter().filter(|_| operation == "restore all") {
                run(&format!(
                    "volume delete {} --yes",
                    text(&disk["volume"]["id"])
                ));
            }
            run(&format!("backup restore VM --backup {backup}"));
            site.fails(super::DESTROY, "first apply a plan that keeps it");
        }
        "failover" if nodes.len() > 2 && vm["intent"] == "running" => {
            if node != "c" {
                run("vm migrate VM --target c");
            }
            run("vm set VM --failover restart");
            site.until(&show, |vm| vm["protection"]["survives_node_loss"] == true);
            site.crash_last_node();
            site.until(&show, |vm| {
                vm["state"] == "running" && vm["node"]["name"] != "c"
            });
            site.start_node("c");
            site.until("vm list", |list| {
                list["items"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .all(|vm| vm["state"] == vm["intent"])
            });
        }
        _ => {}
    }
}

#[test]
fn a_plan_that_passes_applies_and_the_next_one_is_empty() {
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().expect("a number"))
    };
    let steps = number("GODWIT_TOFU_STEPS");
    let nodes = &NODES[..if steps.is_some() { 3 } else { 2 }];
    let Some(mut site) = Site::with_nodes(nodes) else {
        return;
    };
    let random = &mut Random::new(number("GODWIT_TOFU_SEED").unwrap_or(1));
    site.write("base.raw", &"x".repeat(1 << 16));
    site.write("password", "only for this test");
    site.godwit(&format!(
        "backup target create local {} --password-file password",
        site.path("backups").display()
    ));
    site.configure("", "");
    let mut applied = Configuration::default();
    applied.add_vm(random);
    applied.write(&site);
    site.tofu(super::APPLY, 0);

    for (step, operation) in (0..steps.unwrap_or(3)).zip(OPERATIONS.into_iter().cycle()) {
        let name = text(&random.one_of(&Vec::from_iter(applied.vms.values()))["name"]);
        eprintln!("step {step}: {operation} {name}");
        operate(&mut site, operation, name, nodes);
        let mut edited = applied.clone();
        let options: String = (0..=random.below(3))
            .map(|_| edited.edit(random, nodes))
            .collect();
        edited.write(&site);
        match site.try_tofu(&format!("plan -out=plan{options}")) {
            (Some(0), _) => applied = edited,
            (_, output) => {
                let error = output.split_once("Error: ").expect("an error").1;
                eprintln!(
                    "  rejected: {}",
                    Vec::from_iter(error.split_whitespace()).join(" ")
                );
                assert!(!error.contains("bug"));
                // The operation alone never makes a plan fail.
                applied.write(&site);
                site.tofu("plan -out=plan", 0);
            }
        }
        site.tofu(
            &format!("apply -parallelism={} plan", random.one_of(&[1, 10, 10])),
            0,
        );
        site.tofu(PLAN, 0);

        // Every configured volume is a disk, and only a restore leaves others.
        let volumes = site.godwit("volume list");
        let volumes = volumes["items"].as_array().expect("a list").iter();
        for left in volumes.filter(|one| one["attached"].is_null() && one["deleting"] != true) {
            assert_eq!(operation, "restore", "{left}");
            site.godwit(&format!("volume delete {} --yes", text(&left["id"])));
        }
    }
    site.tofu(super::DESTROY, 0);
    for kind in ["vm", "volume", "image"] {
        site.until(&format!("{kind} list"), |list| list["items"] == json!([]));
    }
}
