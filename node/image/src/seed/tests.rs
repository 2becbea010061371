//! The contents of seeds.

use std::io::Read;

use super::*;

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f joan";

fn read(volume: &mut [u8], name: &str) -> Option<String> {
    let system = FileSystem::new(Cursor::new(volume), FsOptions::new()).unwrap();
    let mut text = String::new();
    let file = system.root_dir().open_file(name);
    file.ok()?.read_to_string(&mut text).unwrap();
    Some(text)
}

#[test]
fn a_guest_gets_its_name_and_dhcp_without_any_option() {
    let seed = Seed {
        instance_id: "6f1c".into(),
        hostname: "web".into(),
        ..Seed::default()
    };
    let mut volume = seed.volume().unwrap();
    assert_eq!(volume.len(), 1 << 20);
    let system = FileSystem::new(Cursor::new(&mut volume[..]), FsOptions::new()).unwrap();
    assert_eq!(system.volume_label(), "cidata");
    let label = system.read_volume_label_from_root_dir().unwrap();
    assert_eq!(label.as_deref(), Some("cidata"));
    drop(system);
    assert_eq!(
        read(&mut volume, "meta-data").unwrap(),
        "instance-id: \"6f1c\"\nlocal-hostname: \"web\"\nhostname: \"web\"\n"
    );
    assert_eq!(file(&seed, "user-data").unwrap(), "#cloud-config\n{}\n");
    // cloud-init enables DHCP on the first NIC by itself.
    assert_eq!(read(&mut volume, "network-config"), None);
}

#[test]
fn long_texts_get_a_larger_volume() {
    let script = format!("#!/bin/sh\n{}", "# a line\n".repeat(300_000));
    let seed = Seed {
        user_data: Some(script.clone().into_bytes()),
        network_config: Some("\u{feff}version: 2\r\nethernets: {}\r\n".into()),
        ..Seed::default()
    };
    let mut volume = seed.volume().unwrap();
    assert!(read(&mut volume, "user-data").unwrap() == script);
    let networks = read(&mut volume, "network-config").unwrap();
    assert!(networks.starts_with("version"), "{networks}");
}

#[test]
fn errors_tell_what_to_do_and_no_secret_is_shown() {
    let mut seed = Seed {
        ssh_keys: vec!["-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNz\n".into()],
        password: Some("hunter2".into()),
        ..Seed::default()
    };
    let text = CodedError::from(seed.volume().unwrap_err()).to_string();
    assert!(
        text.contains("private key") && text.contains(".pub"),
        "{text}"
    );
    assert!(!format!("{seed:?}").contains("hunter2"));
    seed.ssh_keys = vec![KEY.into()];
    seed.network_config = Some("version: 2\nethernets: [\n".into());
    let text = seed.volume().unwrap_err().to_string();
    assert!(text.contains("line ") && text.contains("network"), "{text}");
}

/// `mtools` reads the volume as it reads a floppy disk.
#[test]
fn mtools_reads_the_volume() {
    use std::process::Command;
    let seed = Seed {
        ssh_keys: vec![KEY.into()],
        ..Seed::default()
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), seed.volume().unwrap()).unwrap();
    let said = Command::new("mtype")
        .arg("-i")
        .arg(file.path())
        .arg("::user-data")
        .output();
    let Ok(said) = said else {
        return godwit_testkit::skipped!("mtools is not installed");
    };
    let text = String::from_utf8_lossy(&said.stdout);
    assert!(
        text.starts_with("#cloud-config\n") && text.contains(KEY),
        "{said:?}"
    );
}

fn warning(data: &[u8], has_key: bool) -> String {
    let seed = Seed {
        user_data: Some(data.into()),
        ssh_keys: has_key.then(|| KEY.into()).into_iter().collect(),
        ..Seed::default()
    };
    seed.check().unwrap().concat()
}

