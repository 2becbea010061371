//! The provider under real OpenTofu, against a real cluster. `GODWIT` names another program than the one built beside it.

mod random;
mod settings;
mod support;

use serde_json::json;

use self::support::Site;

const APPLY: &str = "apply -auto-approve";
const DESTROY: &str = "destroy -auto-approve";
/// Exits with 0 if there is nothing to do, and with 2 otherwise.
const PLAN: &str = "plan -detailed-exitcode";
const MEMBER: &str = "token = file(\"red.token\")";

const RESOURCES: &str = r#"
resource "godwit_image" "base" {
  name   = "base"
  source = "base.raw"
}
resource "godwit_volume" "root" {
  name  = "root"
  image = godwit_image.base.name
  size  = "2Mi"
}
resource "godwit_volume" "seed" {
  name = "seed"
  seed = { password = "hunter2-secret" }
}
resource "godwit_vm" "web" {
  name    = "web"
  vcpus   = 1
  memory  = "65536K"
  cmdline = "tick=10000 heartbeat=200 hot-plug=adopt:on"
  labels  = { stop-grace = "1", tier = "web" }
  disks   = [{ volume = godwit_volume.root.id }, { volume = godwit_volume.seed.name, read_only = true }]
  # node
}
"#;

#[test]
fn a_project_member_creates_changes_imports_and_destroys() {
    let Some(site) = Site::start() else { return };
    site.godwit("project create red --vcpus 2");
    site.godwit("identity create red/ci --role operator --out red.token");
    site.write("base.raw", &"x".repeat(1 << 20));
    let web = || site.godwit("vm show red/web");

    site.configure(MEMBER, RESOURCES);
    assert!(!site.tofu(APPLY, 0).contains("hunter2"));
    let created = web();
    assert_eq!(created["state"], "running");
    site.tofu(PLAN, 0);

    // Without `node`, a migration is not drift. With it, the VM returns and grows without a restart.
    site.godwit("vm migrate red/web --target b");
    site.tofu(PLAN, 0);
    let resources = RESOURCES
        .replace("# node", "node = \"a\"")
        .replace("= 1\n", "= 2\n")
        .replace("2Mi", "4M");
    site.configure(MEMBER, &resources);
    // A member may not migrate.
    site.fails(PLAN, "permission denied");
    site.configure("project = \"red\"", &resources);
    site.succeeds(APPLY, "0 added, 2 changed, 0 destroyed");
    let changed = web();
    assert_eq!(changed["id"], created["id"]);
    assert_eq!(changed["node"]["name"], "a");
    assert_eq!(changed["vcpus"], 2);
    assert_eq!(site.godwit("volume show red/root")["size_bytes"], 4 << 20);

    site.godwit("vm set red/web --label tier=db --label extra=1");
    site.configure(
        MEMBER,
        &resources.replace("node = \"a\"", "lifecycle { ignore_changes = [labels] }"),
    );
    site.succeeds(APPLY, "1 changed");
    assert_eq!(web()["labels"]["tier"], "db");
    site.configure(MEMBER, &resources);
    site.godwit("vm rename red/web red/other");
    site.succeeds(APPLY, r#""tier" = "db" -> "web""#);
    assert_eq!(web()["labels"], created["labels"]);

    for (from, to, command, error) in [
        ("4M", "3M", PLAN, "cannot shrink"),
        ("tick=10000", "tick=é", PLAN, "must be ASCII"),
        ("hunter2", "hunter3", PLAN, "seed cannot be changed"),
        ("65536K", "64 parsecs", PLAN, "memory is invalid"),
        ("= 2\n", "= 3\n", PLAN, "quota"),
    ] {
        site.configure(MEMBER, &resources.replace(from, to));
        assert!(!site.fails(command, error).contains("hunter"));
    }
    site.configure(MEMBER, &resources);
    site.tofu(&format!("{PLAN} -refresh=false"), 0);

    // None of these may look like a cluster whose objects are gone.
    site.godwit("identity create stranger --role operator:default --out stranger.token");
    for (settings, error) in [
        ("socket = \"absent.sock\"", "absent.sock"),
        ("project = \"default\"", "is in project red"),
        ("project = \"red\"\n token_file = \"stranger.token\"", "red"),
        ("token = \"hunter2\"", "token"),
        ("token = \"\\n\"", "token is empty"),
    ] {
        site.configure(settings, &resources);
        assert!(!site.fails("plan -refresh-only", error).contains("hunter2"));
    }

    let resources = resources.replace("node = \"a\"", "");
    site.configure(MEMBER, &resources);
    site.tofu("state rm godwit_vm.web", 0);
    site.fails(PLAN, "tofu import godwit_vm.NAME web");
    site.tofu("import godwit_vm.web web", 0);
    site.tofu(PLAN, 0);

    let image = site.godwit("image show red/base");
    site.configure(MEMBER, &resources.replace("source = \"base.raw\"", ""));
    site.tofu("state rm godwit_image.base", 0);
    site.tofu("import godwit_image.base base", 0);
    site.tofu(PLAN, 0);
    // The cluster does not record a source, so an apply only stores it in the state, and uploads nothing.
    site.write("base.raw", &"y".repeat(1 << 20));
    site.configure(MEMBER, &resources);
    site.succeeds(APPLY, "0 added, 1 changed, 0 destroyed");
    site.tofu(PLAN, 0);
    let imported = site.godwit("image show red/base");
    assert_eq!(imported["id"], image["id"]);
    assert_eq!(imported["sha256"], image["sha256"]);

    // A replacement is validated before anything is destroyed, and cannot rely on what another resource releases.
    let replace = "plan -replace=godwit_vm.web -replace=godwit_volume.seed";
    for (from, to, error) in [
        ("vcpus ", "cpu = \"x86_64-v2\"\n vcpus ", "x86-64-v2"),
        ("godwit_volume.root.id", "\"typo\"", "there is no volume"),
        ("= 2\n", "= 3\n", "quota"),
    ] {
        site.configure(MEMBER, &resources.replace(from, to));
        site.fails(replace, error);
    }
    let second = "resource \"godwit_vm\" \"second\" {\n name = \"second\"\n memory = \"64M\"\n depends_on = [godwit_vm.web]\n}";
    site.configure(MEMBER, &(resources.replace("= 2\n", "= 1\n") + second));
    site.fails(PLAN, "quota");

    site.configure(MEMBER, &resources.replace("hunter2", "hunter3"));
    site.fails(
        &format!("{APPLY} -replace=godwit_volume.other"),
        "seed cannot be changed",
    );
    site.succeeds(
        "plan -replace=godwit_volume.seed",
        "2 to add, 0 to change, 2 to destroy",
    );
    site.tofu(DESTROY, 0);
    for kind in ["vm", "volume", "image"] {
        assert_eq!(site.godwit(&format!("{kind} list"))["items"], json!([]));
    }
}

#[test]
fn failures_and_namesakes_never_cost_data() {
    let Some(site) = Site::start() else { return };
    let resources = r#"
        resource "godwit_network" "lan" {
          name   = "lan"
          bridge = "absent0"
        }
        resource "godwit_volume" "data" {
          name = "data"
          size = "1M"
        }
        resource "godwit_vm" "db" {
          name     = "db"
          intent   = "running"
          memory   = "64M"
          disks    = [{ volume = godwit_volume.data.id }]
          networks = [{ network = godwit_network.lan.name }]
          delete_protection = true
        }"#;
    // No node has the bridge. The plan knows that of its own node; on another, the VM is created and cannot start.
    site.configure("", resources);
    site.fails(PLAN, "add the bridge");
    site.configure("", &resources.replace("size =", "node = \"b\"\n size ="));
    assert!(
        site.fails(APPLY, "tofu untaint")
            .contains("node b has not reported")
    );
    let data = site.godwit("volume show data")["id"].clone();
    let resources = resources.replace("running", "stopped");
    site.configure("", &resources);
    site.succeeds(APPLY, "1 added, 1 changed, 1 destroyed");
    assert_eq!(site.godwit("vm show db")["disks"][0]["volume"]["id"], data);
    site.fails(DESTROY, "protected against deletion");

    site.tofu("state rm godwit_network.lan godwit_volume.data", 0);
    site.tofu("import godwit_network.lan lan", 0);
    site.tofu("import godwit_volume.data data", 0);
    site.tofu(PLAN, 0);
    site.configure("", &resources.replace("absent0", "absent1"));
    site.fails(PLAN, "bridge cannot be changed");

    // A mistake in a new device does not cost the VM its old one.
    for reference in ["godwit_volume.data.id", "godwit_network.lan.name"] {
        site.configure("", &resources.replace(reference, "\"typo\""));
        site.fails(APPLY, "there is no");
        let db = site.godwit("vm show db");
        assert_eq!(db["disks"][0]["volume"]["id"], data);
        assert_eq!(db["networks"][0]["network"]["name"], "lan");
    }

    let resources = resources
        .replace("{ volume = godwit_volume.data.id }", "")
        .replace("{ network = godwit_network.lan.name }", "")
        .replace("true", "false\n failover = \"restart=7\"");
    site.configure("", &resources);
    site.tofu(APPLY, 0);
    let db = site.godwit("vm show db");
    assert_eq!((&db["disks"], &db["networks"]), (&json!([]), &json!([])));
    assert_eq!(db["failover"]["restart"]["priority"], 7);
    assert_eq!(site.godwit("volume show data")["id"], data);

    site.godwit("vm create foreign --memory 64M --no-start --disk data");
    site.fails("plan -destroy", "in use by VM foreign");
    site.godwit("vm delete foreign --yes");

    // The way to ask for a re-creation.
    site.configure("", &resources.replace("\"1M\"", "\"512K\""));
    site.tofu("taint godwit_volume.data", 0);
    site.tofu(APPLY, 0);
    assert_eq!(site.godwit("volume show data")["size_bytes"], 512 << 10);

    // Even without a refresh, another volume with the name is not the one in the state.
    site.godwit("volume delete data --yes");
    let namesake = site.godwit("volume create data --size 1M")["id"].clone();
    site.fails(PLAN, "volume data already exists");
    site.tofu(&format!("{DESTROY} -refresh=false"), 0);
    assert_eq!(site.godwit("volume show data")["id"], namesake);
    assert_eq!(site.godwit("vm list")["items"], json!([]));
}
