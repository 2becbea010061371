//! The source's side of a migration.

mod after;
mod api;
mod core;
mod push;
mod stale;
mod state_machine;
mod survey;
mod switch;

pub use api::{Command, Event, Request, RoundKind, RoundSent, RoundSoFar, Step, SurveyScope};
pub use push::{MAX_HOLE_PAGES, MAX_REQUEST_PAGES, PUSH_PAGES, PushPlan};
pub use state_machine::Source;
