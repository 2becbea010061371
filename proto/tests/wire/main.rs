//! Tests of the formats on the wire and on disk: golden files, damaged input and round trips.

#![allow(
    clippy::unwrap_used,
    reason = "a sample that cannot be made is a failed test"
)]

mod corruption;
mod examples;
mod golden;
mod mutations;
mod released_requests;
mod round_trip;
mod samples;
mod types;
