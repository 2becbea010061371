//! The table of routes: each path with its function, and what the OpenAPI document says of it.

use std::collections::BTreeMap;

use axum::http::header;
use axum::response::{IntoResponse, Response};
use godwit_proto::api::{
    CONSOLE_PROTOCOL, ClusterStatus, DrainPlan, Event, Explanation, Guest, Migration, Node,
    Operation, Restore, Settings, Usage, WatchLine,
};
use godwit_proto::cluster as stored;
use godwit_proto::codes::ErrorCode::{self, *};
use serde_json::Value;

use super::openapi::{
    self, About, Forecast, Progress, Receipt, Routes, answers, changes, commits, creates, lists,
    shows,
};
use super::routes::operation_records::{CANCEL, LIST};
use super::routes::{
    cluster, console, drains, events, guests, ha_pause, health, migrations, nodes, of_resources,
    usage,
};
use super::service::Api;

pub(super) fn routes() -> Routes {
    let routes = Routes::default();
    let routes = ha_pause::routes(of_the_cluster(of_nodes(of_guests(routes))));
    of_this_node(of_resources(of_migrations(routes)))
}

fn of_guests(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/guests",
            guests::list,
            lists::<Guest>("listGuests", "Lists VMs.").fails(&[NotFound]),
        )
        .post(
            "/v1/guests",
            guests::create,
            creates::<Guest>("createGuest", "Creates and starts a VM.")
                .note(
                    "The VM starts on the specified node, or on a node that the scheduler \
                     chooses. If no node can host the VM, it is not created, and the error lists \
                     the reasons for each node.",
                )
                .fails(&[
                    NotFound,
                    Conflict,
                    InUse,
                    WrongState,
                    NodeNotReady,
                    Unschedulable,
                    NoRoomForNodeLoss,
                ]),
        )
        .post(
            "/v1/guests/explain",
            guests::explain_new,
            shows::<Explanation>(
                "explainNewGuest",
                "Explains where a new VM would be placed, without creating it.",
            )
            .fails(&[NotFound, Unschedulable]),
        )
        .get(
            "/v1/guests/{guest}",
            guests::show,
            shows::<Guest>("showGuest", "Shows a VM and its current resource usage.")
                .note("`usage` is measured by the VM's node. It is absent with `stale=true`."),
        )
        .delete_object::<stored::Guest>("Deletes a stopped VM.")
        .note("The VM's volumes are kept. A VM with `delete_protection` cannot be deleted.")
        .fails(&[Conflict, WrongState])
        .post(
            "/v1/guests/{guest}/start",
            guests::start,
            changes::<Guest>("startGuest", "Starts a VM.").fails(&[
                Conflict,
                WrongState,
                NodeNotReady,
                Unschedulable,
                NoRoomForNodeLoss,
            ]),
        )
        .post(
            "/v1/guests/{guest}/stop",
            guests::stop,
            changes::<Guest>("stopGuest", "Requests a graceful shutdown of a VM.")
                .note(
                    "The VM's `state` shows when it has stopped. With `force=true`, the VM is \
                     forced off without a graceful shutdown.",
                )
                .fails(&[Conflict, WrongState, NodeNotReady]),
        )
        .get(
            "/v1/guests/{guest}/explain",
            guests::explain_guest,
            shows::<Explanation>(
                "explainGuest",
                "Explains where a VM would be started or, if it is running, migrated.",
            ),
        )
        .post(
            "/v1/guests/{guest}/migrate",
            migrations::begin,
            creates::<Migration>(
                "migrateGuest",
                "Starts a live migration of a running VM to another node.",
            )
            .note("The migration's `phase` shows when it has finished.")
            .fails(&[
                ErrorCode::NoRoomForNodeLoss,
                ErrorCode::QuotaExceeded,
                Conflict,
                WrongState,
                NodeNotReady,
                Unschedulable,
                MigrationLimit,
                FeatureLevel,
                ErrorCode::Usage,
            ]),
        )
        .get(
            "/v1/guests/{guest}/forecast",
            migrations::forecast,
            answers::<Forecast>(
                200,
                "forecastMigration",
                "Forecasts a VM's migration without migrating it.",
            )
            .note("The VM's node measures the VM for a few seconds.")
            .reads()
            .fails(&[WrongState, NodeNotReady, Unschedulable, PeerProtocol]),
        )
        .get(
            "/v1/guests/{guest}/console",
            console::connect,
            About::new("connectConsole", "Connects to a console of a running VM.")
                .upgrades(CONSOLE_PROTOCOL)
                .reads()
                .fails(&[WrongState, Console, NodeNotReady]),
        )
        .get(
            "/v1/guests/{guest}/connect",
            console::forward,
            About::new(
                "connectPort",
                "Connects to a TCP port of a running VM on a NAT network.",
            )
            .upgrades(CONSOLE_PROTOCOL)
            .reads()
            .fails(&[WrongState, NodeNotReady, PeerProtocol]),
        )
}

