//! The OpenAPI document of the API, made of the same table as the router.
//!
//! ```text
//! table of routes --> the arguments of a route's function: body, query, names, headers  (request)
//!                 '-> what the table says of it: summary, answers, errors               (about)
//!                          types of documents --> schemas by `schemars`                 (schemas)
//! ```
//!
//! A route that is not in the document does not exist, and a document of a request cannot differ from the one
//! that the function takes. Tests compare what the API answers with what the document says of it.

mod about;
mod document;
mod reports;
mod request;
mod schemas;

use std::pin::Pin;
use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{MethodRouter, delete, get, patch, post, put};
use godwit_proto::codes::ErrorCode;

pub(super) use self::about::{About, answers, changes, commits, creates, lists, shows};
pub(super) use self::reports::{Forecast, Progress, Receipt};
use self::request::{Request, Takes};
use self::schemas::Schemas;
use super::response::raw_json;
use super::service::Api;

/// A table of routes: the router, and what the document says of it.
#[derive(Default)]
pub(super) struct Routes {
    router: Router<Api>,
    operations: Vec<Operation>,
}

/// A method of a path.
struct Operation {
    method: &'static str,
    path: String,
    takes: fn(&mut Request, &mut Schemas),
    about: About,
    /// The route that replaces this deprecated one.
    successor: Option<&'static str>,
}

type Responding = Pin<Box<dyn Future<Output = Response> + Send>>;

/// A handler without its type, so that axum's services are compiled once instead of for each route.
#[derive(Clone)]
struct AnyHandler(Arc<dyn Fn(axum::extract::Request, Api) -> Responding + Send + Sync>);

impl Handler<(), Api> for AnyHandler {
    type Future = Responding;

    fn call(self, request: axum::extract::Request, api: Api) -> Responding {
        (self.0)(request, api)
    }
}

macro_rules! methods {
    ($($method:ident)*) => {
        $(
            /// Adds a route with this method.
            pub(super) fn $method<H, T, A>(self, path: &str, route: H, about: About) -> Self
            where
                H: Handler<T, Api, Future = Responding> + Takes<A>,
            {
                let route = AnyHandler(Arc::new(move |request, api| route.clone().call(request, api)));
                self.add(stringify!($method), path, $method(route), H::takes, about)
            }
        )*
    };
}

impl Routes {
    methods!(get post put patch delete);

    fn add(
        mut self,
        method: &'static str,
        path: &str,
        route: MethodRouter<Api>,
        takes: fn(&mut Request, &mut Schemas),
        about: About,
    ) -> Self {
        self.router = self.router.route(path, route);
        self.operations.push(Operation {
            method,
            path: path.into(),
            takes,
            about,
            successor: None,
        });
        self
    }

    /// As [`About::note`], for the route that was added last.
    pub(super) fn note(self, description: &'static str) -> Self {
        self.describe_last(|about| about.note(description))
    }

    /// As [`About::fails`], for the route that was added last.
    pub(super) fn fails(self, codes: &[ErrorCode]) -> Self {
        self.describe_last(|about| about.fails(codes))
    }

    /// Marks the route that was added last as deprecated. It keeps working.
    pub(super) fn replaced_by(mut self, successor: &'static str) -> Self {
        if let Some(last) = self.operations.last_mut() {
            last.successor = Some(successor);
        }
        self
    }

    fn describe_last(mut self, describe: impl FnOnce(About) -> About) -> Self {
        if let Some(mut last) = self.operations.pop() {
            last.about = describe(last.about);
            self.operations.push(last);
        }
        self
    }

    pub(super) fn into_router(self) -> Router<Api> {
        self.router
    }
}

/// `GET /v1/openapi.json`.
pub(super) async fn show() -> Response {
    static TEXT: LazyLock<String> = LazyLock::new(|| document().to_string());
    raw_json(StatusCode::OK, TEXT.as_str())
}

/// How many operations the router has.
#[cfg(test)]
pub(super) fn operations() -> usize {
    super::route_table::routes().operations.len()
}

/// The document.
pub(super) fn document() -> serde_json::Value {
    document::of(&super::route_table::routes().operations)
}
