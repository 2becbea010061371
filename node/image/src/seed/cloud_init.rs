//! The seed for cloud-init. Godwit's settings follow the unchanged user data as a second MIME part.

use data_encoding::BASE64_MIME;
use godwit_proto::api::Provisioner;

use super::user_data::{CLOUD_CONFIG, has, has_cloud_init_header, is_cloud_config, is_message};
use super::yaml::{Node, quoted};
use super::{Contents, Input};

/// The second part appends to lists, and leaves everything else as the first part has it.
const MERGE: &str = "list(append)+dict(no_replace,recurse_list)";

/// cloud-init's own default matches the NIC's MAC address, and makes systemd-networkd ignore the search domain. Only
/// netplan can match by driver. The name sorts last, so that configuration added in the guest takes precedence.
const NETPLAN_DHCP: &str = "version: 2
ethernets:
  zz-default:
    match:
      driver: virtio_net
    dhcp4: true
    dhcp4-overrides:
      use-domains: true
";

/// Regenerates the default network configuration at each boot, without repeating any other first-boot step. As vendor
/// data, it can be overridden by the user data.
const REFRESH_NETWORK: &str =
    "#cloud-config\nupdates:\n  network:\n    when: [boot-new-instance, boot]\n";

/// Makes systemd log in on the serial console. It runs at each start, before there is a login there; systems without
/// systemd ask for a password.
const CONSOLE_LOGIN: &str = r#"bootcmd:
  - - sh
    - -c
    - |
      unit=/run/systemd/system/serial-getty@ttyS0.service.d
      [ -d /run/systemd/system ] && mkdir -p "$unit" || exit 0
      printf '[Service]\nExecStart=\nExecStart=-/sbin/agetty --autologin root --noclear --keep-baud 115200,57600,38400,9600 - $TERM\n' >"$unit/godwit.conf"
      systemctl daemon-reload
"#;

pub(super) fn write(input: &Input<'_>, contents: &mut Contents) {
    if input.seed.network_config.is_none() {
        if input.seed.provisioner == Some(Provisioner::CloudInitNetplan) {
            contents.add("network-config", NETPLAN_DHCP);
        } else if input.seed.mac_may_change {
            contents.add("vendor-data", REFRESH_NETWORK);
        }
    }
    let own = settings(input);
    if input.text.trim().is_empty() {
        let own = if own.is_empty() { "{}\n" } else { &own };
        return contents.add("user-data", format!("{CLOUD_CONFIG}\n{own}"));
    }
    if !has_cloud_init_header(input.text) {
        contents.warn("cloud-init will ignore the user data: its first line must be exactly #cloud-config, or start with #! for a script");
    }
    if own.is_empty() {
        return contents.add("user-data", input.data);
    }
    // `str()` lets a list replace a string. That repairs a key written as a string, but would delete users written as one.
    let (users, strings) = match input.has_login() && needs_default_user(input, contents) {
        true => ("users: [default]\n", ""),
        false => ("", "+str()"),
    };
    let own = format!("{CLOUD_CONFIG}\n{own}{users}");
    contents.add(
        "user-data",
        join(input.data, &own, &format!("{MERGE}{strings}")),
    );
}

/// The options as cloud-config, without its header.
fn settings(input: &Input<'_>) -> String {
    let mut text = String::new();
    if !input.keys.is_empty() {
        text += "ssh_authorized_keys:\n";
        for key in &input.keys {
            text += &format!("  - {}\n", quoted(key));
        }
    }
    if let Some(hash) = &input.password_hash {
        // By default, the password expires at the first login.
        text += &format!(
            "password: {}\nchpasswd:\n  expire: false\nssh_pwauth: {}\n",
            quoted(hash),
            input.seed.ssh_password
        );
    }
    if input.seed.console_login {
        text += CONSOLE_LOGIN;
    }
    text
}

/// Whether to append the default user to `users`. Warns about settings that defeat the key or the password.
fn needs_default_user(input: &Input<'_>, contents: &mut Contents) -> bool {
    let text = input.text.trim_start();
    if !is_cloud_config(text) {
        // Templates, archives, includes and MIME parts can set `users` too.
        let may_set_users = has_cloud_init_header(text) && !text.starts_with("#!");
        if may_set_users {
            contents.warn("this form of user data is not inspected: if it sets `users`, write that as a list, to which the image's \
                 default user (usually with sudo) is added for the SSH key and password");
        }
        return may_set_users;
    }
    let Some(config) = Node::parse(text) else {
        return false;
    };
    let is_list = |node: &Node| node.list().is_some() || node.is_alias();
    if !config.get("ssh_authorized_keys").is_none_or(is_list) {
        contents
            .warn("SSH keys may be lost: `ssh_authorized_keys` in the user data must be a list");
    }
    let passwords = config
        .get("chpasswd")
        .and_then(|node| node.get("users").or(node.get("list")));
    if input.password_hash.is_some() && passwords.or(config.get("password")).is_some() {
        contents
            .warn("the password is ignored, because the user data sets `password` or `chpasswd`");
    }
    // A top-level `user` defines a default user, who is always created.
    let (Some(users), None) = (config.get("users"), config.get("user")) else {
        return false;
    };
    let items = users.list().unwrap_or(std::slice::from_ref(users));
    let mut names = items
        .iter()
        .filter_map(Node::name)
        .flat_map(|names| names.split(','));
    if users.get("default").is_some() || names.any(|name| name.trim() == "default") {
        return false;
    }
    contents.warn(match is_list(users) {
        true => "the SSH key and password apply to the image's default user, so that user is added to the `users` list, \
                 with the image's settings (usually including sudo); other users need their own `ssh_authorized_keys`",
        false => "the SSH key and password apply to the image's default user, which `users` in the user data omits: \
                  write `users` as a list that includes `- default`",
    });
    is_list(users)
}

/// Both as the parts of a MIME message, which cloud-init takes one after the other (RFC 2046, section 5.1).
fn join(data: &[u8], own: &str, merge: &str) -> Vec<u8> {
    let boundaries = (0..).map(|number| format!("==godwit{number}=="));
    let is_free = |boundary: &String| !has(data, boundary.as_bytes());
    let boundary = boundaries.into_iter().find(is_free).unwrap_or_default();
    let mut message = format!(
        "Content-Type: multipart/mixed; boundary=\"{boundary}\"\nMIME-Version: 1.0\n\n--{boundary}\n"
    )
    .into_bytes();
    match is_message(data) {
        // It has a header of its own, and so is a part as it is.
        true => message.extend(data),
        // cloud-init detects the format from the first line.
        false => message.extend(part("text/plain", "user-data", data).bytes()),
    }
    message.extend(format!("\n--{boundary}\nMerge-Type: {merge}\n").bytes());
    message.extend(part("text/cloud-config", "godwit", own.as_bytes()).bytes());
    message.extend(format!("\n--{boundary}--\n").bytes());
    message
}

fn part(kind: &str, name: &str, data: &[u8]) -> String {
    format!(
        "Content-Type: {kind}\nContent-Transfer-Encoding: base64\n\
         Content-Disposition: attachment; filename=\"{name}\"\n\n{}",
        BASE64_MIME.encode(data).replace('\r', "")
    )
}