fn of_migrations(routes: Routes) -> Routes {
    routes
        .list_objects::<stored::Migration>("Lists migrations.")
        .note("The cluster keeps the last 1000 finished migrations.")
        .replaced_by(LIST)
        .show_object::<stored::Migration>("Shows a migration.")
        .note(
            "In every migration path, the name or ID of a VM selects that VM's latest migration. A \
             migration's own name (`VM-EPOCH`) takes precedence over a VM's name.",
        )
        .get(
            "/v1/migrations/{migration}/progress",
            migrations::progress,
            answers::<migrations::Progress>(
                200,
                "showProgress",
                "Shows a migration and its progress.",
            )
            .note(
                "With `watch=true`, the response is a stream with one `Progress` per line: all \
                 samples since the migration started, then new samples until it finishes. For a \
                 long migration, some earlier samples are omitted.",
            )
            .or::<Progress>("application/x-ndjson")
            .reads()
            .fails(&[PeerProtocol]),
        )
        .get(
            "/v1/migrations/{migration}/receipt",
            migrations::receipt,
            answers::<Receipt>(200, "showReceipt", "Shows the final report of a migration.")
                .reads()
                .fails(&[PeerProtocol]),
        )
        .post(
            "/v1/migrations/{migration}/cancel",
            migrations::cancel,
            answers::<Option<Migration>>(202, "cancelMigration", "Cancels a migration.")
                .note("Responds once it is canceled. After the handover, it is too late.")
                .reads()
                .fails(&[WrongState, TimedOut]),
        )
        .replaced_by(CANCEL)
        .list_objects::<stored::Operation>("Lists operations (node drains).")
        .replaced_by(LIST)
        .show_object::<stored::Operation>("Shows an operation.")
        .post(
            "/v1/operations/{operation}/pause",
            drains::pause,
            changes::<Operation>("pauseOperation", "Pauses an operation.")
                .note("No new migrations start. Migrations in progress continue.")
                .fails(&[WrongState]),
        )
        .post(
            "/v1/operations/{operation}/resume",
            drains::resume,
            changes::<Operation>("resumeOperation", "Resumes a paused operation.")
                .fails(&[WrongState]),
        )
        .post(
            "/v1/operations/{operation}/abort",
            drains::abort,
            changes::<Operation>("abortOperation", "Aborts an operation.")
                .note(
                    "Migrations in progress continue. VMs that have already migrated stay on \
                     their new nodes, and the node remains cordoned.",
                )
                .fails(&[WrongState]),
        )
        .replaced_by(CANCEL)
        .get(
            "/v1/events",
            events::list,
            lists::<Event>("listEvents", "Lists or watches the latest events.")
                .note(
                    "With `watch=true`, the response is an endless stream with one `WatchLine` \
                     per line. To resume an interrupted watch, set `from` to the last `revision` \
                     received.",
                )
                .or::<WatchLine>("application/x-ndjson")
                .fails(&[NotFound]),
        )
}