#[test]
fn user_data_that_would_not_run_gets_a_warning() {
    for (data, cause) in [
        ("packages: [nginx]\n", "first line"),
        ("---\n#cloud-config\npackages: [nginx]\n", "first line"),
        ("# cloud-config\npackages: [nginx]\n", "first line"),
        ("#!/bin/sh\r\ntouch /done\r\n", "line endings"),
    ] {
        assert!(warning(data.as_bytes(), false).contains(cause), "{data}");
    }
    for data in [
        &b"\xef\xbb\xbf#cloud-config\r\npackages: [nginx]\r\n"[..],
        b"\n#Cloud-Config\n",
        b"#!/bin/sh\ntouch /done\n",
        b"#include-once\nhttps://example.org/a\n",
        b"## template: jinja\n#cloud-config\n",
        b"Content-Type: multipart/mixed\nMIME-Version: 1.0\n",
        b"",
    ] {
        assert_eq!(warning(data, false), "", "{data:?}");
    }
}

fn with_key(provisioner: Option<Provisioner>, data: &str) -> Seed {
    Seed {
        hostname: "web".into(),
        ssh_keys: vec![KEY.into()],
        user_data: Some(data.into()),
        provisioner,
        ..Seed::default()
    }
}

fn file(seed: &Seed, name: &str) -> Option<String> {
    read(&mut seed.volume().unwrap(), name)
}

#[test]
fn the_default_user_is_added_to_a_users_list_or_a_warning_names_the_cause() {
    let config = |text: &str| format!("#cloud-config\n{text}\n");
    let in_group = config("users:\n- name: joan\n  groups: default");
    let template = format!("## template: jinja\n{}", config("users: [{{ a }}]"));
    let archive = "#cloud-config-archive\n- content: 'users: joan'\n";
    for (data, is_added, cause) in [
        (in_group, true, "is added"),
        (config("users: []"), true, "is added"),
        (config("users: joan"), false, "as a list"),
        (config("users: {joan: true}"), false, "as a list"),
        (config("ssh_authorized_keys:"), false, "must be a list"),
        (config("users: [joan, default]"), false, ""),
        (config("users: joan, default"), false, ""),
        (config("user: joan\nusers: [eve]"), false, ""),
        (config("chpasswd:\n  users: []"), false, ""),
        (template, true, "not inspected"),
        (archive.into(), true, "as a list"),
        ("#!/bin/sh\n".into(), false, ""),
    ] {
        let message = file(&with_key(None, &data), "user-data").unwrap();
        let own = message.rsplit("\n\n").nth(1).unwrap().replace('\n', "");
        let own = data_encoding::BASE64.decode(own.as_bytes()).unwrap();
        assert_eq!(own.ends_with(b"users: [default]\n"), is_added, "{data}");
        let found = warning(data.as_bytes(), true);
        assert!(
            found.contains(cause) && found.is_empty() == cause.is_empty(),
            "{data}: {found}"
        );
        assert_eq!(warning(data.as_bytes(), false), "");
    }
}

#[test]
fn compressed_user_data_is_checked_and_bounded() {
    let gzip = |data: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap()
    };
    assert!(warning(&gzip(b"#cloud-config\nusers: [joan]\n"), true).contains("is added"));
    let large = gzip(&vec![0; 1 << 20]).repeat(17);
    assert!(matches!(decode_user_data(&large), Err(SeedError::TooLong)));
    assert!(matches!(
        decode_user_data(&large[..20]),
        Err(SeedError::Gzip(_))
    ));
}

#[test]
fn the_default_network_survives_a_new_mac_and_a_custom_one_is_left_alone() {
    let mut seed = Seed {
        mac_may_change: true,
        ..Seed::default()
    };
    assert!(file(&seed, "vendor-data").unwrap().contains(", boot]"));
    seed.provisioner = Some(Provisioner::CloudInitNetplan);
    let config = file(&seed, "network-config").unwrap();
    assert!(config.contains("use-domains: true") && !config.contains("macaddress"));
    assert_eq!(file(&seed, "vendor-data"), None);
    for (config, warnings) in [("network: {version: 2}", 0), ("ethernets: {}", 1)] {
        seed.network_config = Some(config.into());
        assert_eq!(file(&seed, "network-config"), seed.network_config);
        assert_eq!(
            (file(&seed, "vendor-data"), seed.check().unwrap().len()),
            (None, warnings)
        );
        seed.provisioner = None;
    }
}

