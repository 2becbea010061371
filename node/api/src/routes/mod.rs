//! The routes of the API, in one file for each kind of object.

mod audit;
mod backup_deletion;
mod backup_ownership;
mod backup_targets;
mod backups;
mod certificates;
pub(super) mod cluster;
pub(super) mod console;
mod controls;
pub(super) mod drains;
pub(super) mod events;
mod guest_access;
pub(super) mod guests;
pub(super) mod ha_pause;
mod hardware;
pub(super) mod health;
mod history;
mod host_report;
mod identities;
mod image_pulls;
pub(super) mod images;
mod jobs;
pub(super) mod migrations;
mod networks;
pub(super) mod nodes;
mod notifications;
pub(super) mod operation_records;
mod pool_options;
mod preparations;
mod projects;
mod rbd;
mod rebalances;
pub(super) mod replicas;
mod resources;
mod retained;
mod rolls;
mod rules;
mod security_groups;
mod settings;
mod snapshots;
mod space;
pub(super) mod standby;
mod upgrade;
pub(super) mod usage;
mod volume_size;

use super::openapi::Routes;

/// Adds the kinds of resources whose files describe their own routes.
pub(super) fn of_resources(routes: Routes) -> Routes {
    let kinds = [
        images::routes,
        image_pulls::routes,
        resources::routes,
        pool_options::routes,
        space::routes,
        volume_size::routes,
        super::dry_run::routes,
        replicas::routes,
        retained::routes,
        rules::routes,
        security_groups::routes,
        rebalances::routes,
        preparations::routes,
        rolls::routes,
        notifications::routes,
        settings::routes,
        controls::routes,
        guest_access::routes,
        hardware::routes,
        networks::routes,
        upgrade::routes,
        host_report::routes,
        history::routes,
        jobs::routes,
        operation_records::routes,
        snapshots::routes,
        backup_targets::routes,
        backups::routes,
        certificates::routes,
        identities::routes,
        projects::routes,
        audit::routes,
    ];
    kinds.into_iter().fold(routes, |routes, add| add(routes))
}
