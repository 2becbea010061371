//! What the guests have written, and so what a replica may contain.

use std::collections::BTreeMap;

use godwit_proto::cluster::ReplicaId;
use godwit_proto::id::Epoch;

use super::disk::{Content, SIZE};

/// The epoch in which a guest booted, and the number of its writes since.
pub(super) type Point = (Epoch, u64);

#[derive(Clone)]
pub(super) struct History {
    /// The disk as a guest saw it, from the last acknowledged flush on.
    contents: BTreeMap<Point, Content>,
    flushed: Point,
    /// With a standby: the guest's epoch and its last flush, which counts only once a checkpoint has it.
    pinned: Option<Point>,
    /// What has passed the check since that flush.
    checked: BTreeMap<ReplicaId, Content>,
}

impl History {
    pub(super) fn new() -> Self {
        Self {
            contents: [(Point::default(), [0; SIZE])].into(),
            flushed: Point::default(),
            pinned: None,
            checked: BTreeMap::new(),
        }
    }

    pub(super) fn record(&mut self, point: Point, content: Content) {
        if point > self.flushed {
            self.contents.insert(point, content);
            if point.1 == 0 {
                self.check_boots();
            }
        }
    }

    /// Defers the flushes of the current guest, and returns its last one.
    pub(super) fn pin(&mut self) -> Point {
        let boot = (self.contents.keys().next_back().unwrap().0, 0);
        let last = self.pinned.unwrap_or(boot).max(boot);
        *self.pinned.insert(last)
    }

    pub(super) fn acknowledge(&mut self, point: Point) {
        match &mut self.pinned {
            Some(last) if last.0 == point.0 => *last = point.max(*last),
            _ => self.release(point),
        }
    }

    pub(super) fn release(&mut self, point: Point) {
        if point > self.flushed {
            (self.contents, self.flushed) = (self.contents.split_off(&point), point);
            self.checked.clear();
            self.check_boots();
        }
    }

    pub(super) fn has_flushed_writes(&self, content: &Content) -> bool {
        lost_byte(&self.contents.values(), content).is_none()
    }

    /// Checks that each byte of an in-sync replica has its flushed value or a later one.
    pub(super) fn check(&mut self, replica: ReplicaId, content: Content) {
        if self.checked.insert(replica, content) != Some(content) {
            assert_eq!(
                lost_byte(&self.contents.values(), &content),
                None,
                "replica {replica} is in sync without a flushed write"
            );
        }
    }

    /// This also catches a replaced writer that acknowledges a flush after its successor has booted.
    fn check_boots(&self) {
        for (point, content) in self
            .contents
            .iter()
            .skip(1)
            .filter(|(point, _)| point.1 == 0)
        {
            let others = self
                .contents
                .iter()
                .filter(|(other, _)| other.0 != point.0)
                .map(|(_, content)| content);
            assert_eq!(
                lost_byte(&others, content),
                None,
                "epoch {} booted without a flushed write",
                point.0
            );
        }
    }
}

fn lost_byte<'a>(
    allowed: &(impl Iterator<Item = &'a Content> + Clone),
    content: &Content,
) -> Option<usize> {
    (0..SIZE).find(|at| allowed.clone().all(|other| other[*at] != content[*at]))
}