#[test]
fn nuageinit_gets_one_document_with_the_login_among_its_users() {
    let nuageinit = |data| with_key(Some(Provisioner::Nuageinit), data);
    let indented = "#cloud-config\nusers:\n    - default\n    - name: joan\n";
    let with_shell = "#cloud-config\nusers:\n- name: freebsd\n  shell: csh\nfqdn: a\n";
    for (data, position, count) in [
        ("", 0, 1),
        ("#cloud-config\nusers:\n- default\n- name: freebsd\n", 0, 3),
        ("#cloud-config\r\npackages:\r\n  - vim", 0, 1),
        (indented, 0, 3),
        (with_shell, 1, 2),
    ] {
        let mut seed = nuageinit(data);
        seed.password = Some("secret".into());
        let text = file(&seed, "user-data").unwrap();
        assert!(
            text.starts_with("#cloud-config\n") && data.lines().all(|line| text.contains(line))
        );
        let config = Node::parse(&text).unwrap();
        let users = config.get("users").unwrap().list().unwrap();
        assert_eq!(
            (users.len(), users[position].name()),
            (count, Some("freebsd"))
        );
        let value = |key| users[position].get(key).unwrap();
        assert_eq!(
            value("ssh_authorized_keys").list().unwrap()[0].text(),
            Some(KEY)
        );
        assert!(value("passwd").text().unwrap().starts_with("$6$"));
        assert_eq!(seed.check().unwrap(), [""; 0]);
    }
    let seed = nuageinit("#cloud-config\nusers:\n- name: joan\n");
    assert!(seed.check().unwrap()[0].contains("with sudo"));
    for data in [
        "#!/bin/sh\n",
        "#cloud-config\nusers: [joan]\n",
        "#cloud-config\n{a: b}\n",
    ] {
        let seed = nuageinit(data);
        assert_eq!(file(&seed, "user-data").unwrap(), data);
        assert!(seed.check().unwrap()[0].contains("are ignored"));
    }
}

#[test]
fn tiny_cloud_gets_its_keys_from_the_metadata() {
    let data = "#alpine-config\npackages: [vim]\n";
    let mut seed = with_key(None, data);
    assert_eq!(file(&seed, "user-data").unwrap(), data);
    let expected = format!("\nhostname: \"web\"\npublic-keys:\n  - openssh-key: \"{KEY}\"\n");
    assert!(file(&seed, "meta-data").unwrap().ends_with(&expected));
    seed.password = Some("secret".into());
    assert!(seed.check().unwrap()[0].contains("password is ignored"));
    (seed.user_data, seed.provisioner) = (None, Some(Provisioner::TinyCloud));
    let script = file(&seed, "user-data").unwrap();
    assert!(
        script.starts_with("#!") && script.contains(":'$6$"),
        "{script}"
    );
}

#[test]
fn ignition_merges_the_users_config_into_one_with_the_key() {
    let data = r#"{"ignition": {"version": "3.3.0"}}"#;
    let seed = with_key(None, data);
    let config: serde_json::Value = file(&seed, "user-data").unwrap().parse().unwrap();
    let core = serde_json::json!([{"name": "core", "sshAuthorizedKeys": [KEY]}]);
    assert_eq!(config["passwd"]["users"], core);
    let url = format!(
        "data:;base64,{}",
        data_encoding::BASE64.encode(data.as_bytes())
    );
    assert_eq!(config["ignition"]["config"]["merge"][0]["source"], url);
    assert_eq!(seed.user().as_deref(), Some("core"));
    let butane = with_key(Some(Provisioner::Ignition), "variant: fcos\n");
    assert!(matches!(butane.check(), Err(SeedError::NotIgnition)));
}

#[test]
fn a_talos_machine_configuration_is_unchanged() {
    let data = "version: v1alpha1\nmachine:\n  type: worker\n---\nkind: HostnameConfig\n";
    let seed = Seed {
        console_login: true,
        ..with_key(None, data)
    };
    assert_eq!(file(&seed, "user-data").unwrap(), data);
    assert!(seed.check().unwrap()[0].contains("talosctl"));
    assert_eq!(
        file(&with_key(Some(Provisioner::Talos), ""), "user-data"),
        None
    );
}
