//! Finds an image's provisioner and default user.

use godwit_boot_files::ReadAt;
use godwit_boot_files::first_boot::{Agent, agent};
use godwit_proto::api::{Provisioner, Provisioning};

use super::yaml::Node;
use super::{ignition, nuageinit, tiny_cloud};

/// Reads how the OS on a raw disk configures itself. This parses the disk's file systems, so call it in a jail.
pub fn detect(disk: &dyn ReadAt) -> Provisioning {
    agent(disk).ok().flatten().map(describe).unwrap_or_default()
}

fn describe(agent: Agent) -> Provisioning {
    let (provisioner, user) = match agent {
        Agent::CloudInit {
            configs,
            uses_netplan,
        } => {
            let configs: Vec<_> = configs
                .iter()
                .filter_map(|text| Node::parse(text))
                .collect();
            let setting = |path: &[&str]| {
                configs
                    .iter()
                    .rev()
                    .find_map(|config| path.iter().try_fold(config, |node, key| node.get(key)))
            };
            let user = setting(&["user"]).and_then(Node::name);
            let user = user.or_else(|| setting(&["system_info", "default_user", "name"])?.text());
            let renderers = setting(&["system_info", "network", "renderers"]).and_then(Node::list);
            // The renderer `eni` needs ifupdown, which `uses_netplan` rules out.
            let prefers_netplan = renderers.is_none_or(|list| {
                list.iter()
                    .filter_map(Node::text)
                    .find(|name| *name != "eni")
                    == Some("netplan")
            });
            let provisioner = match uses_netplan && prefers_netplan {
                true => Provisioner::CloudInitNetplan,
                false => Provisioner::CloudInit,
            };
            (provisioner, user.map(String::from))
        }
        Agent::TinyCloud { config } => {
            let user = config
                .lines()
                .rev()
                .find_map(|line| line.strip_prefix("CLOUD_USER="));
            let user = user
                .unwrap_or(tiny_cloud::USER)
                .trim_matches(['"', '\'', ' ']);
            (Provisioner::TinyCloud, Some(user.into()))
        }
        Agent::Nuageinit => (Provisioner::Nuageinit, Some(nuageinit::USER.into())),
        Agent::Ignition => (Provisioner::Ignition, Some(ignition::USER.into())),
        Agent::Talos => (Provisioner::Talos, None),
    };
    Provisioning {
        provisioner: Some(provisioner),
        default_user: user.filter(|name| Provisioning::is_user_name(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_ins_override_the_default_user_and_the_renderer() {
        let with = |drop_in: &str| {
            let main = "system_info:\n  default_user:\n    name: ubuntu\n";
            describe(Agent::CloudInit {
                configs: vec![main.into(), drop_in.into()],
                uses_netplan: true,
            })
        };
        for (drop_in, user) in [
            ("system_info: {default_user: {shell: sh}}", Some("ubuntu")),
            ("system_info: {default_user: {name: ops}}", Some("ops")),
            ("user: {name: joan}", Some("joan")),
            (&"- ".repeat(100_000), Some("ubuntu")),
            ("user: -oProxyCommand=id", None),
        ] {
            assert_eq!(with(drop_in).default_user.as_deref(), user);
        }
        for (first, expected) in [
            ("eni", Provisioner::CloudInitNetplan),
            ("networkd", Provisioner::CloudInit),
        ] {
            let drop_in = format!("system_info:\n  network:\n    renderers: [{first}, netplan]");
            assert_eq!(with(&drop_in).provisioner, Some(expected));
        }
    }
}
