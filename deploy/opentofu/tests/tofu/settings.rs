//! Every VM setting on every surface. A new setting is tested without a change here, unless it depends on others.
//! `chaos-tests/dashboard/check-vm.mjs` does the same for the dashboard.

use godwit_proto::settings::{Kind, Setting, Unit, Values};
use serde_json::{Value, json};

use super::support::Site;
use super::{APPLY, PLAN};

/// The settings of a VM with firmware, which those of a VM with a kernel exclude.
const WITH_FIRMWARE: [&str; 2] = ["firmware", "pc."];

/// A setting, a surface that does not have it, and why.
#[rustfmt::skip]
const EXCEPTIONS: [[&str; 3]; 4] = [
    ["address", "clone", "only one VM can have it"],
    ["ports", "clone", "they would collide with the original's"],
    ["hardware.uuid", "clone", "only one VM can have it"],
    ["delete_protection", "clone", "a copy is often temporary"],
];

/// A value other than the default, as it is typed.
fn sample(setting: &Setting, vm: &str) -> String {
    match (setting.name, setting.kind) {
        ("address", _) => {
            return format!(
                "198.51.100.{}",
                vm.trim_matches(|c: char| !c.is_ascii_digit())
                    .parse()
                    .unwrap_or(1)
            );
        }
        ("ports", _) => "8000-8009",
        ("firmware", _) => "auto",
        ("boot.kernel", _) => "disk",
        ("boot.initrd", _) => "/usr/share/godwit-test-initrd",
        ("boot_order", _) => "disk1,disk0",
        ("hardware.uuid", _) => "01234567-89ab-cdef-0123-456789abcdef",
        ("memory_bytes", _) => "256M",
        ("huge_pages", _) => "none",
        (_, Kind::Switch) if setting.default == "on" => "off",
        (_, Kind::Switch) => "on",
        (
            _,
            Kind::Number {
                unit: Unit::Bytes | Unit::BytesPerSecond,
                ..
            },
        ) => "128M",
        (_, Kind::Number { min, .. }) => return (min + 1).to_string(),
        (_, Kind::Choice { choices }) => choices[1].word,
        (_, Kind::Labels) => "a=b",
        (_, Kind::Failover) => "restart=3",
        (_, Kind::Text | Kind::Order) => "text",
    }
    .into()
}

struct Profile {
    site: Site,
    settings: Vec<&'static Setting>,
    has_firmware: bool,
}

impl Profile {
    fn values(&self, vm: &str) -> Values {
        let mut values = Values::default();
        for setting in &self.settings {
            let value = setting
                .kind
                .parse(&sample(setting, vm))
                .expect("a valid sample");
            assert_ne!(value, setting.default_value(), "{}", setting.name);
            values.insert(setting.name, value);
        }
        values
    }

    /// Creates the volumes of a VM. Returns their names and IDs as disks.
    fn volumes(&self, vm: &str) -> Vec<(String, &'static str)> {
        let ids = ["disk0", "disk1"]
            .into_iter()
            .chain(self.has_firmware.then_some("tpm-state"));
        let create = |id| {
            self.site
                .godwit(&format!("volume create {vm}-{id} --size 1M --node a"));
            (format!("{vm}-{id}"), id)
        };
        ids.map(create).collect()
    }

    fn options(&self, vm: &str, creates: bool) -> String {
        let options = self.settings.iter().map(|setting| match setting.option {
            "rng" if creates => "--no-rng".into(),
            "guest-agent" if creates => "--guest-agent".into(),
            option => format!("--{option}={}", sample(setting, vm)),
        });
        Vec::from_iter(options).join(" ")
    }

    fn create(&self, vm: &str, options: &str) {
        let disks = self.volumes(vm).into_iter();
        let disks = disks.map(|(volume, id)| format!(" --disk {volume},id={id}"));
        self.site.godwit(&format!(
            "vm create {vm} --net default {options}{}",
            String::from_iter(disks)
        ));
    }

