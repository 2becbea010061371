//! Finds the file system that has a path, as the guest would: from its root, and through its `/etc/fstab`.

use std::collections::BTreeMap;

use super::choose::{choose, must_choose};
use super::fstab::Fstab;
use super::volume::Volume;
use super::{Error, Request, link_target};
use crate::tree::{Kind, MOST_LINKS, Node, child, parts};

pub(super) struct Found<'a> {
    pub(super) system: &'a Volume<'a>,
    pub(super) node: Node,
    /// Without links, and empty for the root.
    pub(super) path: String,
}

/// What the path leads to, and the mount points below it.
pub(super) fn find<'a>(
    all: &'a [Volume<'a>],
    request: &Request<'_>,
) -> Result<(Found<'a>, Vec<String>), Error> {
    let root_of = |system: &'a Volume<'a>, path| {
        Ok::<_, Error>(Found {
            system,
            node: system.tree()?.root()?,
            path,
        })
    };
    let root = root_of(choose(all, request)?, String::new())?;
    let mounts = match request.partition {
        None => Fstab::read(root.system.tree()?)?.mounts,
        Some(_) => BTreeMap::new(),
    };
    let (mut way, mut rest, mut links) = (Vec::new(), parts(request.path), 0);
    while let Some(name) = rest.pop() {
        if name == ".." {
            way.pop();
            continue;
        }
        let parent = way.last().unwrap_or(&root);
        let (system, path) = (parent.system, format!("{}/{name}", parent.path));
        if let Some(source) = mounts.get(&path) {
            let Some(mounted) = identify(all, root.system, source) else {
                return Err(must_choose(
                    all,
                    &format!("cannot identify {source}, which the guest mounts on {path}"),
                ));
            };
            way.push(root_of(mounted, path)?);
            continue;
        }
        let node = match parent.node.kind {
            Kind::Folder => child(system.tree()?, parent.node, &name)?,
            _ => None,
        };
        let Some(node) = node else {
            let text = format!("{path} not found on {}", system.description);
            return Err(match system.tree()?.journal()? {
                super::Journal::Unreplayed => {
                    Error::Unreadable(format!("{text}, whose journal cannot be replayed"))
                }
                _ => Error::NotFound(text),
            });
        };
        if node.kind != Kind::Link {
            way.push(Found { system, node, path });
            continue;
        }
        links += 1;
        if links > MOST_LINKS {
            return Err(Error::NotFound(format!(
                "{path} has too many levels of symbolic links"
            )));
        }
        let target = link_target(system.tree()?, node)?;
        if target.starts_with(b"/") {
            way.clear();
        }
        rest.extend(parts(&String::from_utf8_lossy(&target)));
    }
    let found = way.pop().unwrap_or(root);
    let prefix = format!("{}/", found.path);
    Ok((
        found,
        mounts
            .into_keys()
            .filter(|point| point.starts_with(&prefix))
            .collect(),
    ))
}

/// The only volume that `source` means in the `/etc/fstab` of `root`.
fn identify<'a>(all: &'a [Volume<'a>], root: &Volume<'a>, source: &str) -> Option<&'a Volume<'a>> {
    let mut named = Vec::from_iter(all.iter().filter(|volume| volume.is_named(source)));
    // Installers give every volume group the same name, so an earlier installation can have the same device paths.
    if named.len() > 1 && named.iter().all(|volume| volume.has_logical_path(source)) {
        named.retain(|volume| volume.shares_group_with(root));
    }
    (named.len() == 1).then(|| named[0])
}
