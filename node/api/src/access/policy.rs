//! The role that each route needs. A route that is not listed needs the administrator of the cluster.

use axum::http::Method;
use godwit_proto::cluster::AccessRole::{self, Admin, Operator, Viewer};
use godwit_proto::codes::ErrorCode;

use self::Need::{Cluster, Login, Project};

/// A role, and where it is needed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Need {
    /// In the project of each object that the request names.
    Project(AccessRole),
    Cluster(AccessRole),
    /// No role, only a valid credential.
    Login,
}

impl Need {
    pub(super) const fn role(self) -> AccessRole {
        match self {
            Project(role) | Cluster(role) => role,
            // Such a route names no object.
            Login => Admin,
        }
    }
}

/// `route` is the path as the table of routes spells it; `None` if no route has the path, which is then not found.
pub(super) fn need(method: &Method, route: Option<&str>) -> Need {
    let Some(route) = route else {
        return Project(Viewer);
    };
    // The router serves HEAD with the route for GET.
    let method = if method == Method::HEAD {
        "GET"
    } else {
        method.as_str()
    };
    match (method, route) {
        ("GET", "/v1/whoami") => Login,
        (
            "GET",
            "/healthz"
            | "/readyz"
            | "/v1/openapi.json"
            | "/v1/cluster"
            | "/v1/cluster/settings"
            | "/v1/cluster/ha"
            | "/v1/events"
            | "/v1/usage"
            | "/v1/history"
            | "/v1/problems"
            | "/v1/guests"
            | "/v1/guests/{guest}"
            | "/v1/volumes"
            | "/v1/volumes/{volume}"
            | "/v1/volumes/{volume}/usage"
            | "/v1/snapshots/{snapshot}/usage"
            | "/v1/retained-copies"
            | "/v1/retained-copies/{retained-copy}"
            | "/v1/images"
            | "/v1/images/{image}"
            | "/v1/image-catalog"
            | "/v1/image-pulls"
            | "/v1/snapshots"
            | "/v1/snapshots/{snapshot}"
            | "/v1/security-groups"
            | "/v1/security-groups/{security-group}"
            | "/v1/jobs"
            | "/v1/jobs/{job}"
            | "/v1/operation-records"
            | "/v1/operation-records/{operation-record}"
            | "/v1/migrations"
            | "/v1/migrations/{migration}"
            | "/v1/projects"
            | "/v1/projects/{project}"
            | "/v1/guests/{guest}/agent"
            | "/v1/guests/{guest}/explain"
            | "/v1/guests/{guest}/history"
            | "/v1/guests/{guest}/settings"
            | "/v1/setting-declarations"
            | "/v1/migrations/{migration}/progress"
            | "/v1/backup-targets/{backup-target}/backups",
        ) => Project(Viewer),
        // Members of projects see only the part of these that they can use, which may be nothing.
        (
            "GET",
            "/v1/nodes"
            | "/v1/nodes/{node}"
            | "/v1/pools"
            | "/v1/pools/{pool}"
            | "/v1/networks"
            | "/v1/networks/{network}"
            | "/v1/backup-targets"
            | "/v1/backup-targets/{backup-target}"
            | "/v1/operations"
            | "/v1/rebalances"
            | "/v1/rules"
            | "/v1/backup-schedules",
        ) => Project(Viewer),
        (
            "GET",
            "/v1/guests/{guest}/console"
            | "/v1/guests/{guest}/connect"
            | "/v1/guests/{guest}/serial-log"
            | "/v1/guests/{guest}/file"
            | "/v1/backup-targets/{backup-target}/files"
            | "/v1/volumes/{volume}/export",
        ) => Project(Operator),
        ("GET", "/v1/audit" | "/v1/identities" | "/v1/identities/{identity}") => Project(Admin),
        (
            "GET",
            "/metrics"
            | "/v1/pools/{pool}/usage"
            | "/v1/pools/{pool}/history"
            | "/v1/cluster/ca"
            | "/v1/cluster/rebalance"
            | "/v1/operations/{operation}"
            | "/v1/rebalances/{rebalance}"
            | "/v1/rolls"
            | "/v1/rolls/{roll}"
            | "/v1/receivers"
            | "/v1/receivers/{receiver}"
            | "/v1/rules/{rule}"
            | "/v1/backup-schedules/{backup-schedule}"
            | "/v1/migrations/{migration}/receipt"
            | "/v1/nodes/{node}/drain"
            | "/v1/nodes/{node}/drain-preparation"
            | "/v1/nodes/{node}/history"
            | "/v1/nodes/{node}/restore",
        ) => Cluster(Viewer),
        ("GET", "/v1/guests/{guest}/forecast") => Cluster(Operator),
        // Each request in a dry run needs its own role too.
        (_, route) if route.starts_with("/v1/dry-runs") => Project(Operator),
        // Most kinds need more, which the route checks.
        ("POST", "/v1/operation-records/{operation-record}/cancel") => Project(Operator),
        (
            "POST",
            "/v1/guests"
            | "/v1/guests/explain"
            | "/v1/volumes"
            | "/v1/retained-copies/{retained-copy}/restore"
            | "/v1/image-pulls"
            | "/v1/images"
            | "/v1/security-groups"
            | "/v1/guests/{guest}/start"
            | "/v1/guests/{guest}/stop"
            | "/v1/guests/{guest}/reboot"
            | "/v1/guests/{guest}/reset"
            | "/v1/guests/{guest}/pause"
            | "/v1/guests/{guest}/resume"
            | "/v1/guests/{guest}/disks"
            | "/v1/guests/{guest}/networks"
            | "/v1/guests/{guest}/remove-device"
            | "/v1/guests/{guest}/eject"
            | "/v1/guests/{guest}/exec"
            | "/v1/guests/{guest}/ssh-keys"
            | "/v1/guests/{guest}/rescue"
            | "/v1/guests/{guest}/snapshots"
            | "/v1/guests/{guest}/clone"
            | "/v1/guests/{guest}/template"
            | "/v1/guests/{guest}/backups"
            | "/v1/snapshots/{snapshot}/rollback"
            | "/v1/jobs/{job}/cancel"
            | "/v1/backup-targets/{backup-target}/restore"
            | "/v1/backup-targets/{backup-target}/volumes"
            | "/v1/backup-targets/{backup-target}/boot-test",
        ) => Project(Operator),
        (
            "PUT",
            "/v1/guests/{guest}/agent"
            | "/v1/guests/{guest}/delete-protection"
            | "/v1/guests/{guest}/hardware"
            | "/v1/guests/{guest}/name"
            | "/v1/guests/{guest}/nic"
            | "/v1/guests/{guest}/file"
            | "/v1/guests/{guest}/password"
            | "/v1/guests/{guest}/policy"
            | "/v1/guests/{guest}/size"
            | "/v1/security-groups/{security-group}"
            | "/v1/volumes/{volume}/size"
            | "/v1/volumes/{volume}/replicas",
        ) => Project(Operator),
        (
            "DELETE",
            "/v1/guests/{guest}"
            | "/v1/guests/{guest}/pending"
            | "/v1/guests/{guest}/rescue"
            | "/v1/security-groups/{security-group}"
            | "/v1/retained-copies/{retained-copy}"
            | "/v1/volumes/{volume}"
            | "/v1/image-pulls/{pull}"
            | "/v1/images/{image}"
            | "/v1/snapshots/{snapshot}",
        ) => Project(Operator),
        (
            "POST",
            "/v1/identities"
            | "/v1/identities/{identity}/revoke"
            | "/v1/backup-targets/{backup-target}/forget",
        ) => Project(Admin),
        ("PUT", "/v1/identities/{identity}/roles") => Project(Admin),
        ("DELETE", "/v1/identities/{identity}") => Project(Admin),
        (
            "POST",
            "/v1/guests/{guest}/migrate"
            | "/v1/guests/{guest}/upgrade"
            | "/v1/migrations/{migration}/cancel"
            | "/v1/nodes/{node}/cordon"
            | "/v1/nodes/{node}/uncordon"
            | "/v1/nodes/{node}/drain"
            | "/v1/nodes/{node}/drain-preparation"
            | "/v1/nodes/{node}/restore"
            | "/v1/operations/{operation}/pause"
            | "/v1/operations/{operation}/resume"
            | "/v1/operations/{operation}/abort"
            | "/v1/rebalances/{rebalance}/pause"
            | "/v1/rebalances/{rebalance}/resume"
            | "/v1/rebalances/{rebalance}/abort"
            | "/v1/rebalances"
            | "/v1/rules"
            | "/v1/volumes/{volume}/move"
            | "/v1/volumes/{volume}/scrub"
            | "/v1/volumes/{volume}/clear-damage"
            | "/v1/backup-targets/{backup-target}/verify"
            | "/v1/backup-targets/{backup-target}/prune",
        ) => Cluster(Operator),
        ("PATCH", "/v1/guests/{guest}/settings") => Project(Operator),
        // All but an upgrade of only VMs need the administrator, which the command checks.
        ("POST", "/v1/rolls") => Cluster(Operator),
        ("PUT", "/v1/guests/{guest}/tuning") => Cluster(Operator),
        ("DELETE", "/v1/rules/{rule}") => Cluster(Operator),
        _ => Cluster(Admin),
    }
}

