//! Records in the pool's metadata which images a clone or a removal affects, until it is complete (BAK-24).
//!
//! Only a clone's header names its parent, and that exists neither at the start of its creation nor at the end of its removal.

use std::io;

use super::class;
use super::ffi::Pool;

/// The IDs of the images that unfinished work on the image `name` affects. Each precedes its parent.
pub(super) fn read(pool: Pool, name: &str) -> io::Result<Vec<String>> {
    let ids = class::metadata(pool, &key(name))?.unwrap_or_default();
    Ok(ids.split_whitespace().map(String::from).collect())
}

pub(super) fn write(pool: Pool, name: &str, ids: &[String]) -> io::Result<()> {
    class::set_metadata(pool, &key(name), &ids.join(" "))
}

pub(super) fn clear(pool: Pool, name: &str) -> io::Result<()> {
    class::remove_metadata(pool, &key(name))
}

/// It sorts before `conf`, where each listing of the pool's overrides begins.
fn key(name: &str) -> String {
    format!("cleanup.{name}")
}
