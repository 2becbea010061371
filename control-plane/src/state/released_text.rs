//! Chooses between a field and the [text](released_text) that stands for it below feature level 4, and converts the text
//! when the level rises.

use std::cell::LazyCell;
use std::time::Duration;

use godwit_proto::cluster::{
    CordonCause, Guest, GuestStall, KeyAccess, Node, Owner, RunIntent, Scheduling, released_text,
};

use super::workers::check_own_cordon;
use super::{Context, Refusal, State};

impl State {
    /// A function that returns the stall of a VM. Below level 4, it reads the events once for any number of VMs.
    pub fn stalls(&self) -> impl Fn(&Guest) -> Option<GuestStall> {
        let in_events = LazyCell::new(|| released_text::stalls(self.events()));
        move |guest| match self.has_level_4() {
            true => guest.observed.stall.as_deref().cloned(),
            false => (*in_events).get(&guest.id).cloned(),
        }
    }

    /// The grace period of the request by which a VM is being stopped, if that has one.
    pub(crate) fn requested_grace(&self, guest: &Guest) -> Option<Duration> {
        match self.has_level_4() {
            true => guest.controls.stop_grace,
            false => released_text::requested_grace(self.events(), guest.id),
        }
    }

    /// A cordon as it is stored at the cluster's level. `reason` replaces the usual text for the cause.
    pub(super) fn cordoned(&self, cause: CordonCause, reason: Option<&str>) -> Scheduling {
        Scheduling::Cordoned {
            reason: reason.unwrap_or(released_text::cordon_reason(cause)).into(),
            cause: self.has_level_4().then_some(cause),
        }
    }

    /// The value of [`Node::keys`] for a node that has new labels.
    pub(super) fn granted_keys(&self, node: &Node) -> Option<KeyAccess> {
        (self.has_level_4() && node.id.is_worker())
            .then(|| KeyAccess::from_labels(&node.meta.labels))
    }

    /// Below level 4, only the actor distinguishes a worker's cordon or uncordon from an operator's.
    pub(super) fn check_released_cordon(
        &self,
        context: &Context<'_>,
        node: &Node,
    ) -> Result<(), Refusal> {
        match !self.has_level_4() && released_text::is_by_worker(context.actor, node) {
            true => check_own_cordon(node),
            false => Ok(()),
        }
    }

    /// Fills in the fields. It must run only once, because later text means nothing.
    pub(super) fn convert_released_text(&mut self, context: &Context<'_>) {
        for mut node in Vec::from_iter(self.nodes().cloned()) {
            node.keys = self.granted_keys(&node);
            if let Scheduling::Cordoned { reason, cause } = &mut node.scheduling {
                *cause = Some(released_text::cordon_cause(reason));
            }
            if self.node(node.id) != Some(&node) {
                self.put_node(context, node);
            }
        }
        let mut stalls = released_text::stalls(self.events());
        let owned = self
            .guests()
            .filter(|guest| guest.ownership.owner != Owner::Nobody);
        let affected = owned
            .filter(|guest| guest.intent == RunIntent::Stopped || stalls.contains_key(&guest.id));
        for mut guest in Vec::from_iter(affected.cloned()) {
            guest.observed.stall = stalls.remove(&guest.id).map(Box::new);
            guest.controls.stop_grace = released_text::requested_grace(self.events(), guest.id);
            self.put_guest(context, guest);
        }
    }
}
