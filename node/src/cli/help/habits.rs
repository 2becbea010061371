//! Tips for the words of `qm`, `virsh`, `incus` and `docker`. A word that is harmless and means the same in all of them is
//! an alias of its command instead.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Subcommands that delete data or interrupt VMs. A mere similarity in spelling must not lead to one.
const DESTRUCTIVE: &str = "delete rm remove prune discard-replica clear-damage recover restore rollback eject reset stop reboot \
    restart pause suspend drain prepare-shutdown roll leave revoke cancel";

/// Words for the same subcommand, under any command.
const SYNONYMS: [&str; 5] = [
    "list ls ps",
    "show info inspect describe get status",
    "create add new",
    "set edit update modify config",
    "delete remove del rm",
];

/// A command, words that are not among its subcommands, and the tip. The rows of `vm` also apply without a command.
#[rustfmt::skip]
const WORDS: &[[&str; 3]] = &[
    ["vm", "destroy", "`godwit vm stop --force` cuts a VM's power, like virsh destroy; `godwit vm delete` removes a VM, like qm destroy"],
    ["vm", "shutdown poweroff halt", "`godwit vm stop` presses the power button, and forces the VM off after its grace period (30 s by default; see --grace)"],
    ["vm", "kill", "`godwit vm stop --force` cuts a VM's power"],
    ["vm", "undefine remove del", "`godwit vm delete` removes a stopped VM, and keeps its volumes"],
    ["vm", "launch init new add run", "`godwit vm create NAME --image IMAGE` creates and starts a VM; --no-start only creates it"],
    ["vm", "define importovf", "`godwit vm import` reads libvirt XML, Proxmox configurations and OVF; `godwit apply` reads YAML"],
    ["vm", "config edit update", "`godwit vm settings` shows a VM's settings, and `godwit vm set` changes them"],
    ["vm", "dumpxml describe get showcmd pending", "`godwit vm show` shows a VM and its pending changes; with -o yaml, as a file for `godwit apply`"],
    ["vm", "setmem setmaxmem setvcpus desc", "`godwit vm set` has --memory, --vcpus and --description"],
    ["vm", "autostart onboot", "a VM that was running starts again with its node; `godwit vm set --start-priority` sets the order"],
    ["vm", "guest agent qemu-agent-command", "`godwit vm exec`, `godwit vm copy` and `godwit vm password` use the guest agent; `godwit vm show` shows its status"],
    ["vm", "file push pull", "`godwit vm copy` copies a file to or from a VM"],
    ["vm", "set-user-password passwd", "`godwit vm password` sets a user's password"],
    ["vm", "set-user-sshkeys", "`godwit vm ssh-key` authorizes an SSH key"],
    ["vm", "shell", "`godwit vm ssh` and `godwit vm console` log in to a VM; `godwit vm exec` runs a command in it"],
    ["vm", "attach", "`godwit vm console` attaches to a VM's console; `godwit vm disk add` attaches a volume"],
    ["vm", "log", "`godwit vm logs` shows a VM's serial output"],
    ["vm", "vncproxy vncdisplay domdisplay vnc screenshot sendkey send-key", "`godwit vm screen` shows a VM's screen"],
    ["vm", "domifaddr domiflist ip port", "`godwit vm show` lists a VM's NICs and addresses"],
    ["vm", "domblklist", "`godwit vm disk list` lists a VM's disks"],
    ["vm", "attach-disk detach-disk unlink", "`godwit vm disk` adds and removes disks"],
    ["vm", "attach-interface detach-interface", "`godwit vm nic` adds and removes NICs"],
    ["vm", "device attach-device detach-device", "`godwit vm disk`, `godwit vm nic` and `godwit vm iso` change a VM's devices"],
    ["vm", "change-media cdrom", "`godwit vm iso` inserts and ejects ISO images"],
    ["vm", "resize blockresize", "`godwit vm disk resize` grows a disk; `godwit vm set` changes vCPUs and memory"],
    ["vm", "move-disk move_disk blockcopy", "`godwit volume move` moves a disk to another pool"],
    ["vm", "importdisk", "`godwit volume create --from` imports a disk, and `godwit vm disk add` attaches it"],
    ["vm", "move mv domrename", "`godwit vm migrate` moves a VM to another node; `godwit vm rename` renames it"],
    ["vm", "snapshot-create snapshot-create-as", "`godwit vm snapshot VM NAME` takes a snapshot"],
    ["vm", "listsnapshot snapshot-list", "`godwit vm snapshots` lists snapshots"],
    ["vm", "delsnapshot snapshot-delete", "`godwit vm snapshot --help` shows how to delete a snapshot"],
    ["vm", "snapshot-revert revert restore qmrestore", "`godwit vm rollback` returns a VM to a snapshot; `godwit backup restore` restores a backup"],
    ["vm", "backup vzdump export", "`godwit backup create` backs up a VM; `godwit volume export` writes a disk to a file"],
    ["vm", "save managedsave hibernate", "a VM's memory cannot be saved to disk; `godwit vm pause` keeps it on the node"],
    ["vm", "template publish commit", "`godwit image create --from-vm` turns a VM's disk into an image"],
    ["vm", "stats top domstats", "`godwit top` shows the usage of VMs and nodes"],
    ["", "copy cp", "`godwit vm copy` copies a file to or from a VM; `godwit vm clone` copies a VM"],
    ["vm", "virt-clone", "`godwit vm clone` copies a VM"],
    ["", "vms qm container instance domain", "`godwit vm` manages VMs"],
    ["", "images", "`godwit image list` lists images"],
    ["", "pull", "`godwit image pull` downloads an image"],
    ["", "rmi", "`godwit image delete` deletes an image"],
    ["", "nodes nodeinfo host", "`godwit node list` lists nodes"],
    ["", "storage pvesm pool-list vol-list volumes pools", "`godwit pool list` and `godwit volume list` show storage"],
    ["", "net net-list networks", "`godwit network list` lists networks"],
    ["", "status info pvecm", "`godwit cluster status` shows the cluster, and `godwit vm show` a VM"],
    ["", "events monitor", "`godwit event` lists and watches events"],
    ["", "remote login", "`godwit context set` saves the address and credential of a cluster"],
    ["", "version", "`godwit --version` shows the version"],
    ["snapshot", "create list ls", "in a cluster, `godwit vm snapshot` takes a snapshot, and `godwit vm snapshots` lists them"],
    ["cluster", "list nodes", "`godwit node list` lists nodes"],
    ["cluster", "create", "`godwit cluster init` creates a cluster"],
    ["cluster", "add", "`godwit cluster token` admits a node, which then runs `godwit cluster join`"],
    ["cluster", "evacuate", "`godwit node drain` migrates all VMs off a node"],
    ["node", "evacuate maintenance", "`godwit node drain` migrates all VMs off a node"],
    ["image", "copy download", "`godwit image pull` downloads an image"],
];

