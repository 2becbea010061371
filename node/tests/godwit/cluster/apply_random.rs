//! Random edits of a file, with operations between the applies. `GODWIT_APPLY_ROUNDS` and `GODWIT_APPLY_SEED` extend the test.

use std::cell::RefCell;
use std::collections::BTreeMap;

use godwit_apply::{Applier, Change, Event, Object, Plan};
use godwit_client::{Client, Endpoint};
use godwit_control_plane::workload::Random;
use godwit_proto::api::{Guest, Network, Pool, Project, Resource, Rule, SecurityGroup, Volume};
use serde_json::{Value, json};

use super::Cluster;

const VMS: [&str; 4] = ["v0", "v1", "red/v2", "red/v3"];
/// The fields of an export that differ between clusters.
const STATUS: &str = "revision generation created observed epoch placed protection nodes status file_id retained stop";

/// The objects of a file, by name.
#[derive(Clone)]
struct File(BTreeMap<String, Value>);

impl File {
    fn new() -> Self {
        let mut file = Self(BTreeMap::new());
        file.object("project", "red")["quota"] = json!({"vcpus": 3});
        file.object("network", "lan")["bridge"] = json!("absent0");
        file
    }

    fn object(&mut self, kind: &str, name: &str) -> &mut Value {
        self.0.entry(name.into()).or_insert_with(|| match kind {
            "vm" => json!({
                "kind": kind, "name": name, "memory": "64M", "intent": "running", "labels": {"stop-grace": "1"},
                "boot": {"cmdline": "tick=10000 heartbeat=200 hot-plug=adopt:on"},
            }),
            _ => json!({"kind": kind, "name": name}),
        })
    }

    /// Some of the values are invalid, and others conflict with the quota, a rule or another value.
    fn edit(&mut self, random: &mut Random) {
        let (name, number) = (random.one_of(&VMS), random.below(3));
        let (flag, role) = (
            json!(random.one_in(2)),
            random.one_of(&["web", "db", "cache"]),
        );
        let vm = self.object("vm", name);
        match random.below(18) {
            0 | 1 => vm["vcpus"] = json!(1 + number),
            2 => vm["memory"] = json!(random.one_of(&["64M", "96M", "192M", "1M"])),
            3 => vm["intent"] = json!(random.one_of(&["running", "stopped"])),
            4 => vm["node"] = json!(random.one_of(&[Some("a"), Some("b"), None])),
            5 | 6 => vm["labels"]["role"] = json!(role),
            7 => vm["failover"] = json!(random.one_of(&["never", "restart"])),
            8 => vm[random.one_of(&["guest_agent", "delete_protection"])] = flag,
            9 => vm["hardware"][random.one_of(&["hot_plug", "balloon", "watchdog"])] = flag,
            10 => vm["queues"] = json!(number),
            11 => vm["tuning"]["disk_iops"] = json!(number * 500),
            12..=14 => {
                let volume = format!("{name}-d{number}");
                let mut disks = vm["disks"].as_array().cloned().unwrap_or_default();
                disks.extend(Some(json!({"volume": volume})).filter(|disk| !disks.contains(disk)));
                vm["disks"] = disks.into();
                let volume = self.object("volume", &volume);
                volume["size"] = json!(volume["size"].as_u64().unwrap_or(0) + (1 << 20));
                volume["replicas"] =
                    json!(random.one_of(&[None, None, None, Some(2), Some(2), Some(3)]));
            }
            15 => {
                let group = self.object("security-group", &format!("{name}-group"));
                group["guests"] = json!({"role": role});
                group["rules"] = json!([format!("tcp:{}", 80 + number)]);
            }
            16 => self.object("project", "red")["quota"]["vcpus"] = json!(3 + number),
            _ => {
                let rule = self.object("rule", "apart");
                rule["guests"] = json!({"role": "db"});
                rule["rule"] = json!({"anti-affinity": {"scope": "node"}});
            }
        }
        // No node has the bridge, so this VM stays stopped.
        if random.one_in(10) {
            let mac = random.one_of(&[None, Some("52:54:00:00:00:01"), Some("52-54-00-00-00-01")]);
            let vm = self.object("vm", "cold");
            vm["intent"] = json!("stopped");
            vm["networks"] = json!([{"network": "lan", "mac": mac, "anti_spoofing": number > 0}]);
        }
    }

