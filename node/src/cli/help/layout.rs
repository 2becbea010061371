//! What the help shows first. Commands are named without `godwit`.

/// A command, a heading, and the subcommands under it. `-h` describes a command's first group, and names the others.
#[rustfmt::skip]
pub(super) const GROUPS: &[[&str; 3]] = &[
    ["", "Common", "run cluster node image vm backup ui doctor"],
    ["", "Resource", "pool volume network security-group rule"],
    ["", "Monitoring", "top event migration operation job notify audit"],
    ["", "Access", "project identity whoami context"],
    ["", "Automation", "apply inventory completions"],
    ["", "Standalone VM", "migrate receive restore snapshot"],
    ["", "Testing", "demo bench chaos"],
    ["vm", "Common", "create list show start stop ssh migrate delete"],
    ["vm", "Power", "reboot reset pause resume wait"],
    ["vm", "Access", "console logs screen forward"],
    ["vm", "Configuration", "set settings rename disk nic iso eject"],
    ["vm", "Copy", "snapshot snapshots rollback clone import"],
    ["vm", "Planning", "forecast explain"],
    ["cluster", "Common", "init token join status settings"],
    ["cluster", "Maintenance", "upgrade roll rebalance renumber leave"],
    ["cluster", "Certificate", "client ca"],
    ["cluster", "Recovery", "backup restore recover"],
    ["node", "Common", "list show set drain restore remove"],
    ["node", "Maintenance", "cordon uncordon prepare-shutdown rotate-certificate"],
    ["volume", "Common", "create list show set resize move export delete"],
    ["volume", "Repair", "scrub clear-damage discard-replica recover retained saved-blocks"],
    ["backup", "Common", "target schedule create list restore ls extract"],
    ["backup", "Maintenance", "verify repair delete prune"],
];

/// A command, and the options that its `-h` shows and its `--help` begins with. Other commands describe as many as fit, and name the rest.
#[rustfmt::skip]
pub(super) const COMMON_OPTIONS: &[[&str; 2]] = &[
    ["run", "memory cpus keep disk-size ssh-key cdrom"],
    ["migrate", "from to token-file downtime-limit"],
    ["vm create", "image ssh-key vcpus memory disk-size net failover"],
    ["vm import", "name net pool start dry-run"],
    ["vm migrate", "target selector dry-run downtime-limit bandwidth detach"],
    ["vm set", "selector vcpus memory failover label protect"],
    ["cluster init", "listen advertise name cluster-name data-dir"],
    ["cluster join", "token-file listen advertise name witness"],
];