/// A command, arguments that it does not have, and the tip. An empty list stands for any that is not an option.
#[rustfmt::skip]
const ARGUMENTS: &[[&str; 3]] = &[
    ["migrate", "", "in a cluster, use `godwit vm migrate VM --to NODE`"],
    ["vm migrate", "--live --online --with-local-disks --copy-storage-all", "a running VM is always migrated live, with its local disks: `godwit vm migrate VM --to NODE`"],
    ["vm create", "--cores --sockets", "--vcpus sets the number of vCPUs"],
    ["vm set", "--cores --sockets", "--vcpus sets the number of vCPUs"],
    ["vm create", "--agent on off", "--guest-agent adds the guest agent's channel, and --no-guest-agent omits it"],
    ["vm create", "--name", "the name is the first argument: `godwit vm create NAME`"],
    ["vm set", "--name", "`godwit vm rename` renames a VM"],
    ["vm delete", "--purge --remove-all-storage", "a VM's volumes are kept, unless --volumes deletes them and their data"],
];

/// Replaces clap's guesses in a usage error with a tip, if there is one, and removes those that are destructive.
pub(super) fn advise(program: &Command, mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return error,
    };
    let unknown = error
        .get(context)
        .map(ToString::to_string)
        .unwrap_or_default();
    let (mut command, mut path) = (program, Vec::new());
    for word in words.iter().skip(1).take_while(|word| **word != *unknown) {
        if let Some(inner) = command.find_subcommand(word).filter(|_| word != "help") {
            command = inner;
            path.push(inner.get_name());
        }
    }
    let path = path.join(" ");
    let tip = match context {
        ContextKind::InvalidSubcommand => subcommand_tip(command, &path, &unknown),
        _ if unknown.starts_with('-') => look_up(ARGUMENTS, &path, &unknown),
        _ => look_up(ARGUMENTS, &path, &unknown).or_else(|| look_up(ARGUMENTS, &path, "")),
    };
    let similar = error.remove(ContextKind::SuggestedSubcommand);
    // clap prints an empty line for an empty list.
    if error.get(ContextKind::Suggested) == Some(&ContextValue::StyledStrs(Vec::new())) {
        error.remove(ContextKind::Suggested);
    }
    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedArg);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    } else if let Some(ContextValue::Strings(mut similar)) = similar {
        similar.retain(|name| {
            !has(DESTRUCTIVE, name)
                && command
                    .find_subcommand(name)
                    .is_some_and(|inner| !inner.is_hide_set())
        });
        if !similar.is_empty() {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::Strings(similar),
            );
        }
    }
    error
}