    fn shuffled(&self, applier: &Applier<'_>, random: &mut Random) -> Vec<Object> {
        let mut objects: Vec<_> = self.0.values().collect();
        objects.sort_by_cached_key(|_| random.number());
        applier
            .parse("file", json!(objects).to_string().as_bytes())
            .unwrap()
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn diff(plan: &Plan<'_>) -> Vec<Value> {
    let mut changes: Vec<_> = plan.changes().iter().map(Change::document).collect();
    changes.sort_by_key(Value::to_string);
    changes
}

fn export(client: &Client) -> Value {
    fn list<T: Resource>(client: &Client) -> Vec<Value> {
        let page = client.list::<T>().raw().wait().unwrap();
        let mut items = page["items"].as_array().unwrap().clone();
        items.sort_by_key(|item| item["name"].to_string());
        items
    }
    let lists = [
        list::<Guest>,
        list::<Volume>,
        list::<Pool>,
        list::<Rule>,
        list::<SecurityGroup>,
        list::<Network>,
        list::<Project>,
    ];
    lists.iter().flat_map(|list| list(client)).collect()
}

fn without_status(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_status).collect(),
        Value::Object(fields) => fields
            .iter()
            .filter(|(key, _)| !STATUS.split(' ').any(|status| status == *key))
            .filter(|(key, _)| *key != "id" || !fields.contains_key("name"))
            .map(|(key, value)| match key.as_str() {
                "replication" => (key.clone(), value["wanted"].clone()),
                _ => (key.clone(), without_status(value)),
            })
            .collect(),
        _ => value.clone(),
    }
}

/// Each dry run of an empty cluster is another empty cluster. Returns whether the random file was valid.
fn an_export_applied_to_an_empty_cluster_exports_the_same(
    applier: &Applier<'_>,
    random: &mut Random,
) -> bool {
    let mut file = File::new();
    (0..12).for_each(|_| file.edit(random));
    let [first, second] = [(); 2].map(|()| applier.dry_run().unwrap().unwrap());
    if first.apply(&file.shuffled(applier, random)).is_err() {
        return false;
    }
    let exported = export(first.client());
    second
        .apply(
            &applier
                .parse("export", exported.to_string().as_bytes())
                .unwrap(),
        )
        .unwrap();
    let (expected, found) = (
        without_status(&exported),
        without_status(&export(second.client())),
    );
    assert!(expected == found, "{expected}\n{found}");
    true
}

/// What an operator does between two applies. It may well be rejected.
fn operate(cluster: &Cluster, random: &mut Random) -> bool {
    let commands = random.one_of(&[
        "vm migrate VM",
        "vm stop VM",
        "vm start VM",
        "vm reboot VM",
        "vm set VM --vcpus 1 --label role=other",
        "vm delete VM --force --volumes --yes",
        "vm snapshot VM s;vm rollback VM s --yes;vm snapshot VM s --delete --yes",
        "node drain b --timeout 20;node drain b --abort;node uncordon b",
    ]);
    let commands = commands.replace("VM", random.one_of(&VMS));
    let run = |command: &str| cluster.ask(0, command).code;
    let codes: Vec<_> = commands.split(';').map(run).collect();
    eprintln!("{commands}: {codes:?}");
    codes[0] == Some(0)
}

#[test]
fn a_plan_that_passes_applies_in_any_order_and_leaves_nothing_to_do() {
    let (rounds, seed) = (
        setting("GODWIT_APPLY_ROUNDS", 4),
        setting("GODWIT_APPLY_SEED", 1),
    );
    let cluster = Cluster::of(2);
    cluster.until_current_level();
    let client =
        Client::new(Endpoint::socket(cluster.socket(0))).with_retries(crate::support::PATIENCE);
    let warnings = RefCell::new(String::new());
    let report = |event: Event<'_>| {
        if let Event::Warning(text) = event {
            warnings.borrow_mut().push_str(text);
        }
    };
    let applier = Applier::new(client, None, &report);
    let random = &mut Random::new(seed);
    let trips = (0..rounds)
        .filter(|_| an_export_applied_to_an_empty_cluster_exports_the_same(&applier, random))
        .count();

    let (mut file, mut rejected, mut operations) = (File::new(), 0, 0);
    for round in 0..rounds {
        let mut edited = file.clone();
        (0..=random.below(3)).for_each(|_| edited.edit(random));
        let [one, other] = [(); 2].map(|()| edited.shuffled(&applier, random));
        let context = format!("seed {seed}, round {round}: {}", json!(edited.0));
        match (applier.plan(&one), applier.plan(&other)) {
            (Ok(dry), Ok(plan)) => {
                eprintln!("round {round}: {}", json!(diff(&plan)));
                assert_eq!(diff(&dry), diff(&plan), "{context}");
                assert_eq!(applier.execute(&plan), Ok(()), "{context}");
                assert_eq!(
                    applier.plan(&one).map(|next| diff(&next)),
                    Ok(Vec::new()),
                    "{context}"
                );
                file = edited;
            }
            (Err(error), Err(_)) => {
                eprintln!("round {round} is rejected: {error}");
                rejected += 1;
            }
            (dry, plan) => panic!(
                "{:?} in one order, {:?} in another; {context}",
                dry.err(),
                plan.err()
            ),
        }
        let warned = warnings.take();
        assert!(!warned.contains("only in part"), "{warned}; {context}");
        operations += u64::from(operate(&cluster, random));
    }
    eprintln!("{trips} round trips; {rounds} rounds, {rejected} rejected; {operations} operations");
    assert!(trips > 0 && rejected < rounds);
}
