//! What the host's nftables hold, and who owns the network's table.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

use crate::command::NFT;
use crate::error::NetworkError;
use crate::host::Family;
use crate::table::{guarded_set, owner_in};

/// Every table, chain, set and rule of the host.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Ruleset {
    nftables: Vec<Value>,
}

impl Ruleset {
    /// Reads what the kernel has.
    pub(crate) fn read() -> Result<Self, NetworkError> {
        NFT.ask(
            "read the host's firewall rules",
            &["--json", "list", "ruleset"],
        )
    }

    pub(crate) fn each<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.nftables
            .iter()
            .filter_map(move |object| object.get(kind))
    }

    pub(crate) fn has_table(&self, table: &str) -> bool {
        let mut tables = self.each("table");
        tables.any(|found| text(found, "family") == "inet" && text(found, "name") == table)
    }

    /// Whose table this is; `None` if there is no such table, or `nft flush table` has removed the rules of a network's.
    pub(crate) fn owner(&self, table: &str) -> Option<String> {
        let is_inside =
            |object: &&Value| text(object, "family") == "inet" && text(object, "table") == table;
        let mut rules = self.each("rule").filter(is_inside);
        if let Some(owner) = rules.find_map(|rule| owner_in(text(rule, "comment"))) {
            return Some(owner.to_owned());
        }
        let mut sets = self.each("set").filter(is_inside);
        let was_flushed = sets.any(|set| text(set, "name") == guarded_set(Family::V4));
        (self.has_table(table) && !was_flushed).then(|| "another program".to_owned())
    }

    /// The interfaces that forward for guests alone, by the tables of all networks or of all but `without`.
    pub(crate) fn guarded(&self, family: Family, without: Option<&str>) -> BTreeSet<String> {
        let sets = self.each("set").filter(|set| {
            text(set, "name") == guarded_set(family) && Some(text(set, "table")) != without
        });
        let elements = sets.filter_map(|set| set.get("elem")?.as_array()).flatten();
        elements
            .filter_map(|name| name.as_str().map(String::from))
            .collect()
    }

    /// Whether this table is that of a NAT network.
    pub(crate) fn is_of_network(&self, table: &str) -> bool {
        self.each("set")
            .any(|set| text(set, "table") == table && text(set, "name") == guarded_set(Family::V4))
    }
}

/// The text at `key`, empty if there is none.
pub(crate) fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}
