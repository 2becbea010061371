//! The formats of feature levels 1 and 2, whose records could not gain fields. Everything else uses the fields.
//!
//! | field | below level 3 |
//! |---|---|
//! | a VM's `firmware` | the kernel path `firmware:auto` or `firmware:PATH` |
//! | a VM's [`GuestOptions`], a volume's `content`, an image's `startup` | labels |
//! | `plan`, `use_reserve`, `reserve_failover_capacity`, `note` and `content` of a command | an optional record next to it |
//! | [`ClusterCommand::Admit`] | a [`NodeCommand::Join`] of the admitting node, with the host in an optional record |
//!
//! They are converted whenever they are read, and written until the cluster has reached level 3.
//! A VM's [`GuestPreferences`] are labels until level 4. See [`released_text`](super::released_text) for the rest of level 3.

use std::borrow::Cow;

use rkyv::{Archive, Deserialize, Serialize};

use super::{
    AdmittedMachine, ClusterCommand, Command, DrainPlan, FeatureLevel, Guest, GuestCommand,
    GuestNote, GuestOptions, GuestPreferences, GuestTemplate, HeartbeatAnswer, Image, Labels,
    NodeCommand, ResourceCommand, Settings, Volume, VolumeContent,
};
use crate::api::Startup;
use crate::firmware::Firmware;
use crate::guest::Kernel;
use crate::record;
use crate::record::{Kind, RecordError, RecordReader, RecordWriter};

const FIRMWARE_PREFIX: &str = "firmware:";
const CONTENT_LABEL: &str = "content";
const DATA: &str = "data";
const STARTUP_LABEL: &str = "startup";

/// A type with fields that are spelled differently below feature level 3.
pub trait Released: Clone {
    /// Moves the old spellings into the fields. [`record!`] calls this when it reads a `converted` record.
    fn upgrade(&mut self);

    /// The reverse of [`Released::upgrade`].
    fn downgrade(&mut self);

    /// The value as it is written in a cluster at `level`.
    fn at_level(&self, level: FeatureLevel) -> Cow<'_, Self> {
        let mut value = Cow::Borrowed(self);
        if level < FeatureLevel::COMMITTED {
            value.to_mut().downgrade();
        }
        value
    }
}

/// Next to [`ClusterCommand::Configure`] and in a snapshot, [`Settings::reserve_failover_capacity`]. Next to another
/// command, the opposite of its `use_reserve`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoomForNodeLoss {
    /// Whether failover capacity is reserved.
    pub kept: bool,
}
record!(RoomForNodeLoss, Kind::RoomForNodeLoss, version = 1);

/// The optional records next to a command in a log entry.
#[derive(Debug, Default)]
pub(super) struct SideRecords {
    admitted: Option<AdmittedMachine>,
    plan: Option<DrainPlan>,
    room: Option<RoomForNodeLoss>,
    content: Option<VolumeContent>,
    note: Option<GuestNote>,
}

impl SideRecords {
    /// Converts a command to the released format.
    pub(super) fn split(mut command: Command) -> (Command, Self) {
        let mut side = Self {
            plan: command.plan_mut().and_then(Option::take).map(|plan| *plan),
            ..Self::default()
        };
        if command.use_reserve_mut().is_some_and(std::mem::take) {
            side.room = Some(RoomForNodeLoss { kept: false });
        }
        match &mut command {
            Command::Cluster(ClusterCommand::Admit { by, machine }) => {
                side.admitted = Some(machine.clone());
                command = Command::Node(NodeCommand::Join {
                    report: by.clone(),
                    lower_baseline: false,
                });
            }
            Command::Cluster(ClusterCommand::Configure { settings, .. }) => {
                let kept = settings.reserve_failover_capacity.take();
                side.room = kept.map(|kept| RoomForNodeLoss { kept });
            }
            Command::Resource(ResourceCommand::CreateVolume { content, .. }) => {
                side.content = content.take();
            }
            Command::Guest(GuestCommand::Report(report)) => {
                // A fact stays in the command, where the check of the feature level finds it.
                side.note = report.note.take_if(|note| note.fact.is_none());
            }
            Command::Guest(command) => command.downgrade(),
            _ => {}
        }
        (command, side)
    }

