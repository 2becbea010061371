//! The table of routes: each path with its function, and what the OpenAPI document says of it.

use std::collections::BTreeMap;

use axum::extract::State as Of;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use godwit_proto::api::{
    CONSOLE_PROTOCOL, ClusterStatus, DrainPlan, Event, Explanation, Guest, Image, Migration,
    Network, Node, Operation, Pool, Restore, Rule, Settings, Usage, Volume, WatchLine,
};
use godwit_proto::codes::ErrorCode::{self, *};
use serde_json::Value;

use super::openapi::{
    self, About, Forecast, Progress, Receipt, Routes, answers, changes, commits, creates, lists,
    shows,
};
use super::routes::resources::{network, pool, volume};
use super::routes::{
    cluster, console, drains, events, guests, health, images, migrations, nodes, operations,
    resources, rules, usage,
};
use super::service::Api;

pub(super) fn routes() -> Routes {
    let routes = Routes::default();
    let routes = of_the_cluster(of_nodes(of_guests(routes)));
    of_this_node(of_images(of_resources(of_migrations(routes))))
}

fn of_guests(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/guests",
            guests::list,
            lists::<Guest>("listGuests", "Lists guests.").fails(&[NotFound]),
        )
        .post(
            "/v1/guests",
            guests::create,
            creates::<Guest>("createGuest", "Creates a guest, and starts it.")
                .note(
                    "The guest is started on the named node, or where the scheduler chooses. If \
                     no node can take it, it is not created, and the error has the obstacles of \
                     each node.",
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
                "Explains where a guest would be placed, without creating it.",
            )
            .fails(&[NotFound]),
        )
        .get(
            "/v1/guests/{guest}",
            guests::show,
            shows::<Guest>("showGuest", "Shows a guest, with what it uses now.")
                .note("`usage` is measured by the guest's node. It is absent with `stale=true`."),
        )
        .delete(
            "/v1/guests/{guest}",
            guests::delete,
            changes::<Guest>("deleteGuest", "Deletes a stopped guest.")
                .note("Its volumes stay.")
                .fails(&[Conflict, WrongState]),
        )
        .post(
            "/v1/guests/{guest}/start",
            guests::start,
            changes::<Guest>("startGuest", "Starts a guest.").fails(&[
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
            changes::<Guest>("stopGuest", "Asks a guest to power off.")
                .note(
                    "The guest's `state` tells when it has. With `force=true` it is ended without \
                     being asked.",
                )
                .fails(&[Conflict, WrongState, NodeNotReady]),
        )
        .put(
            "/v1/guests/{guest}/policy",
            guests::set_policy,
            changes::<Guest>("setGuestPolicy", "Changes a guest's labels and failover.")
                .note(
                    "`labels` replaces all labels of the guest: send those that are to stay, too.",
                )
                .fails(&[Conflict, NoRoomForNodeLoss]),
        )
        .put(
            "/v1/guests/{guest}/size",
            guests::set_size,
            changes::<Guest>(
                "setGuestSize",
                "Changes the vCPUs and memory of a stopped guest.",
            )
            .fails(&[Conflict, WrongState, NoRoomForNodeLoss]),
        )
        .post(
            "/v1/guests/{guest}/eject",
            guests::eject,
            changes::<Guest>("ejectGuest", "Takes all CDs out of a stopped guest.")
                .note("Their volumes stay.")
                .fails(&[Conflict, WrongState]),
        )
        .get(
            "/v1/guests/{guest}/explain",
            guests::explain_guest,
            shows::<Explanation>(
                "explainGuest",
                "Explains where a guest would be started, or moved if it runs.",
            ),
        )
        .post(
            "/v1/guests/{guest}/migrate",
            migrations::begin,
            creates::<Migration>(
                "migrateGuest",
                "Begins to move a running guest to another node.",
            )
            .note("The migration's `phase` tells when it has ended.")
            .fails(&[
                Conflict,
                WrongState,
                NodeNotReady,
                Unschedulable,
                MigrationLimit,
                ErrorCode::Usage,
            ]),
        )
        .get(
            "/v1/guests/{guest}/forecast",
            migrations::forecast,
            answers::<Forecast>(
                200,
                "forecastMigration",
                "Predicts how a guest would move, without moving it.",
            )
            .note("The guest's node measures it for some seconds.")
            .reads()
            .fails(&[WrongState, NodeNotReady, Unschedulable, PeerProtocol]),
        )
        .get(
            "/v1/guests/{guest}/console",
            console::connect,
            About::new(
                "connectConsole",
                "Connects to a console of a running guest.",
            )
            .upgrades(CONSOLE_PROTOCOL)
            .reads()
            .fails(&[WrongState, Console, NodeNotReady]),
        )
        .get(
            "/v1/guests/{guest}/connect",
            console::forward,
            About::new(
                "connectPort",
                "Connects to a TCP port of a running guest on a NAT network.",
            )
            .upgrades(CONSOLE_PROTOCOL)
            .reads()
            .fails(&[WrongState, NodeNotReady, PeerProtocol]),
        )
}

fn of_migrations(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/migrations",
            migrations::list,
            lists::<Migration>("listMigrations", "Lists migrations.")
                .note("The cluster remembers the last 1000 that have ended.")
                .without("node"),
        )
        .get(
            "/v1/migrations/{migration}",
            migrations::show,
            shows::<Migration>("showMigration", "Shows a migration."),
        )
        .get(
            "/v1/migrations/{migration}/progress",
            migrations::progress,
            answers::<migrations::Progress>(
                200,
                "showProgress",
                "Shows a migration and how far it is.",
            )
            .note(
                "With `watch=true` the answer has a `Progress` in each line: all readings since \
                 the migration began, then new ones until it ends. Of a long migration some of \
                 the earlier readings are left out.",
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
            answers::<Option<Migration>>(
                202,
                "cancelMigration",
                "Asks the source of a migration to cancel it.",
            )
            .note("The migration's `phase` tells whether it still could.")
            .reads()
            .fails(&[WrongState]),
        )
        .get(
            "/v1/operations",
            operations::list,
            lists::<Operation>("listOperations", "Lists operations: drains of nodes.")
                .without("node"),
        )
        .get(
            "/v1/operations/{operation}",
            operations::show,
            shows::<Operation>("showOperation", "Shows an operation."),
        )
        .post(
            "/v1/operations/{operation}/pause",
            drains::pause,
            changes::<Operation>("pauseOperation", "Begins no further move.")
                .note("Moves that have begun are finished.")
                .fails(&[WrongState]),
        )
        .post(
            "/v1/operations/{operation}/resume",
            drains::resume,
            changes::<Operation>("resumeOperation", "Goes on with a paused operation.")
                .fails(&[WrongState]),
        )
        .post(
            "/v1/operations/{operation}/abort",
            drains::abort,
            changes::<Operation>("abortOperation", "Ends an operation.")
                .note(
                    "Moves that have begun are finished. Guests that have moved stay where they are, \
                     and the node stays cordoned.",
                )
                .fails(&[WrongState]),
        )
        .get(
            "/v1/events",
            events::list,
            lists::<Event>("listEvents", "Lists the latest events, or watches them.")
                .note(
                    "With `watch=true` the answer has a `WatchLine` in each line and no end. A \
                     client goes on where a watch broke off with `from`, the last `revision` that \
                     it got.",
                )
                .or::<WatchLine>("application/x-ndjson")
                .fails(&[NotFound]),
        )
}

fn of_images(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/images",
            images::list,
            lists::<Image>("listImages", "Lists disk images.").without("node"),
        )
        .post(
            "/v1/images",
            images::import,
            creates::<Image>("importImage", "Creates a disk image from its raw content.")
                .note(
                    "The body is a raw disk of `size_bytes` bytes. The request may take as long as \
                     the client goes on sending.",
                )
                .fails(&[Busy, Disk]),
        )
        .get(
            "/v1/images/{image}",
            images::show,
            shows::<Image>("showImage", "Shows a disk image."),
        )
        .delete(
            "/v1/images/{image}",
            images::delete,
            changes::<Image>("deleteImage", "Deletes a disk image.")
                .note("Volumes that were made from it stay as they are."),
        )
}

