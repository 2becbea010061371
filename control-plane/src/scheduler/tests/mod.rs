//! Tests of the scheduler as a whole.

mod agreement;
mod cpu;
mod explanations;
mod rules;
mod space;
pub(crate) mod speed;
pub(crate) mod world;
