//! Lists, which are returned in pages.

use std::str::FromStr;

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::Page;
use godwit_proto::cluster::Object;
use godwit_proto::codes::{CodedError, ErrorCode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::error::ApiError;
use super::response::{as_of, json};
use super::service::Api;
use crate::access::Scoped;

/// The most objects on a page.
const MAX_ITEMS: usize = 1000;
/// The number of objects on a page by default.
const DEFAULT_ITEMS: usize = 500;

/// Query parameters for a list.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListQuery {
    /// Allow stale data: read the local state of the responding node, even without quorum.
    #[serde(default)]
    stale: bool,
    /// Maximum number of objects to return, 1 to 1000.
    limit: Option<usize>,
    /// Return the objects after this ID.
    after: Option<String>,
    /// Return only objects with these labels, for example `tier=web,zone=a`.
    label: Option<String>,
    /// Return only the VMs on this node, given by name or ID.
    pub(super) node: Option<String>,
}

/// The filter of a list, and the position at which the page begins.
pub(super) struct Part<I> {
    after: Option<I>,
    limit: usize,
    /// Not a map, which would drop one of two values for a key.
    labels: Vec<(String, String)>,
}

impl ListQuery {
    /// Refuses the parameter `node` for objects other than guests.
    pub(super) fn without_node(&self) -> Result<(), CodedError> {
        match self.node {
            None => Ok(()),
            Some(_) => Err(CodedError::new(
                ErrorCode::RequestInvalid,
                "the node parameter is only valid when listing VMs",
            )),
        }
    }

    fn part<I: FromStr>(&self) -> Result<Part<I>, CodedError> {
        let invalid = |message: String| CodedError::new(ErrorCode::RequestInvalid, message);
        let limit = self.limit.unwrap_or(DEFAULT_ITEMS);
        if !(1..=MAX_ITEMS).contains(&limit) {
            return Err(invalid(format!("limit must be between 1 and {MAX_ITEMS}")));
        }
        let after = self.after.as_ref().map(|after| {
            let id = after.parse().map_err(|_| "after must be an ID");
            id.map_err(|why| invalid(why.into()))
        });
        let labels = self.label.as_deref().map_or(Ok(Vec::new()), |text| {
            let labels = text.split(',').map(|label| label.split_once('='));
            labels
                .collect::<Option<Vec<_>>>()
                .ok_or_else(|| invalid("label must be KEY=VALUE[,KEY=VALUE...]".into()))
        })?;
        Ok(Part {
            after: after.transpose()?,
            limit,
            labels: labels
                .into_iter()
                .map(|(key, value)| (key.into(), value.into()))
                .collect(),
        })
    }
}

impl<I: Ord + ToString> Part<I> {
    /// The objects on this page, and the position of the next one. `objects` must be in the order
    /// of their ids.
    pub(super) fn take<'a, T: Object<Id = I>, V>(
        &self,
        objects: impl Iterator<Item = &'a T>,
        view: impl Fn(&T) -> V,
    ) -> (Vec<V>, Option<String>) {
        let mut objects = objects
            .filter(|object| {
                self.after
                    .as_ref()
                    .is_none_or(|after| object.public_id() > *after)
            })
            .filter(|object| {
                let found = object.labels();
                self.labels
                    .iter()
                    .all(|(key, value)| found.value(key) == Some(value.as_str()))
            });
        let mut items = Vec::new();
        let mut last = None;
        for object in objects.by_ref().take(self.limit) {
            items.push(view(object));
            last = Some(object.public_id());
        }
        let next = objects.next().and(last);
        (items, next.map(|id| id.to_string()))
    }
}

impl Api {
    /// Responds with a page of a list.
    pub(super) async fn list<I: FromStr, V: Serialize>(
        &self,
        query: &ListQuery,
        take: impl FnOnce(&Scoped<'_>, &Part<I>) -> Result<(Vec<V>, Option<String>), CodedError>,
    ) -> Result<Response, ApiError> {
        let part = query.part()?;
        self.refresh(query.stale).await?;
        let (revision, taken) = self.look(|state| (state.revision(), take(state, &part)));
        let (items, next) = taken?;
        let page = Page {
            revision: revision.get(),
            stale: query.stale,
            items,
            next,
        };
        Ok(as_of(json(StatusCode::OK, &page), revision, query.stale))
    }
}
