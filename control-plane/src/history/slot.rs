//! A slot for one object of a cluster, as clients see it: the object exists or not, and has a value
//! and a revision.

/// A request to a slot. If each value is written only once, reads identify the write, and more
/// violations are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Reads the object.
    Read,
    /// Creates the object if it does not exist.
    Create(u64),
    /// Changes the object if it exists, whatever its value is.
    Put(u64),
    /// Changes the object unless it has changed after this revision, which may be any revision of the cluster.
    Swap {
        /// The expected revision.
        expected: u64,
        /// The new value.
        value: u64,
    },
    /// Deletes the object.
    Delete,
}

/// An answer of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The object's value, and its revision if revisions are checked.
    Found(u64, Option<u64>),
    /// The object does not exist.
    Nothing,
    /// The change was made, at this revision if it is known.
    Done(Option<u64>),
    /// The change was not made, and never will be.
    Refused(Refused),
}

/// Why a change was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The object does not exist.
    Absent,
    /// The object exists already.
    Exists,
    /// The object has changed since it was read.
    Changed,
    /// The server tried several times, and each time another change came first.
    Overtaken,
}

/// The state of a slot, as far as it is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot {
    content: Option<Content>,
    /// Later revisions must be higher than this.
    floor: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Content {
    value: u64,
    /// `None` if no answer has contained the revision so far. It is then above the floor.
    revision: Option<u64>,
}

impl Slot {
    /// A slot without an object.
    #[must_use]
    pub const fn empty() -> Self {
        Self {
            content: None,
            floor: 0,
        }
    }

    /// A slot with an object of this value, whose revision is still unknown.
    #[must_use]
    pub const fn with(value: u64) -> Self {
        Self {
            content: Some(Content {
                value,
                revision: None,
            }),
            floor: 0,
        }
    }

    /// The state after a change, whose revision may be unknown.
    fn changed(self, value: Option<u64>, revision: Option<u64>) -> Option<Self> {
        let known = self.content.and_then(|content| content.revision);
        let floor = self.floor.max(known.unwrap_or(0));
        let content = value.map(|value| Content { value, revision });
        match revision {
            Some(revision) if revision <= floor => None,
            Some(revision) => Some(Self {
                content,
                floor: revision,
            }),
            None => Some(Self { content, floor }),
        }
    }

    fn read(self, value: u64, revision: Option<u64>) -> Option<Self> {
        let content = self.content.filter(|content| content.value == value)?;
        match (content.revision, revision) {
            (_, None) => Some(self),
            (Some(known), Some(told)) => (known == told).then_some(self),
            (None, Some(told)) => (told > self.floor).then_some(Self {
                content: Some(Content {
                    value,
                    revision: Some(told),
                }),
                floor: told,
            }),
        }
    }

    /// Whether the object can be unchanged since this revision, and whether it can have changed after it.
    fn may_be(self, content: Content, revision: u64) -> (bool, bool) {
        match content.revision {
            Some(known) => (known <= revision, known > revision),
            None => (revision > self.floor, true),
        }
    }
}

impl super::Object for Slot {
    type Call = Call;
    type Answer = Answer;

    fn after(&self, call: &Call, answer: Option<&Answer>) -> Option<Self> {
        let answer = match answer {
            Some(answer) => *answer,
            None if *call == Call::Read => return None,
            None => Answer::Done(None),
        };
        let same = |is_so: bool| is_so.then_some(*self);
        match (call, answer, self.content) {
            (Call::Read, Answer::Nothing, None) => Some(*self),
            (Call::Read, Answer::Found(value, revision), Some(_)) => self.read(value, revision),
            (Call::Create(value), Answer::Done(revision), None)
            | (Call::Put(value), Answer::Done(revision), Some(_)) => {
                self.changed(Some(*value), revision)
            }
            (Call::Swap { expected, value }, Answer::Done(revision), Some(content)) => {
                let (fits, _) = self.may_be(content, *expected);
                // Clients name only revisions that they have seen, so the change gets a later one.
                let above = Self {
                    floor: self.floor.max(*expected),
                    ..*self
                };
                match fits {
                    true => above.changed(Some(*value), revision),
                    false => None,
                }
            }
            (Call::Delete, Answer::Done(revision), Some(_)) => self.changed(None, revision),
            (_, Answer::Refused(why), content) => same(match (call, why) {
                (Call::Read, _) => false,
                (Call::Create(_), Refused::Exists) => content.is_some(),
                (Call::Create(_), Refused::Absent | Refused::Changed) => false,
                (_, Refused::Absent) => content.is_none(),
                (Call::Swap { expected, .. }, Refused::Changed) => {
                    content.is_some_and(|content| self.may_be(content, *expected).1)
                }
                (Call::Swap { .. }, Refused::Overtaken) => false,
                (_, Refused::Overtaken) => true,
                (_, Refused::Exists | Refused::Changed) => false,
            }),
            _ => None,
        }
    }

    fn changes(_: &Call, answer: &Answer) -> bool {
        matches!(answer, Answer::Done(_))
    }
}
