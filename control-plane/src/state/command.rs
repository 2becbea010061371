//! Passes each command to the part of the state that it concerns.

use godwit_proto::cluster::{Command, ObjectRef};

use super::{Context, Refusal, State};

impl State {
    pub(super) fn apply_command(
        &mut self,
        context: &Context<'_>,
        command: &Command,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            Command::Node(command) => self.apply_node(context, command),
            Command::Guest(command) => self.apply_guest(context, command),
            Command::Migration(command) => self.apply_migration(context, command),
            Command::Resource(command) => self.apply_resource(context, command),
            Command::Cluster(command) => self.apply_cluster(context, command),
            Command::Image(command) => self.apply_image(context, command),
            Command::Replica(command) => self.apply_replica(context, command),
            Command::Rebalance(command) => self.apply_rebalance(context, command),
            Command::Roll(command) => self.apply_roll(context, command),
            Command::Notify(command) => self.apply_notify(context, command),
            Command::Health(command) => self.apply_health(context, command),
            Command::Backup(command) => self.apply_backup(context, command),
            Command::Access(command) => self.apply_access(context, command),
            Command::SecurityGroup(command) => self.apply_security_group(context, command),
            Command::Certificate(command) => self.apply_certificate(context, command),
            Command::RaiseLevel(raise) => self.raise_level(context, raise),
        }
    }
}
