//! Teams that share a cluster: identities, projects, quotas, the audit log and contexts.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::{fs, thread};

use godwit_client::{Client, Endpoint};
use godwit_peers::identity::{ApiToken, ClientIdentity};
use godwit_proto::api::CreateJoinToken;
use serde_json::{Value, json};

use super::private::join;
use super::remote::{client, serve_api};
use super::{Cluster, NAMES};
use crate::private::mode;
use crate::run_image;
use crate::support::{GODWIT, Running, free_address, words};

const NOT_FOUND: i32 = 60;
const IN_USE: i32 = 66;
const TOKEN_INVALID: i32 = 72;
const UNAUTHENTICATED: i32 = 81;
const DENIED: i32 = 82;
const QUOTA_EXCEEDED: i32 = 83;

/// Somebody who runs commands, with options of their own and without the environment of the test.
struct User {
    dir: PathBuf,
    options: String,
}

impl User {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(GODWIT);
        for name in words("API SOCKET IDENTITY TOKEN TOKEN_FILE PROJECT CONTEXT") {
            command.env_remove(format!("GODWIT_{name}"));
        }
        command.env("XDG_CONFIG_HOME", self.dir.join("config"));
        let words = line.split(' ').chain(self.options.split_whitespace());
        command.current_dir(&self.dir).args(words);
        command
    }

    fn output(&self, line: &str) -> Output {
        self.command(line).args(["-o", "json"]).output().unwrap()
    }

    fn run(&self, line: &str) -> Value {
        let output = self.output(line);
        assert!(output.status.success(), "{line}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn fails(&self, line: &str, code: i32) {
        let output = self.output(line);
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    }

    fn names(&self, line: &str) -> Vec<String> {
        serde_json::from_value(self.column(line, "name")).unwrap()
    }

    /// One field of each item in a list.
    fn column(&self, line: &str, field: &str) -> Value {
        let list = self.run(line);
        let items = list["items"].as_array().unwrap().iter();
        items.map(|item| item[field].clone()).collect()
    }
}

impl Cluster {
    /// A cluster with the projects red and blue, and the address at which its last node serves the API.
    fn with_teams(count: usize) -> (Self, String) {
        let mut cluster = Self::of(count);
        let (last, address) = (count - 1, free_address());
        serve_api(&mut cluster, last, &address);
        cluster.until_ready(last);
        cluster.run(last, "project create red");
        cluster.run(last, "project create blue");
        (cluster, format!("https://{address}"))
    }

    fn user_with(&self, options: String) -> User {
        let dir = self.lab.dir().to_owned();
        User { dir, options }
    }

    fn local_user(&self, node: usize) -> User {
        self.user_with(format!("--socket {}", self.socket(node).display()))
    }

    /// The operator `PROJECT/ci`, whose token is in `PROJECT.token`.
    fn team(&self, api: &str, project: &str) -> User {
        let create = format!("identity create {project}/ci --role operator --out {project}.token");
        let created = self.local_user(0).run(&create);
        assert_eq!(created["object"]["token"], Value::Null);
        let user = self.user_with(format!("--api {api} --token-file {project}.token"));
        self.until("the API is served", |_| {
            user.output("whoami").status.success()
        });
        user
    }
}