    fn hcl(&self, vm: &str, disks: &[(String, &str)], has_settings: bool) -> String {
        let mut text =
            format!("resource \"godwit_vm\" \"{vm}\" {{\nname = \"{vm}\"\nintent = \"stopped\"\n");
        let disks = disks
            .iter()
            .map(|(volume, id)| json!({"volume": volume, "id": id}));
        text += &format!("disks = {}\n", Value::from_iter(disks));
        text += "networks = [{ network = \"default\" }]\n";
        for (setting, value) in self.values(vm).of_vm().filter(|_| has_settings) {
            let key = setting.name.rsplit('.').next().expect("a name");
            let value = match setting.name {
                // The failover policy includes it.
                "standby" => continue,
                "failover" => json!("standby=3"),
                name if name.contains("_bytes") => json!(sample(setting, vm)),
                _ => value.clone(),
            };
            text += &format!("{} = {value}\n", key.trim_end_matches("_bytes"));
        }
        text + "}\n"
    }

    #[track_caller]
    fn check(&self, surface: &str, vm: &str) {
        let shown = Values::of(&self.site.godwit(&format!("vm settings {vm}")));
        for (setting, value) in self.values(vm).of_vm() {
            let is_exception = |row: &[&str; 3]| row[..2] == [setting.name, surface];
            let has_it = shown.get(setting.name) == Some(value);
            assert_eq!(
                has_it,
                !EXCEPTIONS.iter().any(is_exception),
                "{surface}: {} of {shown:?}",
                setting.name
            );
        }
    }

    fn run(&self, name: &str) {
        let site = &self.site;
        let [created, set, applied, changed, tofu, edited] =
            [1, 2, 3, 4, 5, 6].map(|number| format!("{name}{number}"));
        self.create(
            &created,
            &format!("--no-start {}", self.options(&created, true)),
        );
        self.check("create", &created);
        site.godwit(&format!("vm clone {created} {name}-clone"));
        self.check("clone", &format!("{name}-clone"));
        site.write(
            "export.json",
            &site.godwit(&format!("vm show {created}")).to_string(),
        );
        assert_eq!(site.godwit("apply -f export.json")["changes"], json!([]));
        site.godwit(&format!("backup create {created} --target nas"));
        site.godwit(&format!("vm set {created} --protect off"));
        site.godwit(&format!("vm delete {created} --yes"));
        site.godwit(&format!("backup restore {created}"));
        self.check("backup", &created);

        self.create(&set, "--no-start");
        site.godwit(&format!("vm set {set} {}", self.options(&set, false)));
        self.check("set", &set);

        self.create(&changed, "--no-start");
        for (vm, disks) in [(&applied, self.volumes(&applied)), (&changed, Vec::new())] {
            let mut file = json!(self.values(vm));
            (file["name"], file["intent"]) = (json!(vm), json!("stopped"));
            file["networks"] = json!([{"network": "default"}]);
            file["disks"] = disks
                .iter()
                .map(|(volume, id)| json!({"volume": volume, "id": id}))
                .collect();
            site.write("vm.json", &file.to_string());
            site.godwit("apply -f vm.json");
            self.check("apply", vm);
            assert_eq!(site.godwit("apply -f vm.json")["changes"], json!([]));
        }

        let disks = [self.volumes(&tofu), self.volumes(&edited)];
        for has_settings in [false, true] {
            site.configure(
                "",
                &(self.hcl(&tofu, &disks[0], true) + &self.hcl(&edited, &disks[1], has_settings)),
            );
            site.tofu(APPLY, 0);
        }
        self.check("tofu", &tofu);
        self.check("tofu", &edited);
        site.tofu(PLAN, 0);
    }
}

#[test]
fn every_setting_reaches_every_surface() {
    for has_firmware in [false, true] {
        let Some(site) = Site::start() else { return };
        site.until("cluster status", |status| status["feature_level"] == 5);
        site.write("password", "secret");
        let target = site.path("nas");
        site.godwit(&format!(
            "backup target create nas {} --password-file password",
            target.display()
        ));
        // The minimum memory needs the balloon, so the VM with firmware is the one without it.
        let is_for_firmware = |setting: &Setting| {
            WITH_FIRMWARE
                .iter()
                .any(|start| setting.name.starts_with(start))
                || setting.name == "hardware.balloon"
        };
        let settings = Setting::of_vms().filter(|one| is_for_firmware(one) == has_firmware);
        let profile = Profile {
            site,
            settings: settings.collect(),
            has_firmware,
        };
        profile.run("vm");
    }
}
