//! Ceph RBD pools and their volumes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// `PUT /v1/pools/{pool}/ceph`: how nodes connect to Ceph.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CephAccess {
    /// The content of `ceph.conf`. It must set `mon_host`. A warning lists the options that are ignored.
    pub conf: String,
    /// The content of a keyring. The API never returns the key.
    pub keyring: String,
    /// The Ceph user. Required if the keyring has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}

impl fmt::Debug for CephAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CephAccess")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// `PUT /v1/volumes/{volume}/size`: the new size of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ResizeVolume {
    /// The size, in bytes. It must not be less than the current size.
    pub size_bytes: u64,
}