    /// The reverse of [`SideRecords::split`]. A record next to a command that has no such field is ignored.
    pub(super) fn merge(self, mut command: Command) -> Command {
        if let (Some(field), Some(plan)) = (command.plan_mut(), self.plan) {
            *field = Some(Box::new(plan));
        }
        if let (Some(field), Some(room)) = (command.use_reserve_mut(), self.room) {
            *field = !room.kept;
        }
        match &mut command {
            Command::Node(NodeCommand::Join {
                report,
                lower_baseline: false,
            }) => {
                if let Some(machine) = self.admitted {
                    let by = report.clone();
                    command = Command::Cluster(ClusterCommand::Admit { by, machine });
                }
            }
            Command::Cluster(ClusterCommand::Configure { settings, .. }) => {
                let field = &mut settings.reserve_failover_capacity;
                *field = field.or(self.room.map(|room| room.kept));
            }
            Command::Resource(ResourceCommand::CreateVolume { content, .. }) => {
                *content = content.or(self.content);
            }
            Command::Guest(GuestCommand::Report(report)) => {
                report.note = report.note.take().or(self.note);
            }
            _ => {}
        }
        command
    }

    pub(super) fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordError> {
        Ok(Self {
            admitted: reader.optional()?,
            plan: reader.optional()?,
            room: reader.optional()?,
            content: reader.optional()?,
            note: reader.optional()?,
        })
    }

    pub(super) fn write(&self, writer: &mut RecordWriter) -> Result<(), RecordError> {
        self.admitted
            .iter()
            .try_for_each(|it| writer.push_optional(it))?;
        self.plan
            .iter()
            .try_for_each(|it| writer.push_optional(it))?;
        self.room
            .iter()
            .try_for_each(|it| writer.push_optional(it))?;
        self.content
            .iter()
            .try_for_each(|it| writer.push_optional(it))?;
        self.note.iter().try_for_each(|it| writer.push_optional(it))
    }
}

fn upgrade_firmware(kernel: &mut Kernel, firmware: &mut Option<Firmware>) {
    if let Kernel::File(path) = kernel
        && let Some(choice) = path.strip_prefix(FIRMWARE_PREFIX)
    {
        *firmware = Some(choice.into());
        *kernel = Kernel::BuiltIn;
    }
}

fn downgrade_firmware(kernel: &mut Kernel, firmware: &mut Option<Firmware>) {
    // Released versions have no BIOS. It stays in its required field, which needs a higher feature level.
    if let Some(firmware) = firmware.take_if(|firmware| *firmware != Firmware::Bios) {
        *kernel = Kernel::File(format!("{FIRMWARE_PREFIX}{firmware}"));
    }
}

fn upgrade_options(labels: &mut Labels, options: &mut GuestOptions) {
    downgrade_options(labels, options);
    let (others, spelled) = GuestOptions::split(std::mem::take(labels));
    *labels = others;
    (options.ports, options.image) = (spelled.ports, spelled.image);
}

fn downgrade_options(labels: &mut Labels, options: &mut GuestOptions) {
    if let Cow::Owned(all) = options.with_labels(labels) {
        *labels = all;
    }
    (options.ports, options.image) = (Vec::new(), None);
}

fn downgrade_preferences(guest: &mut Guest) {
    let labels = Cow::Owned(std::mem::take(&mut guest.meta.labels));
    guest.meta.labels = std::mem::take(&mut guest.preferences)
        .with_labels(labels)
        .into_owned();
}

/// Removes a label and returns its value.
fn take_label(labels: &mut Labels, key: &str) -> Option<String> {
    let value = labels.value(key)?.to_owned();
    *labels = labels.iter().filter(|(other, _)| *other != key).collect();
    Some(value)
}