fn of_resources(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/pools",
            pool::list,
            lists::<Pool>("listPools", "Lists pools.").without("node"),
        )
        .post(
            "/v1/pools",
            resources::create_pool,
            creates::<Pool>("createPool", "Creates a pool from a directory that exists on nodes.")
                .note("`nodes` of the pool fills with the nodes that reach the directory."),
        )
        .get("/v1/pools/{pool}", pool::show, shows::<Pool>("showPool", "Shows a pool."))
        .delete(
            "/v1/pools/{pool}",
            pool::delete,
            changes::<Pool>("deletePool", "Deletes a pool without volumes.").fails(&[InUse]),
        )
        .get(
            "/v1/volumes",
            volume::list,
            lists::<Volume>("listVolumes", "Lists volumes.").without("node"),
        )
        .post(
            "/v1/volumes",
            resources::create_volume,
            creates::<Volume>("createVolume", "Creates a volume, empty or from a disk image.")
                .note(
                    "With `image` or `seed` the answer comes when the volume has its content.",
                )
                .fails(&[NotFound, NodeNotReady, Disk, ConfigInvalid, PeerProtocol]),
        )
        .get(
            "/v1/volumes/{volume}",
            volume::show,
            shows::<Volume>("showVolume", "Shows a volume."),
        )
        .delete(
            "/v1/volumes/{volume}",
            resources::delete_volume,
            changes::<Volume>("deleteVolume", "Deletes a volume and its image.")
                .note(
                    "The volume is `deleting` until a node has removed the image. With \
                     `keep_image=true` the cluster forgets the volume at once, and the image \
                     stays in the pool.",
                )
                .fails(&[InUse]),
        )
        .get(
            "/v1/networks",
            network::list,
            lists::<Network>("listNetworks", "Lists networks.")
                .note("`nodes` of a network names the nodes that have it.")
                .without("node"),
        )
        .post(
            "/v1/networks",
            resources::create_network,
            creates::<Network>("createNetwork", "Creates a network from bridges of the nodes.").note(
    "Each node looks for the bridge and reports whether it has it; `nodes` of the network names \
     those that do. Guests on the network run only there.",
),
        )
        .get(
            "/v1/networks/{network}",
            network::show,
            shows::<Network>("showNetwork", "Shows a network, and the nodes that have it."),
        )
        .delete(
            "/v1/networks/{network}",
            network::delete,
            changes::<Network>("deleteNetwork", "Deletes a network without guests.")
                .note("The bridges stay.")
                .fails(&[InUse]),
        )
        .get(
            "/v1/rules",
            rules::list,
            lists::<Rule>("listRules", "Lists placement rules.").without("node"),
        )
        .post(
            "/v1/rules",
            rules::create,
            creates::<Rule>("createRule", "Creates a placement rule.")
                .note("It counts for guests that are placed from now on; none is moved for it."),
        )
        .get(
            "/v1/rules/{rule}",
            rules::show,
            shows::<Rule>("showRule", "Shows a placement rule."),
        )
        .delete(
            "/v1/rules/{rule}",
            rules::delete,
            changes::<Rule>("deleteRule", "Deletes a placement rule."),
        )
}

