//! The committed feature level. [`crate::feature_level`] decides when it rises, and what it allows.

use std::collections::BTreeSet;

use godwit_proto::cluster::{FeatureLevel, ObjectRef, RaiseLevel};

use super::{Context, Refusal, State};

impl State {
    /// The level that every member supports. It never falls.
    #[must_use]
    pub const fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    /// Whether the rules of level 4 apply. Below it, every entry must have the result that released versions give it.
    #[must_use]
    pub fn has_level_4(&self) -> bool {
        self.feature_level >= FeatureLevel::OPERATIONS
    }

    /// Whether the rules of level 5 apply.
    #[must_use]
    pub fn has_level_5(&self) -> bool {
        self.feature_level >= FeatureLevel::HEALTH
    }

    pub(super) fn raise_level(
        &mut self,
        context: &Context<'_>,
        raise: &RaiseLevel,
    ) -> Result<ObjectRef, Refusal> {
        let level = raise.level;
        if level <= self.feature_level || level < FeatureLevel::COMMITTED {
            let problem = format!("cannot change from {} to {level}", self.feature_level);
            return Err(Refusal::invalid("feature level", problem));
        }
        let supporters: BTreeSet<_> = raise.supporters.iter().collect();
        if let Some(node) = self.nodes().find(|node| !supporters.contains(&node.id)) {
            let problem = format!("is not known to be supported by node {}", node.meta.name);
            return Err(Refusal::invalid("feature level", problem));
        }
        let (had_level_4, had_level_5) = (self.has_level_4(), self.has_level_5());
        self.feature_level = level;
        if self.has_level_4() && !had_level_4 {
            self.convert_released_text(context);
        }
        if self.has_level_4() {
            self.adopt_operations(context);
        }
        if self.has_level_5() && !had_level_5 {
            self.adopt_single_baseline(context);
            self.adopt_restore_lists();
        }
        let message = format!("raised the cluster's feature level to {level}");
        Ok(self.updated(context, ObjectRef::Settings, message))
    }
}