fn put_label(labels: &mut Labels, key: &str, value: &str) {
    *labels = labels.iter().chain([(key, value)]).collect();
}

impl Released for GuestTemplate {
    fn upgrade(&mut self) {
        upgrade_firmware(&mut self.boot.kernel, &mut self.firmware);
    }

    fn downgrade(&mut self) {
        downgrade_firmware(&mut self.boot.kernel, &mut self.firmware);
    }
}

impl Released for Guest {
    fn upgrade(&mut self) {
        self.template.upgrade();
        upgrade_options(&mut self.meta.labels, &mut self.options);
        if self.preferences == GuestPreferences::default() {
            (self.meta.labels, self.preferences) =
                GuestPreferences::split(std::mem::take(&mut self.meta.labels));
        }
    }

    fn downgrade(&mut self) {
        self.template.downgrade();
        downgrade_options(&mut self.meta.labels, &mut self.options);
        downgrade_preferences(self);
    }

    fn at_level(&self, level: FeatureLevel) -> Cow<'_, Self> {
        let mut guest = Cow::Borrowed(self);
        if level < FeatureLevel::COMMITTED {
            guest.to_mut().downgrade();
        } else if level < FeatureLevel::OPERATIONS
            && self.preferences != GuestPreferences::default()
        {
            downgrade_preferences(guest.to_mut());
        }
        guest
    }
}

impl GuestCommand {
    fn convert(
        &mut self,
        template: fn(&mut GuestTemplate),
        options: fn(&mut Labels, &mut GuestOptions),
    ) {
        match self {
            Self::Create(new) => {
                template(&mut new.template);
                options(&mut new.labels, &mut new.options);
            }
            Self::Update { template: new, .. } => template(new),
            Self::SetPolicy {
                labels,
                options: new,
                ..
            } => options(labels, new),
            _ => {}
        }
    }
}

impl Released for GuestCommand {
    fn upgrade(&mut self) {
        self.convert(GuestTemplate::upgrade, upgrade_options);
    }

    fn downgrade(&mut self) {
        self.convert(GuestTemplate::downgrade, downgrade_options);
    }
}

impl HeartbeatAnswer {
    fn convert(&mut self, firmware: fn(&mut Kernel, &mut Option<Firmware>)) {
        for guest in self
            .desired
            .iter_mut()
            .flat_map(|desired| &mut desired.guests)
        {
            firmware(&mut guest.machine.boot.kernel, &mut guest.machine.firmware);
        }
    }
}

impl Released for HeartbeatAnswer {
    fn upgrade(&mut self) {
        self.convert(upgrade_firmware);
    }

    fn downgrade(&mut self) {
        self.convert(downgrade_firmware);
    }
}

/// Only "has data" is a label. A released version would keep a label "blank" after the volume was written to, whereas it drops
/// the optional field.
impl Released for Volume {
    fn upgrade(&mut self) {
        if take_label(&mut self.meta.labels, CONTENT_LABEL).is_some_and(|value| value == DATA) {
            self.content = Some(VolumeContent { is_blank: false });
        }
    }

    fn downgrade(&mut self) {
        if self.content.take_if(|content| !content.is_blank).is_some() {
            put_label(&mut self.meta.labels, CONTENT_LABEL, DATA);
        }
    }
}

impl Released for Image {
    fn upgrade(&mut self) {
        if let Some(value) = take_label(&mut self.meta.labels, STARTUP_LABEL) {
            self.startup = Startup::named(&value);
        }
    }

    fn downgrade(&mut self) {
        if let Some(startup) = self.startup.take() {
            put_label(&mut self.meta.labels, STARTUP_LABEL, startup.name());
        }
    }
}

/// The snapshot has the setting in a [`RoomForNodeLoss`] record instead.
impl Released for Settings {
    fn upgrade(&mut self) {}

    fn downgrade(&mut self) {
        self.reserve_failover_capacity = false;
    }
}
