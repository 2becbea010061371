//! Backup targets and schedules.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_backup::S3Credentials;
use godwit_backup::calendar::time_zone;
use godwit_control_plane::feature_level::requirement;
use godwit_control_plane::state::check_volume_name;
use godwit_proto::api::{
    self, CreateBackupSchedule, CreateBackupTarget, Named, SetTargetCredentials, label_map, labels,
};
use godwit_proto::cluster::{
    BackupCommand, BackupSchedule, BackupTarget, Command, SchedulePlan, TargetAccess,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{Busy, Disk, FeatureLevel, InUse, NotFound, TimedOut};
use godwit_proto::id::{ScheduleId, TargetId};
use godwit_system::random;

use super::super::collection::{Collection, Deletable};
use super::super::error::ApiError;
use super::super::extract::{Json, Name, NoQuery};
use super::super::idempotency::Requester;
use super::super::openapi::{Routes, changes, creates};
use super::super::schedule::next_run;
use super::super::service::{Api, Decision};
use super::super::time_limit::TimeLimit;
use crate::access::Scoped;

const DAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];
const EVERY_DAY: u8 = 0x7f;

impl Collection for BackupTarget {
    fn view(&self, state: &Scoped<'_>) -> api::BackupTarget {
        let is_shown = !state.access.is_member();
        api::BackupTarget {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            location: if is_shown {
                self.access.location.clone()
            } else {
                String::new()
            },
            endpoint: self.access.endpoint.clone().filter(|_| is_shown),
            region: self.access.region.clone(),
            repository: self.access.repository.clone(),
            damage: self
                .damage
                .as_ref()
                .filter(|damage| damage.is_certain())
                .map(|damage| api::TargetDamage {
                    since: damage.since.into(),
                    backups: Vec::from_iter(damage.backups.iter().filter(|_| is_shown).cloned()),
                    files: Vec::from_iter(damage.files.iter().filter(|_| is_shown).cloned()),
                }),
        }
    }
}

impl Deletable for BackupTarget {
    fn delete_command(&self) -> Command {
        Command::Backup(BackupCommand::DeleteTarget(self.id))
    }
}

impl Collection for BackupSchedule {
    fn view(&self, state: &Scoped<'_>) -> api::BackupSchedule {
        let plan = &self.plan;
        let days = (0..)
            .zip(DAYS)
            .filter(|(day, _)| plan.weekdays != EVERY_DAY && plan.weekdays >> day & 1 == 1);
        let target = state
            .object::<BackupTarget>(plan.target)
            .map(|target| target.meta.name.clone());
        api::BackupSchedule {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            target: Named {
                id: plan.target.to_string(),
                name: target.unwrap_or_default(),
            },
            guests: label_map(&plan.guests),
            at: plan
                .minutes
                .iter()
                .map(|minute| format!("{:02}:{:02}", minute / 60, minute % 60))
                .collect(),
            days: days.map(|(_, name)| name[..3].into()).collect(),
            time_zone: plan.time_zone.clone(),
            keep: plan.keep.into(),
            selected: state.scheduled_guests(plan).count() as u64,
            next_run: next_run(self).map(Into::into),
        }
    }
}

impl Deletable for BackupSchedule {
    fn delete_command(&self) -> Command {
        Command::Backup(BackupCommand::DeleteSchedule(self.id))
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .list_objects::<BackupTarget>("Lists backup targets.")
        .show_object::<BackupTarget>("Shows a backup target.")
        .delete_object::<BackupTarget>(
            "Deletes a backup target. Its repository and backups are kept.",
        )
        .fails(&[InUse, FeatureLevel])
        .post(
            "/v1/backup-targets",
            create_target,
            creates::<api::BackupTarget>("createBackupTarget", "Creates a backup target."),
        )
        .note("If a target with this name and the same repository exists, its location and credentials are replaced.")
        .fails(&[Disk, Busy, TimedOut, FeatureLevel])
        .put(
            "/v1/backup-targets/{backup-target}/credentials",
            set_credentials,
            changes::<api::BackupTarget>(
                "setBackupTargetCredentials",
                "Replaces the S3 credentials of a backup target.",
            ),
        )
        .note("They must be able to read the repository. A running job switches to them when the server rejects its own.")
        .fails(&[Disk, Busy, TimedOut, FeatureLevel])
        .list_objects::<BackupSchedule>("Lists backup schedules.")
        .show_object::<BackupSchedule>("Shows a backup schedule.")
        .delete_object::<BackupSchedule>("Deletes a backup schedule. Its backups are kept.")
        .fails(&[FeatureLevel])
        .post(
            "/v1/backup-schedules",
            create_schedule,
            creates::<api::BackupSchedule>("createBackupSchedule", "Creates a backup schedule."),
        )
        .note("If a schedule with this name exists, its settings are replaced.")
        .fails(&[NotFound, FeatureLevel])
}

async fn create_target(
    api: Api,
    time: TimeLimit,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<CreateBackupTarget>,
) -> Result<Response, ApiError> {
    let is_s3 = request.location.starts_with("s3://");
    let has_s3_options = [&request.endpoint, &request.region, &request.access_key]
        .iter()
        .any(|option| option.is_some());
    if request.password.is_empty() {
        return Err(ApiError::invalid("the password must not be empty"));
    }
    if request.access_key.is_some() != request.secret_key.is_some() || has_s3_options && !is_s3 {
        return Err(ApiError::invalid(
            "endpoint, region and keys are only for an s3:// location, and access_key requires secret_key",
        ));
    }
    if request.session_token.is_some() && request.access_key.is_none() {
        return Err(ApiError::invalid(
            "session_token requires access_key and secret_key",
        ));
    }
    // Every replica keeps the request's digest, against which guesses of the secrets could be tested.
    let asked = requester.request(&CreateBackupTarget {
        password: String::new(),
        secret_key: None,
        session_token: None,
        ..request.clone()
    });
    let (id, name) = (TargetId::from_bytes(random::id()?), request.name.clone());
    // Before a repository is created for nothing.
    check_volume_name(&name.replace('/', " "))
        .map_err(|error| ApiError::invalid(error.message.replace("volume name", "target name")))?;
    api.refresh(false).await?;
    if let Some(needed) =
        api.look(|state| requirement(state, &Command::Backup(BackupCommand::DeleteTarget(id))))
    {
        return Err(needed.error().with_fix("upgrade all nodes").into());
    }
    check_token(&api, request.session_token.as_deref())?;
    time.lift();
    let access = Box::new(api.cluster.register_target(request).await?);
    let put = |_: &Scoped<'_>| {
        Ok(Decision::again(Command::Backup(BackupCommand::PutTarget {
            id,
            name: name.clone(),
            access: access.clone(),
            expected: None,
        })))
    };
    api.create_object::<BackupTarget>(&asked, put).await
}

