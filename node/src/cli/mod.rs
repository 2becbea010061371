//! The command line. Results go to stdout, everything else to stderr. An error is one line with its
//! cause and a fix.

mod access;
mod automation;
mod backup;
mod chaos;
mod cluster;
pub(crate) mod common;
mod demo;
mod doctor;
mod help;
mod monitoring;
mod network;
mod node;
mod operation;
mod placement;
mod processes;
mod standalone;
mod storage;
mod vm;

use std::process::ExitCode;
use std::sync::Arc;

use clap::{Parser, Subcommand};
use godwit_proto::api;
use godwit_proto::codes::ErrorCode;

use godwit_guest::guest_process::guest_slot::GuestSlot;

use self::common::resource::ResourceArgs;
pub use self::help::help_texts;

/// The list of exit codes, for the end of `godwit --help`.
fn exit_codes() -> String {
    let mut text = "Exit codes:
   0  Success; or the VM powered off, rebooted (with --no-reboot), or was
      stopped on request (Ctrl-A x, SIGTERM, SIGINT, SIGHUP, SIGQUIT)"
        .to_owned();
    for code in ErrorCode::ALL {
        text += &format!("\n  {:>2}  {}", code.exit_code(), code.meaning());
    }
    text
}

/// Run virtual machines and live-migrate them between hosts
#[derive(Debug, Parser)]
#[command(name = "godwit", version = godwit_system::version::current(), after_help = exit_codes())]
#[command(subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

// Only the subcommand that runs is constructed. See `help::program` for all of them.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
enum Command {
    Run(Box<standalone::run::Run>),
    Restore(standalone::restore::Restore),
    Migrate(standalone::migrate::Migrate),
    Receive(standalone::receive::Receive),
    #[command(subcommand)]
    Snapshot(Snapshot),
    #[command(subcommand)]
    Bench(standalone::bench::Bench),
    Vm(vm::Vm),
    Node(Box<node::NodeArgs>),
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    Migration(vm::migration::MigrationArgs),
    Event(monitoring::event::EventArgs),
    Pool(ResourceArgs<api::Pool>),
    Volume(storage::volume::VolumeArgs),
    Image(ResourceArgs<api::Image>),
    Network(ResourceArgs<api::Network>),
    SecurityGroup(ResourceArgs<api::SecurityGroup>),
    Rule(ResourceArgs<api::Rule>),
    Backup(backup::BackupArgs),
    Notify(ResourceArgs<api::Receiver>),
    Job(operation::job::JobArgs),
    Operation(operation::OperationArgs),
    Apply(automation::apply::Apply),
    Inventory(automation::inventory::Inventory),
    Project(access::project::ProjectArgs),
    Identity(access::identity::IdentityArgs),
    Whoami(access::identity::WhoAmI),
    Context(access::context::ContextArgs),
    Audit(access::audit::Audit),
    Top(monitoring::top::Top),
    Doctor(doctor::Doctor),
    Ui(monitoring::ui::Ui),
    Demo(demo::Demo),
    #[command(subcommand)]
    Chaos(chaos::Chaos),
    Completions(help::completions::Completions),
    #[command(hide = true)]
    CompleteNames(help::names::CompleteNames),
    #[command(hide = true)]
    ManPages(help::man_pages::ManPages),
    #[command(hide = true)]
    KeepMemory(standalone::keep_memory::KeepMemory),
    #[command(hide = true)]
    LabWatchdog(chaos::lab_helpers::LabWatchdog),
    #[command(hide = true)]
    LabFreeze(chaos::lab_helpers::LabFreeze),
    #[command(hide = true)]
    CheckJail(processes::check_jail::CheckJail),
    #[command(hide = true)]
    Replica(processes::replica_server::ReplicaServer),
    #[command(hide = true)]
    Forwarder(processes::forwarder::Forwarder),
    #[command(hide = true)]
    LookAtDisk(processes::look_at_disk::LookAtDisk),
    #[command(hide = true)]
    RbdHelper(storage::rbd::RbdHelper),
    #[command(hide = true)]
    JobWorker(operation::job::JobWorker),
    /// Test files for the daemon, on disks that may hang
    #[command(hide = true)]
    DiskProbe,
    #[command(hide = true)]
    Vmm(standalone::vmm::Vmm),
    #[command(hide = true)]
    VmmCtl(standalone::vmm_ctl::VmmCtl),
}

/// Inspect snapshots
#[derive(Debug, Subcommand)]
enum Snapshot {
    Inspect(standalone::inspect::Inspect),
}

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    main_beside(|_| {})
}

