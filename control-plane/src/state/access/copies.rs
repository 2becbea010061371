//! A clone or a restored VM keeps the restrictions of its original (ACC-32).

use godwit_proto::cluster::{AccessRole, Grant, Labels, NewGuest};
use godwit_proto::id::GuestId;

use super::authorize::Author;
use super::effects::check_policy;
use crate::state::{Refusal, State};

impl State {
    /// Checks that `grants` allow the settings of a clone of `original`, or of a restored VM.
    ///
    /// # Errors
    /// [`Refusal::Denied`].
    pub fn authorize_copy(
        &self,
        grants: &[Grant],
        new: &NewGuest,
        original: Option<GuestId>,
    ) -> Result<(), Refusal> {
        Author {
            state: self,
            grants,
        }
        .new_guest(new, original)?;
        match Grant::role_in(grants, None) >= Some(AccessRole::Operator) {
            true => Ok(()),
            false => check_policy(&new.labels, new.failover, None),
        }
    }

    /// Keeps a copy that lacks some of its `original` labels on the nodes that required rules allow for those.
    pub fn keep_placement(&self, original: &Labels, new: &mut NewGuest) {
        let labels = new.options.with_labels(&new.labels);
        let remaining: Vec<&Labels> = self.required_node_labels(&labels).collect();
        let lifted = self
            .required_node_labels(original)
            .filter(|nodes| !remaining.contains(nodes));
        let selector = new.template.node_selector.iter();
        new.template.node_selector = selector.chain(lifted.flat_map(Labels::iter)).collect();
    }
}
