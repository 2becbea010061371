//! The files of the page, which are part of the program.

use std::sync::LazyLock;

use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use godwit_api::ApiError;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::auth;
use crate::https::SecureHost;

macro_rules! files {
    ($($kind:literal: $($path:literal)*;)*) => {
        &[$($(($path, $kind, include_bytes!(concat!("../web/", $path)))),*),*]
    };
}

/// Path, type and content of each file.
pub(crate) const FILES: &[(&str, &str, &[u8])] = files! {
    "text/html; charset=utf-8": "index.html";
    "text/css; charset=utf-8": "app.css";
    "text/javascript; charset=utf-8":
        "access.js"
        "admin/audit.js"
        "admin/fields.js"
        "admin/index.js"
        "admin/infrastructure.js"
        "admin/notifications.js"
        "admin/pool-space.js"
        "admin/resource.js"
        "admin/settings.js"
        "admin/teams.js"
        "advice.js"
        "api.js"
        "bulk/actions.js"
        "bulk/dialog.js"
        "bulk/requests.js"
        "bulk/run.js"
        "bulk/selection.js"
        "commands.js"
        "console.js"
        "declared.js"
        "dom.js"
        "drain-preparation.js"
        "event-log.js" "export.js" "form.js"
        "format.js"
        "go-to.js"
        "health.js"
        "history.js"
        "time-range.js"
        "jobs.js"
        "login.js"
        "main.js"
        "make-guest.js"
        "memory-strip.js"
        "next-step.js"
        "operation.js"
        "plot.js"
        "projects.js"
        "rebalance.js"
        "replicas.js"
        "roll.js"
        "screen/byte-queue.js"
        "screen/input.js"
        "screen/rfb.js"
        "screen/viewer.js"
        "screen/zrle.js"
        "snapshots.js"
        "store.js"
        "theme.js"
        "ui.js"
        "upload.js"
        "views/backup-schedule.js"
        "views/backup-target.js"
        "views/backups.js"
        "views/busiest.js"
        "views/drain.js"
        "views/events.js"
        "views/guest.js"
        "views/guests.js"
        "views/images.js"
        "views/move.js"
        "views/moves.js"
        "views/new-backup-target.js"
        "views/new-guest.js"
        "views/new-image.js"
        "views/new-node.js"
        "views/new-rule.js"
        "views/new-volume.js"
        "views/node.js"
        "views/operations.js"
        "views/overview.js"
        "views/restore.js"
        "views/retained-copies.js"
        "views/rules.js"
        "views/volumes.js"
        "vm/change.js"
        "vm/columns.js"
        "vm/controls.js"
        "vm/access.js"
        "vm/disks.js"
        "vm/hardware.js"
        "vm/nics.js"
        "vm/query.js"
        "vm/rows.js"
        "vm/serial-log.js"
        "vm/settings.js"
        "vm/size.js"
        "vm/standby.js";
};

pub(crate) async fn serve(request: Request) -> Response {
    let path = request.uri().path();
    let name = match path {
        "/" => "index.html",
        path => path.trim_start_matches('/'),
    };
    let found = FILES.iter().find(|(path, _, _)| *path == name);
    let Some((_, kind, content)) = found.filter(|_| request.method() == Method::GET) else {
        let text = format!("path {path:?} not found");
        let error = CodedError::new(ErrorCode::NotFound, text);
        return ApiError::with_status(StatusCode::NOT_FOUND, error).into_response();
    };
    let sockets = match request.extensions().get::<SecureHost>() {
        Some(SecureHost(host)) => format!("wss://{host}"),
        None => format!("ws://{}", auth::host(request.headers()).unwrap_or_default()),
    };
    let policy = HeaderValue::from_str(&policy(&sockets)).expect("the host has been checked");
    let mut answer = (*content).into_response();
    if name == "index.html" {
        answer.headers_mut().insert(header::LINK, LINKS.clone());
    }
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(kind)),
        (header::CONTENT_SECURITY_POLICY, policy),
        // A newer build has other files under the same names.
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
        (
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        ),
        (
            header::REFERRER_POLICY,
            HeaderValue::from_static("no-referrer"),
        ),
        (CROSS_ORIGIN_OPENER, HeaderValue::from_static("same-origin")),
        (
            CROSS_ORIGIN_RESOURCE,
            HeaderValue::from_static("same-origin"),
        ),
    ];
    (headers, answer).into_response()
}

/// nginx accepts 4 KiB of headers by default. The browser finds the modules that do not fit through their imports.
const MAX_LINK_BYTES: usize = 2800;

/// Has the browser ask for the files at once, instead of finding one in the other, and first for those that it waits for
/// before it draws.
static LINKS: LazyLock<HeaderValue> = LazyLock::new(|| {
    let first = [
        "<app.css>; rel=preload; as=style",
        "<theme.js>; rel=preload; as=script",
    ];
    let modules = FILES
        .iter()
        .map(|(path, _, _)| path)
        .filter(|path| path.ends_with(".js") && **path != "theme.js")
        .map(|path| format!("<{path}>; rel=modulepreload"));
    let mut bytes = 0;
    let links: Vec<_> = first
        .map(str::to_owned)
        .into_iter()
        .chain(modules)
        .take_while(|link| {
            bytes += link.len() + 2;
            bytes <= MAX_LINK_BYTES
        })
        .collect();
    HeaderValue::from_str(&links.join(", ")).expect("paths are plain text")
});

const CROSS_ORIGIN_OPENER: header::HeaderName =
    header::HeaderName::from_static("cross-origin-opener-policy");
const CROSS_ORIGIN_RESOURCE: header::HeaderName =
    header::HeaderName::from_static("cross-origin-resource-policy");

/// The page may load and reach what is here, and nothing turns text into markup or scripts. WebSockets are named, since
/// not every browser counts them as `'self'`.
fn policy(sockets: &str) -> String {
    format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self' {sockets}; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    )
}