/// As [`main`], for a program that adds code of its own to guest processes: each calls `beside` once, before it has a
/// guest.
pub fn main_beside(beside: fn(&Arc<GuestSlot>)) -> ExitCode {
    let command = processes::replica_server::ReplicaServer::of_process()
        .map_or_else(|| help::unused_options::parse().command, Command::Replica);
    common::private::keep();
    if matches!(
        command,
        Command::Run(_) | Command::Restore(_) | Command::Receive(_) | Command::Vmm(_)
    ) {
        godwit_system::open_files::reserve_for_vm();
    }
    match command {
        Command::Run(command) => command.execute(),
        Command::Restore(command) => command.execute(),
        Command::Migrate(command) => command.execute(),
        Command::Receive(command) => command.execute(),
        Command::Snapshot(Snapshot::Inspect(command)) => command.execute(),
        Command::Bench(command) => command.execute(),
        Command::Vm(command) => command.execute(),
        Command::Node(command) => command.execute(),
        Command::Cluster(command) => command.execute(),
        Command::Migration(command) => command.execute(),
        Command::Event(command) => command.execute(),
        Command::Pool(command) => command.execute(),
        Command::Volume(command) => command.execute(),
        Command::Image(command) => command.execute(),
        Command::Network(command) => command.execute(),
        Command::SecurityGroup(command) => command.execute(),
        Command::Rule(command) => command.execute(),
        Command::Backup(command) => command.execute(),
        Command::Notify(command) => command.execute(),
        Command::Job(command) => command.execute(),
        Command::Operation(command) => command.execute(),
        Command::JobWorker(_) => godwit_daemon::jobs::worker::main(),
        Command::DiskProbe => godwit_daemon::ProbeProcess::main(),
        Command::Apply(command) => command.run(),
        Command::Inventory(command) => command.run(),
        Command::Project(command) => command.execute(),
        Command::Identity(command) => command.execute(),
        Command::Whoami(command) => command.execute(),
        Command::Context(command) => command.execute(),
        Command::Audit(command) => command.execute(),
        Command::Top(command) => command.execute(),
        Command::Doctor(command) => command.execute(),
        Command::Ui(command) => command.execute(),
        Command::Demo(command) => command.execute(),
        Command::Chaos(command) => command.execute(),
        Command::LabWatchdog(command) => command.execute(),
        Command::LabFreeze(command) => command.execute(),
        Command::Completions(command) => command.execute(),
        Command::CompleteNames(command) => command.execute(),
        Command::ManPages(command) => command.execute(),
        Command::KeepMemory(command) => command.execute(),
        Command::CheckJail(command) => command.execute(),
        Command::Replica(command) => command.execute(),
        Command::Forwarder(command) => command.execute(),
        Command::LookAtDisk(command) => command.execute(),
        Command::RbdHelper(_) => godwit_rbd::helper::main(),
        Command::Vmm(command) => command.execute(beside),
        Command::VmmCtl(command) => command.execute(),
    }
}

#[cfg(test)]
mod tests {
    use crate::cli::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn all_that_could_be_said_to_a_released_build_can_be_said_still() {
        let released = concat!(
            include_str!("../../tests/released/0126b1b/options.txt"),
            include_str!("../../tests/released/249b1025/options.txt")
        );
        let mut program = Cli::command();
        program.build();
        for line in released.lines() {
            // The last word is the option or the argument, those before it the command.
            let (path, said) = line.rsplit_once(' ').unwrap();
            let mut words = path.split_whitespace();
            let command = words.try_fold(&program, |command, word| command.find_subcommand(word));
            let command = command.unwrap_or_else(|| panic!("no such command: {line}"));
            // A placeholder is only text in the help, so it may be renamed.
            let said = if said == "<GUEST>" { "<VM>" } else { said };
            let name = said.trim_matches(['<', '>', '-']);
            let is_known = command.get_arguments().any(|argument| {
                let aliases = argument.get_all_aliases().unwrap_or_default();
                let values = argument.get_value_names().unwrap_or_default();
                match said.starts_with('<') {
                    true => values.iter().any(|value| value == name),
                    false => argument.get_long() == Some(name) || aliases.contains(&name),
                }
            });
            assert!(is_known, "{line}");
        }
    }

    #[test]
    fn a_cluster_moves_guests_between_hosts_only() {
        let is_taken = |mode: &str| {
            let line = ["godwit", "vm", "migrate", "web", "--mode", mode];
            Cli::try_parse_from(line).is_ok()
        };
        assert!(
            ["pre-copy", "post-copy", "hybrid"]
                .into_iter()
                .all(is_taken)
        );
        assert!(!is_taken("local"));
    }

    #[test]
    fn the_help_names_every_exit_code_of_a_command() {
        for code in ErrorCode::ALL {
            let line = format!("\n  {:>2}  ", code.exit_code());
            assert!(exit_codes().contains(&line), "{code:?}");
        }
    }
}
