//! The names of objects in projects: `PROJECT/NAME`, or `NAME` alone in the project `default`.
//!
//! The project is part of the stored name. So names are unique within a project, names that derive from a VM's (those of
//! its snapshots, volumes and migrations) stay in its project, and what was stored before projects existed is in `default`.

/// The project that always exists.
pub const DEFAULT: &str = "default";

/// The project and the name within it.
#[must_use]
pub fn split(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or((DEFAULT, name))
}

/// The project of the object with this name.
#[must_use]
pub fn project(name: &str) -> &str {
    split(name).0
}

/// The name within its project.
#[must_use]
pub fn local(name: &str) -> &str {
    split(name).1
}

/// The stored name of an object of `project`.
#[must_use]
pub fn join(project: &str, local: &str) -> String {
    // `default/a/b` must not become a name in the project `a`. It stays as it is, which is not a valid name.
    match project == DEFAULT && !local.contains('/') {
        true => local.into(),
        false => format!("{project}/{local}"),
    }
}

/// The stored form of a name that a user has written while working in `project`.
#[must_use]
pub fn qualify(project: &str, name: &str) -> String {
    let (project, local) = name.split_once('/').unwrap_or((project, name));
    join(project, local)
}