/// An older node would drop the token, and all of its backups would fail.
fn check_token(api: &Api, token: Option<&str>) -> Result<(), CodedError> {
    match api.look(|state| token.is_none() || state.has_level_4()) {
        true => Ok(()),
        false => Err(CodedError::new(
            FeatureLevel,
            "a session token requires feature level 4 on every node",
        )
        .with_fix("upgrade all nodes, or use permanent credentials")),
    }
}

async fn set_credentials(
    api: Api,
    time: TimeLimit,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<SetTargetCredentials>,
) -> Result<Response, ApiError> {
    // Without the secrets, as when a target is created.
    let asked = requester.request(&request.access_key);
    api.refresh(false).await?;
    let target = api.look(|state| state.resolve::<BackupTarget>(&name).cloned())?;
    if !target.access.location.starts_with("s3://") {
        return Err(ApiError::invalid(
            "only a target with an s3:// location has credentials",
        ));
    }
    check_token(&api, request.session_token.as_deref())?;
    time.lift();
    let credentials = S3Credentials {
        access_key: request.access_key,
        secret_key: request.secret_key,
        session_token: request.session_token,
    };
    let secret_digest = api
        .cluster
        .register_credentials(target.id, credentials)
        .await?;
    let with_secret = |target: &BackupTarget| TargetAccess {
        secret_digest,
        ..target.access.clone()
    };
    let put = |state: &Scoped<'_>| {
        let current = state.resolve::<BackupTarget>(&name)?;
        if current.id != target.id || with_secret(current) != with_secret(&target) {
            return Err(
                CodedError::new(Busy, "the target was moved or replaced meanwhile")
                    .with_fix("try again"),
            );
        }
        Ok(Decision::again(Command::Backup(BackupCommand::PutTarget {
            id: target.id,
            name: target.meta.name.clone(),
            access: Box::new(with_secret(&target)),
            // Otherwise the command would recreate a target that is deleted first.
            expected: state.has_level_4().then_some(current.meta.revision),
        })))
    };
    api.change_object::<BackupTarget>(&asked, put).await
}

async fn create_schedule(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<CreateBackupSchedule>,
) -> Result<Response, ApiError> {
    let minute = |text: &String| {
        let (hour, minute) = text
            .trim()
            .split_once(':')
            .filter(|(_, minute)| minute.len() == 2)?;
        Some(
            hour.parse::<u16>().ok().filter(|hour| *hour < 24)? * 60
                + minute.parse::<u16>().ok().filter(|minute| *minute < 60)?,
        )
    };
    let minutes: Option<std::collections::BTreeSet<u16>> = request.at.iter().map(minute).collect();
    let minutes = Vec::from_iter(
        minutes.ok_or_else(|| ApiError::invalid("at must have times from 00:00 to 23:59"))?,
    );
    let day = |text: &String| {
        DAYS.iter()
            .position(|name| text.len() >= 3 && name.starts_with(&text.to_lowercase()))
    };
    let weekdays = request
        .days
        .iter()
        .try_fold(0_u8, |all, text| Some(all | 1 << day(text)?));
    let weekdays = weekdays
        .ok_or_else(|| ApiError::invalid("days must have days of the week, such as mon or sat"))?;
    let zone = request.time_zone.as_deref().unwrap_or("UTC");
    if time_zone(zone).is_none() {
        return Err(ApiError::invalid(
            "unknown time zone; use an IANA name such as Europe/Berlin, and install tzdata on all nodes",
        ));
    }
    let id = ScheduleId::from_bytes(random::id()?);
    let put = |state: &Scoped<'_>| {
        let plan = SchedulePlan {
            target: state.resolve::<BackupTarget>(&request.target)?.id,
            guests: labels(&request.guests),
            minutes: minutes.clone(),
            weekdays: if weekdays == 0 { EVERY_DAY } else { weekdays },
            time_zone: zone.into(),
            keep: request.keep.counts(),
        };
        Ok(Decision::again(Command::Backup(
            BackupCommand::PutSchedule {
                id,
                name: request.name.clone(),
                plan: Box::new(plan),
            },
        )))
    };
    let applied = api.commit(&requester.request(&request), 0, put).await?;
    let warn = |state: &Scoped<'_>, schedule: &BackupSchedule| {
        let is_empty = state.scheduled_guests(&schedule.plan).next().is_none();
        Vec::from_iter(is_empty.then(|| "the schedule selects no VMs yet".into()))
    };
    Ok(api
        .written_object_with(StatusCode::CREATED, applied, warn)
        .await)
}
