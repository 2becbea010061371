//! Metadata that every object has.

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{Generation, Revision, Timestamp};

/// Name, labels and age of an object.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Name for people, unique among objects of its kind.
    pub name: String,
    /// Labels, by which selectors find it.
    pub labels: Labels,
    /// The revision at which the object last changed.
    pub revision: Revision,
    /// How often its desired state changed.
    pub generation: Generation,
    /// When it was created.
    pub created: Timestamp,
}

/// Keys with values. Labels that are built with [`Labels::from_iter`] are equal regardless of the
/// order of the keys.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels(Vec<(String, String)>);

impl Labels {
    /// No labels.
    #[must_use]
    pub const fn none() -> Self {
        Self(Vec::new())
    }

    /// The value of `key`.
    #[must_use]
    pub fn value(&self, key: &str) -> Option<&str> {
        let found = self.0.iter().find(|(label, _)| label == key);
        found.map(|(_, value)| value.as_str())
    }

    /// Whether all labels of `selector` are present with the same values.
    #[must_use]
    pub fn matches(&self, selector: &Self) -> bool {
        selector
            .iter()
            .all(|(key, value)| self.value(key) == Some(value))
    }

    /// Keys and values, ordered by key.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let labels = self.0.iter();
        labels.map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// The number of labels.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no labels.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<K: Into<String>, V: Into<String>> FromIterator<(K, V)> for Labels {
    /// If a key occurs more than once, its last value counts.
    fn from_iter<I: IntoIterator<Item = (K, V)>>(labels: I) -> Self {
        let labels = labels.into_iter();
        let by_key: std::collections::BTreeMap<String, String> = labels
            .map(|(key, value)| (key.into(), value.into()))
            .collect();
        Self(by_key.into_iter().collect())
    }
}