/// Whether a worker attempts a request. This only gives a clear error early: the other nodes enforce its limits.
pub(super) fn is_served_by_worker(method: &Method, route: &str) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
        || matches!(
            route,
            "/v1/cluster/leave"
                | "/v1/guests/explain"
                | "/v1/nodes/{node}/cordon"
                | "/v1/nodes/{node}/uncordon"
                | "/v1/nodes/{node}/drain"
                | "/v1/nodes/{node}/restart"
                | "/v1/operations/{operation}/abort"
        )
}

/// Whether a request is audited even if it is allowed: a change, or a read of a VM's data.
pub(super) fn is_audited(method: &Method, route: &str) -> bool {
    match *method {
        Method::GET | Method::HEAD => matches!(
            route,
            "/v1/guests/{guest}/console"
                | "/v1/guests/{guest}/connect"
                | "/v1/guests/{guest}/file"
                | "/v1/volumes/{volume}/export"
                | "/v1/backup-targets/{backup-target}/files"
                | "/v1/cluster/state"
        ),
        _ => route != "/v1/guests/explain" && !route.starts_with("/v1/dry-runs"),
    }
}

/// Whether errors with this code name only what the caller has named or may see. Others can name host paths, or the VMs
/// of other projects.
pub(super) const fn may_explain(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::Usage
            | ErrorCode::RequestInvalid
            | ErrorCode::NotFound
            | ErrorCode::AlreadyExists
            | ErrorCode::Conflict
            | ErrorCode::InUse
            | ErrorCode::WrongState
            | ErrorCode::LimitReached
            | ErrorCode::KeyReused
            | ErrorCode::NodeNotReady
            | ErrorCode::NoQuorum
            | ErrorCode::Busy
            | ErrorCode::FeatureLevel
            | ErrorCode::Unauthenticated
            | ErrorCode::Denied
            | ErrorCode::QuotaExceeded
    )
}
