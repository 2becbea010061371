//! The examples that the documentation includes. As doctests, they would make rustdoc expand the whole crate in each run.

mod added_fields;
mod frame_decoder;
mod record;
mod record_sequence;