fn of_nodes(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/nodes",
            nodes::list,
            lists::<Node>("listNodes", "Lists nodes.").without("node"),
        )
        .get(
            "/v1/nodes/{node}",
            nodes::show,
            shows::<Node>("showNode", "Shows a node, with its load.")
                .note("`usage` is measured by the node. It is absent with `stale=true`."),
        )
        .delete(
            "/v1/nodes/{node}",
            nodes::remove,
            changes::<Node>(
                "removeNode",
                "Removes a node from the cluster, or a machine that was admitted.",
            )
            .note(
                "A node with guests, or with volumes in a local pool, is removed only with \
                     `force=true`, and one with guests only after its lease has lapsed. By \
                     `force` the client states that the machine is off and stays off: other nodes \
                     start its guests, and would run them twice otherwise. A node that was \
                     removed never comes back under its id.\n\n\
                     A machine that was admitted and has not joined is removed by its id, which \
                     `admitted` of `/v1/cluster` has; it can no longer join then.",
            )
            .fails(&[InUse, WrongState, NodeNotReady, NoRoomForNodeLoss]),
        )
        .get(
            "/v1/nodes/{node}/drain",
            drains::plan,
            shows::<DrainPlan>("planDrain", "Shows what a drain of a node would do.").note(
                "Times and blackouts are reckoned from the receipts of earlier moves and from what \
                 the guests write now. No guest is touched.",
            ),
        )
        .post(
            "/v1/nodes/{node}/drain",
            drains::begin,
            commits::<Operation>(
                202,
                "drainNode",
                "Begins to move all guests away from a node.",
            )
            .note(
                "The operation's `state` tells when it is done, its `blockers` which guests \
                     cannot move. With the `id` of a plan the drain begins only if it does what that \
                     plan says.",
            )
            .fails(&[InUse, LimitReached, Conflict, NoRoomForNodeLoss, ErrorCode::Usage]),
        )
        .get(
            "/v1/nodes/{node}/restore",
            drains::returns,
            shows::<Restore>(
                "showRestore",
                "Shows how the guests stand that are called back to a node.",
            ),
        )
        .post(
            "/v1/nodes/{node}/restore",
            drains::restore,
            commits::<Restore>(
                202,
                "restoreNode",
                "Places guests on a node again, and brings back those that its latest drain moved.",
            )
            .note(
                "Guests that were stopped, started or moved since stay where they are. A cordon ends \
                 the way back.",
            )
            .fails(&[WrongState, ErrorCode::Usage]),
        )
        .post(
            "/v1/nodes/{node}/cordon",
            nodes::cordon,
            changes::<Node>(
                "cordonNode",
                "Places no more guests on a node; those that it has stay.",
            )
            .fails(&[InUse, NoRoomForNodeLoss]),
        )
        .post(
            "/v1/nodes/{node}/uncordon",
            nodes::uncordon,
            changes::<Node>(
                "uncordonNode",
                "Places guests on a node again, and ends its drain.",
            ),
        )
        .put(
            "/v1/nodes/{node}/labels",
            nodes::replace_labels,
            changes::<Node>("replaceNodeLabels", "Replaces all labels of a node.")
                .note(
                    "Labels that are not in the request are gone: send those that are to stay, \
                     too.",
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
                "Shows the cluster as the asked node knows it.",
            )
            .note("The node asks no other, so this works without a majority of the voters.")
            .tells_age(),
        )
        .get(
            "/v1/usage",
            usage::show,
            answers::<Usage>(200, "showUsage", "Shows what all nodes and guests use.")
                .note(
                    "The nodes are asked at most every 5 s, for all clients together: `at` tells \
                     when. With `watch=true` the answer has such a document in each line and no \
                     end.",
                )
                .or::<Usage>("application/x-ndjson"),
        )
        .post(
            "/v1/cluster/leave",
            cluster::leave,
            answers::<ClusterStatus>(
                202,
                "leaveCluster",
                "Takes the asked node out of the cluster.",
            )
            .note(
                "The node begins to leave. `standing` and `held_up` of `/v1/cluster` tell how \
                     far it is.",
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
                "Promises new guests all CPU features that the members share.",
            )
            .note(
                "Guests with the CPU `cluster` see the features of the baseline, \
                     `cpu_baseline` of the settings, and so can move to every member. The \
                     baseline does not rise by itself when the last node that lacks a feature has \
                     gone: this raises it to what all present members have in common. Guests that \
                     exist keep what they were promised. A machine that has less than the new \
                     baseline can no longer join, unless its daemon is started with `--lower-cpu- \
                     baseline`.",
            ),
        )
        .get(
            "/v1/cluster/settings",
            cluster::settings,
            shows::<Settings>("showSettings", "Shows the settings of the cluster."),
        )
        .patch(
            "/v1/cluster/settings",
            cluster::configure,
            changes::<Settings>("changeSettings", "Changes settings of the cluster.")
                .fails(&[Conflict]),
        )
}

fn of_this_node(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/openapi.json",
            openapi::show,
            answers::<BTreeMap<String, Value>>(200, "showOpenApi", "Shows this document."),
        )
        .get(
            "/healthz",
            health::live,
            answers::<health::Live>(200, "isLive", "Tells that the daemon answers."),
        )
        .get(
            "/readyz",
            health::ready,
            answers::<health::Ready>(200, "isReady", "Tells whether the node can read and write.")
                .answers::<health::Ready>(503, "It cannot."),
        )
        .get(
            "/metrics",
            show_metrics,
            About::new(
                "showMetrics",
                "Shows metrics of the node, and of the cluster as it knows it.",
            )
            .text("application/openmetrics-text"),
        )
}

async fn show_metrics(Of(api): Of<Api>) -> Response {
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], api.metrics.text()).into_response()
}