fn of_nodes(routes: Routes) -> Routes {
    routes
        .list_objects::<stored::Node>("Lists nodes.")
        .get(
            "/v1/nodes/{node}",
            nodes::show,
            shows::<Node>("showNode", "Shows a node and its load.")
                .note("`usage` is measured by the node. It is absent with `stale=true`."),
        )
        .delete(
            "/v1/nodes/{node}",
            nodes::remove,
            changes::<Node>(
                "removeNode",
                "Removes a node or an admitted host from the cluster.",
            )
            .note(
                "Removing a node that has VMs, or volumes in a local pool, requires `force=true`. \
                 A node that has VMs can be removed only after its lease has expired. By setting \
                 `force`, you confirm that the host is powered off and will stay off. Other nodes \
                 start its VMs, so those VMs would otherwise run twice. A removed node can never \
                 rejoin with the same ID.\n\n\
                 To remove a host that was admitted but has not joined, use its ID from \
                 `admitted` in `/v1/cluster`. The host can then no longer join.",
            )
            .fails(&[InUse, WrongState, NodeNotReady, NoRoomForNodeLoss]),
        )
        .get(
            "/v1/nodes/{node}/drain",
            drains::plan,
            shows::<DrainPlan>("planDrain", "Shows the plan for draining a node.").note(
                "Durations and downtimes are estimated from earlier migration reports and the \
                 VMs' current dirty rates. No VM is affected.",
            ),
        )
        .post(
            "/v1/nodes/{node}/drain",
            drains::begin,
            commits::<Operation>(
                202,
                "drainNode",
                "Starts draining a node: migrates all its VMs to other nodes.",
            )
            .note(
                "The operation's `state` shows when the drain is done, and `blockers` lists the \
                 VMs that cannot migrate. If the request includes a plan's `id`, the drain starts \
                 only if it still matches that plan.",
            )
            .fails(&[
                InUse,
                LimitReached,
                Conflict,
                NoRoomForNodeLoss,
                FeatureLevel,
                ErrorCode::Usage,
            ]),
        )
        .get(
            "/v1/nodes/{node}/restore",
            drains::returns,
            shows::<Restore>(
                "showRestore",
                "Shows the status of the VMs that migrate back to a drained node.",
            ),
        )
        .post(
            "/v1/nodes/{node}/restore",
            drains::restore,
            commits::<Restore>(
                202,
                "restoreNode",
                "Uncordons a node and migrates back the VMs that its drains moved.",
            )
            .note(
                "VMs that were stopped, started or migrated after the drain stay where they are. \
                 Cordoning the node cancels the restore.",
            )
            .fails(&[WrongState, ErrorCode::Usage]),
        )
        .post(
            "/v1/nodes/{node}/cordon",
            nodes::cordon,
            changes::<Node>(
                "cordonNode",
                "Cordons a node: no new VMs are placed on it, and existing VMs stay.",
            )
            .fails(&[InUse, NoRoomForNodeLoss]),
        )
        .post(
            "/v1/nodes/{node}/uncordon",
            nodes::uncordon,
            changes::<Node>(
                "uncordonNode",
                "Uncordons a node and stops its drain, so that VMs can be placed on it again.",
            ),
        )
        .put(
            "/v1/nodes/{node}/labels",
            nodes::replace_labels,
            changes::<Node>("replaceNodeLabels", "Replaces all labels of a node.")
                .note(
                    "Labels that are not in the request are removed, so include the labels you \
                     want to keep.",
                )
                .fails(&[Conflict]),
        )
}

fn of_the_cluster(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/cluster",
            cluster::status,
            answers::<ClusterStatus>(
                200,
                "showCluster",
                "Shows the cluster status as seen by the responding node.",
            )
            .note("The node does not contact other nodes, so this works without quorum.")
            .tells_age(),
        )
        .get(
            "/v1/usage",
            usage::show,
            answers::<Usage>(
                200,
                "showUsage",
                "Shows the resource usage of all nodes and VMs.",
            )
            .note(
                "Nodes are polled at most once every 5 s, and all clients share the result. \
                 `at` is the time of the poll. With `watch=true`, the response is an endless \
                 stream with one such object per line.",
            )
            .or::<Usage>("application/x-ndjson"),
        )
        .post(
            "/v1/cluster/leave",
            cluster::leave,
            answers::<ClusterStatus>(
                202,
                "leaveCluster",
                "Makes the responding node leave the cluster.",
            )
            .note(
                "The node starts to leave. `standing` and `held_up` in `/v1/cluster` show its \
                 progress.",
            )
            .tells_age()
            .reads()
            .fails(&[InUse, WrongState, NotMember]),
        )
        .post(
            "/v1/cluster/raise-baseline",
            cluster::raise_baseline,
            changes::<Settings>(
                "raiseBaseline",
                "Sets the CPU baselines from the current CPUs of all members.",
            )
            .note(
                "VMs with the `cluster` CPU model start with the baseline of their host (`cpu_groups` in the \
                 settings). A host that lacks features of its baseline is listed as `cpu-below-baseline`, and \
                 lowers it for other hosts only after this request. Running VMs keep their CPU features. Below \
                 feature level 5, this raises the cluster's only baseline to the features that all members share.",
            ),
        )
        .get(
            "/v1/cluster/settings",
            cluster::settings,
            shows::<Settings>("showSettings", "Shows the cluster settings."),
        )
        .patch(
            "/v1/cluster/settings",
            cluster::configure,
            changes::<Settings>("changeSettings", "Changes the cluster settings.")
                .fails(&[Conflict, FeatureLevel]),
        )
}

fn of_this_node(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/openapi.json",
            openapi::show,
            answers::<BTreeMap<String, Value>>(200, "showOpenApi", "Shows this OpenAPI document."),
        )
        .get(
            "/healthz",
            health::live,
            answers::<health::Live>(200, "isLive", "Checks that the daemon is responding."),
        )
        .get(
            "/readyz",
            health::ready,
            answers::<health::Ready>(
                200,
                "isReady",
                "Checks whether the node can read and write.",
            )
            .answers::<health::Ready>(503, "The node is not ready."),
        )
        .get(
            "/metrics",
            show_metrics,
            About::new(
                "showMetrics",
                "Shows metrics for the node and its view of the cluster.",
            )
            .text("application/openmetrics-text"),
        )
}

async fn show_metrics(api: Api) -> Response {
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], api.metrics.text()).into_response()
}
