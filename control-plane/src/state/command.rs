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
            Command::Node(command) => {
                let object = self.apply_node(context, command)?;
                self.end_plan(command);
                Ok(object)
            }
            Command::Guest(command) => self.apply_guest(context, command),
            Command::Migration(command) => self.apply_migration(context, command),
            Command::Resource(command) => self.apply_resource(context, command),
            Command::Cluster(command) => self.apply_cluster(context, command),
            Command::Image(command) => self.apply_image(context, command),
            Command::RaiseLevel(raise) => self.raise_level(context, raise),
            Command::Admit { by, machine } => self.admit(context, by, machine),
            Command::Planned { command, plan } => self.apply_planned(context, command, plan),
            Command::Noted { report, note } => self.apply_noted(context, report, note),
            Command::WithRoom { command, room } => self.apply_with_room(context, command, *room),
            Command::WithContent { command, content } => {
                self.apply_with_content(context, command, *content)
            }
        }
    }
}