fn subcommand_tip(command: &Command, path: &str, word: &str) -> Option<String> {
    look_up(WORDS, path, word).or_else(|| {
        if path.is_empty() {
            let vm = command.find_subcommand("vm")?;
            return match vm.find_subcommand(word) {
                Some(inner) => Some(format!("for a VM, use `godwit vm {}`", inner.get_name())),
                None => subcommand_tip(vm, "vm", word),
            };
        }
        let mut synonyms = SYNONYMS.iter().find(|words| has(words, word))?.split(' ');
        let inner = synonyms.find_map(|name| command.find_subcommand(name))?;
        Some(format!("use `godwit {path} {}`", inner.get_name()))
    })
}

fn look_up(table: &[[&str; 3]], path: &str, word: &str) -> Option<String> {
    let row = table
        .iter()
        .find(|row| row[0] == path && has(row[1], word))?;
    Some(row[2].to_owned())
}

fn has(words: &str, word: &str) -> bool {
    words.split(' ').any(|one| one == word)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::help::{help_texts, program};

    #[test]
    fn habitual_words_are_aliases_or_get_a_tip() {
        let mut text = help_texts();
        for (line, parts) in [
            ("vm destroy web", &["vm stop --force`", "vm delete`"][..]),
            ("destroy web", &["vm stop --force`", "vm delete`"]),
            ("vm --project red shutdown web", &["vm stop`", "forces"]),
            ("ps -a", &["`godwit vm list`"]),
            ("vm guest exec 100", &["`godwit vm exec`"]),
            ("pool info default", &["`godwit pool show`"]),
            ("migrate web b", &["`godwit vm migrate VM --to NODE`"]),
            ("vm migrate web --live", &["always migrated live"]),
            ("vm strat web", &["'start'"]),
        ] {
            let text = text(line);
            assert!(
                parts.iter().all(|part| text.contains(part)),
                "{line}: {text}"
            );
        }
        for line in [
            "vm ps -a",
            "vm info web",
            "vm restart web",
            "vm rm -f web",
            "vm unpause web",
        ] {
            assert_eq!(text(line), "", "{line}");
        }
    }

    #[test]
    fn no_destructive_command_is_suggested_for_its_spelling() {
        let mut text = help_texts();
        for line in [
            "vm delet",
            "vm rest",
            "vm resett",
            "vm rollbck",
            "volume detach",
            "backup prun",
            "node remov",
        ] {
            let text = text(line);
            assert!(text.contains("unrecognized subcommand"), "{text}");
            assert!(
                !text.split('\'').any(|word| has(DESTRUCTIVE, word)),
                "{text}"
            );
        }
    }

    #[test]
    fn tips_name_commands_and_options_that_exist() {
        let program = program();
        let mut missing = Vec::new();
        for [_, _, tip] in WORDS.iter().chain(ARGUMENTS) {
            for line in tip
                .split('`')
                .filter_map(|part| part.strip_prefix("godwit "))
            {
                let mut words = line.split(' ').filter(|word| *word != word.to_uppercase());
                let found =
                    words.try_fold(&program, |command, word| match word.strip_prefix("--") {
                        Some(long) => command
                            .get_arguments()
                            .any(|option| {
                                option.get_long() == Some(long)
                                    || option
                                        .get_all_aliases()
                                        .is_some_and(|all| all.contains(&long))
                            })
                            .then_some(command),
                        None => command.find_subcommand(word),
                    });
                missing.extend(found.is_none().then_some(line));
            }
        }
        assert_eq!(missing, [""; 0]);
    }
}
