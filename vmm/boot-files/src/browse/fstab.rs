//! The guest's `/etc/fstab`.

use std::collections::BTreeMap;

use super::Error;
use crate::tree::{Kind, Tree, resolve};
use crate::volumes::LONGEST_TEXT;

#[derive(Default)]
pub(super) struct Fstab {
    /// The source of the root file system.
    pub(super) root: Option<String>,
    /// The source of each other mount point.
    pub(super) mounts: BTreeMap<String, String>,
}

impl Fstab {
    /// Empty if the file system has none.
    pub(super) fn read(tree: &dyn Tree) -> Result<Self, Error> {
        let mut bytes = Vec::new();
        if let Some(file) = resolve(tree, "/etc/fstab")?.filter(|node| node.kind == Kind::File) {
            bytes.resize(file.size.min(LONGEST_TEXT) as usize, 0);
            tree.read(file, 0, &mut bytes)?;
        }
        let parse = |line: &str| {
            let mut fields = line
                .split_whitespace()
                .map(|field| field.replace("\\040", " "));
            let (source, point) = (fields.next()?, fields.next()?);
            (!source.starts_with('#') && point.starts_with('/')).then(|| {
                (
                    point.trim_end_matches('/').to_owned(),
                    source.replace('"', ""),
                )
            })
        };
        let mut mounts =
            BTreeMap::from_iter(String::from_utf8_lossy(&bytes).lines().filter_map(parse));
        Ok(Self {
            root: mounts.remove(""),
            mounts,
        })
    }
}