#[test]
fn two_teams_use_the_same_names_and_reach_only_their_own_vms_and_backups() {
    let (files, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let Some(image) = run_image::image(files.path()) else {
        return;
    };
    let (cluster, api) = Cluster::with_teams(2);
    // The VMs need no NIC, and would wait for a node to provide the network.
    cluster.ask(0, "network delete default");
    let (red, blue) = (cluster.team(&api, "red"), cluster.team(&api, "blue"));
    for team in [&red, &blue] {
        team.run(&format!("image import {image} --name base"));
        let vm = team.run("vm create web --image base --memory 64M --disk-size 32M");
        assert_eq!(vm["labels"]["image"], "base");
    }
    assert_eq!(red.names("vm list"), ["red/web"]);
    assert_eq!(red.names("volume list"), ["red/web", "red/web-seed"]);
    assert_eq!(red.column("pool list", "path"), json!([""]));

    red.fails("vm migrate web", DENIED);
    let other = 1 - cluster.runs_on(0, "red/web").unwrap();
    cluster.run(0, &format!("vm migrate red/web --to {}", NAMES[other]));
    assert_eq!(red.run("vm show web")["node"]["name"], NAMES[other]);

    cluster.create_target(target.path());
    for team in [&red, &blue] {
        team.run("vm snapshot web before");
        team.run("backup create web");
    }
    assert_eq!(red.names("vm snapshots"), ["red/web.before"]);
    assert_eq!(red.column("backup list web", "vm"), json!(["red/web"]));
    red.run("backup restore web --name copy");
    assert_eq!(blue.column("backup list", "vm"), json!(["blue/web"]));

    let id = blue.run("vm show web")["id"].as_str().unwrap().to_owned();
    red.fails(&format!("vm stop {id}"), NOT_FOUND);
    red.fails("vm stop blue/web", DENIED);
    red.fails("vm list --project blue", DENIED);
    red.fails("backup restore blue/web --name stolen", NOT_FOUND);
    let admin = cluster.local_user(0);
    admin.fails("vm show web", NOT_FOUND);
    admin.fails("vm delete -l image=base --force", NOT_FOUND);

    red.run("vm delete web --volumes --force");
    assert_eq!(admin.names("vm list"), ["blue/web", "red/copy"]);
    assert_eq!(admin.names("vm snapshots"), ["blue/web.before"]);
    let volumes = admin.names("volume list");
    let has = |name: &str| volumes.contains(&name.into());
    assert!(
        has("blue/web") && has("blue/web-seed") && !has("red/web"),
        "{volumes:?}"
    );
}

#[test]
fn a_revocation_ends_open_sessions_on_another_node_and_everything_is_audited() {
    let (cluster, api) = Cluster::with_teams(2);
    let (admin, red) = (cluster.local_user(0), cluster.team(&api, "red"));
    let (dir, data) = (cluster.lab.dir(), &cluster.nodes[0].dir);
    let token = fs::read_to_string(dir.join("red.token")).unwrap();
    assert_eq!(mode(&dir.join("red.token")), 0o600);

    // The handshake needs no certificate, but then a request needs a token.
    let tls = token.parse::<ApiToken>().unwrap().to_tls(None).unwrap();
    let nobody = Client::new(Endpoint::tls(api.parse().unwrap(), tls));
    assert_eq!(nobody.who_am_i().wait().unwrap_err().status().unwrap(), 401);

    let create = "identity create auditor --role viewer --certificate --data-dir";
    admin.run(&format!("{create} {}", data.display()));
    // This read brings the node that serves the API up to date.
    cluster.run(1, "identity list");
    let auditor = cluster.user_with(format!("--api {api} --identity auditor.pem"));
    assert_eq!(auditor.run("whoami")["roles"], json!([{"role": "viewer"}]));
    auditor.fails("project create green", DENIED);

    let file = client(data, "laptop");
    let laptop = cluster.user_with(format!("--api {api} --identity {}", file.display()));
    laptop.run("project create green");
    // Through the node that serves the API, which then knows of it.
    cluster
        .local_user(1)
        .run("identity revoke laptop --client-name");
    laptop.fails("project list", UNAUTHENTICATED);

    red.run("vm create web --memory 64M --cmdline heartbeat=100");
    let sessions = ["event watch -o json", "vm console web"].map(|line| {
        let mut session = Running::spawn(dir, &mut red.command(line));
        session.line("");
        session
    });
    admin.run("identity revoke red/ci");
    for session in sessions {
        session.end();
    }
    red.fails("vm list", UNAUTHENTICATED);

    let wanted = [
        ("identity red/ci", "/v1/guests", "succeeded"),
        ("identity red/ci", "/console", "succeeded"),
        ("identity red/ci", "/console", "closed"),
        ("identity red/ci", "/v1/guests", "denied"),
        ("identity auditor", "/v1/projects", "denied"),
        ("client laptop", "/v1/projects", "succeeded"),
        ("", "/revoke", "succeeded"),
    ];
    // Records are written in the background.
    let export = cluster.until("the audit log has all records", |_| {
        let output = admin.command("audit --export").output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let records = text
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        let records: Vec<_> = records.collect();
        let has_all = wanted.iter().all(|(actor, path, outcome)| {
            records.iter().any(|record| {
                record["actor"].as_str().unwrap().starts_with(actor)
                    && record["path"].as_str().unwrap().ends_with(path)
                    && record["outcome"] == *outcome
            })
        });
        (output.status.success() && has_all).then_some(text)
    });
    assert!(!export.contains(ApiToken::PREFIX), "{export}");
    let denied = admin.column("audit --since 1h --outcome denied", "outcome");
    let denied = denied.as_array().unwrap();
    assert!(!denied.is_empty() && denied.iter().all(|outcome| outcome == "denied"));
}

#[test]
fn a_join_token_from_the_api_is_rejected_once_its_creator_is_revoked() {
    let (cluster, api) = Cluster::with_teams(1);
    let file = client(&cluster.nodes[0].dir, "laptop");
    let tls = ClientIdentity::load(&file).unwrap().to_tls().unwrap();
    let laptop = Client::new(Endpoint::tls(api.parse().unwrap(), tls));
    cluster.until("the API is served", |_| laptop.who_am_i().wait());
    let [first, second] = [true, false].map(|worker| {
        let create = laptop.create_join_token(CreateJoinToken { worker });
        create.wait().unwrap()
    });
    let dir = cluster.lab.dir();
    join(&dir.join("first"), first.token.as_str(), Stdio::null()).assert_success();
    cluster.run(0, "identity revoke laptop --client-name");
    let rejected = join(&dir.join("second"), second.token.as_str(), Stdio::null());
    rejected.assert_ended(TOKEN_INVALID, "creator");
}

#[test]
fn concurrent_creates_stay_within_the_quota_and_contexts_keep_credentials_to_their_address() {
    let (cluster, api) = Cluster::with_teams(1);
    let (admin, red) = (cluster.local_user(0), cluster.team(&api, "red"));
    admin.run("project set red --vms 2 --vcpus 1 --memory 1G");
    admin.run("project set red --vcpus unlimited");
    let two_of_four_succeed = |line: &str| {
        let mut codes = thread::scope(|scope| {
            let creates = ["a", "b", "c", "d"].map(|name| {
                let mut create = red.command(&format!("{line} {name}"));
                scope.spawn(move || create.output().unwrap().status.code().unwrap())
            });
            creates.map(|create| create.join().unwrap())
        });
        codes.sort_unstable();
        assert_eq!(codes, [0, 0, QUOTA_EXCEEDED, QUOTA_EXCEEDED], "{line}");
    };
    two_of_four_succeed("vm create --memory 64M --no-start");
    let project = red.run("project show red");
    assert_eq!(project["quota"], json!({"vms": 2, "memory_bytes": 1 << 30}));
    assert_eq!(project["used"]["vms"], 2);
    admin.run("project set red --disk 5M");
    two_of_four_succeed("volume create --size 2M");
    admin.fails("project delete red", IN_USE);
    admin.run("project create green");
    let deleted = admin.output("project delete green");
    assert!(deleted.status.success(), "{deleted:?}");
    admin.fails("project show green", NOT_FOUND);
    assert_eq!(admin.names("identity list"), ["red/ci"]);

    let (user, socket) = (cluster.user_with(String::new()), cluster.socket(0));
    let socket = socket.display();
    user.run(&format!(
        "context set team --api {api} --token-file red.token"
    ));
    user.run(&format!("context set ops --socket {socket} --project blue"));
    user.run("context use team");
    let config = cluster.lab.dir().join("config/godwit");
    assert_eq!(mode(&config.join("contexts.json")), 0o600);
    assert_eq!(user.run("whoami")["name"], "identity red/ci");
    assert_eq!(user.run("whoami --context ops")["project"], "blue");
    assert_eq!(
        user.run("whoami --context ops --project red")["project"],
        "red"
    );
    user.fails("whoami --context typo", NOT_FOUND);
    user.fails(&format!("whoami --context ops --socket {socket}"), 2);
    user.fails("whoami --context ops --project typo", NOT_FOUND);

    // An address from elsewhere gets neither the context's token nor its project.
    user.fails(&format!("whoami --api {api}"), 2);
    user.fails(
        &format!("context set team --api https://{}", free_address()),
        2,
    );
    let local = user.run(&format!("whoami --socket {socket}"));
    assert_eq!(local["roles"], json!([{"role": "admin"}]));
    assert_eq!(local["project"], Value::Null);

    // Scripts capture a token from stdout, and pass it in the environment.
    let create = "identity create look --role viewer --project blue";
    let created = admin.command(create).output().unwrap();
    let token = String::from_utf8(created.stdout).unwrap();
    let mut command = user.command(&format!("whoami -o json --api {api}"));
    let output = command.env("GODWIT_TOKEN", token).output().unwrap();
    let caller: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(caller["name"], "identity blue/look");
    assert_eq!(
        caller["roles"],
        json!([{"role": "viewer", "project": "blue"}])
    );
    assert!(config.join("contexts.json.known-nodes").exists());

    let left = user.run("context delete team");
    assert_eq!(left["current"], Value::Null);
    assert_eq!(left["contexts"].as_object().unwrap().len(), 1);
}
