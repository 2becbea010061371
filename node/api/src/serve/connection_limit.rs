//! A limited number of slots for connections. A connection without a request can lose its slot.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::service::lock;

/// A number of slots, of which some can be those of streams. A slot is settled when its connection has had a request.
/// When all slots are taken, a new connection takes that of one that is not settled: the oldest one of the owner with the most of those. So a client
/// that connects often cannot keep out one that connects once.
#[derive(Clone, Debug)]
pub(in super::super) struct ConnectionLimit {
    most: usize,
    most_streams: usize,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Debug, Default)]
struct Taken {
    settled: HashSet<u64>,
    /// The settled slots of streams, each with its owner if that has only a share of them.
    streams: HashMap<u64, Option<String>>,
    /// Slots that are not settled, the oldest first.
    unsettled: BTreeMap<u64, Unsettled>,
    next: u64,
}

#[derive(Debug)]
struct Unsettled {
    /// The owner of the connection.
    of: String,
    lost: Arc<Notify>,
}

impl Taken {
    /// Frees a slot for a new connection; `None` if all are settled.
    fn free_one(&mut self) -> Option<()> {
        let mut held = HashMap::<_, u32>::new();
        for slot in self.unsettled.values() {
            *held.entry(&slot.of).or_default() += 1;
        }
        let most = held.values().copied().max()?;
        let mut by_age = self.unsettled.iter();
        let (&oldest, _) = by_age.find(|(_, slot)| held[&slot.of] == most)?;
        self.unsettled.remove(&oldest)?.lost.notify_one();
        Some(())
    }
}

impl ConnectionLimit {
    pub(in super::super) fn new(most: usize) -> Self {
        Self {
            most,
            most_streams: most,
            taken: Arc::default(),
        }
    }

    /// The same slots, of which only so many can be those of streams.
    pub(in super::super) fn with_streams(self, most_streams: usize) -> Self {
        Self {
            most_streams,
            ..self
        }
    }

    /// Takes a slot for a connection of the owner `of`; `None` if all are settled.
    pub(in super::super) fn take(&self, of: String) -> Option<Slot> {
        let mut taken = lock(&self.taken);
        if taken.settled.len() + taken.unsettled.len() >= self.most {
            taken.free_one()?;
        }
        let number = taken.next;
        taken.next += 1;
        let lost = Arc::<Notify>::default();
        let unsettled = Unsettled {
            of,
            lost: lost.clone(),
        };
        taken.unsettled.insert(number, unsettled);
        Some(Slot {
            number,
            most_streams: self.most_streams,
            lost,
            taken: self.taken.clone(),
        })
    }
}

/// The slot of a connection, until it is dropped.
#[derive(Debug)]
pub(in super::super) struct Slot {
    number: u64,
    most_streams: usize,
    lost: Arc<Notify>,
    taken: Arc<Mutex<Taken>>,
}

impl Slot {
    /// Waits until another connection has taken the slot.
    pub(in super::super) async fn lost(&self) {
        self.lost.notified().await;
    }

    /// Settles the slot, so that no other connection can take it. Returns whether this one still
    /// has it.
    pub(in super::super) fn settle(&self) -> bool {
        let mut taken = lock(&self.taken);
        if taken.unsettled.remove(&self.number).is_some() {
            taken.settled.insert(self.number);
        }
        taken.settled.contains(&self.number)
    }

    /// Makes the slot that of a stream. An `owner` gets an eighth of them. The error has the limit that is reached.
    pub(in super::super) fn stream(&self, owner: Option<&str>) -> Result<(), usize> {
        let mut taken = lock(&self.taken);
        if taken.streams.contains_key(&self.number) {
            return Ok(());
        }
        if taken.streams.len() >= self.most_streams {
            return Err(self.most_streams);
        }
        let share = self.most_streams.div_ceil(8);
        if owner.is_some()
            && taken
                .streams
                .values()
                .filter(|other| other.as_deref() == owner)
                .count()
                >= share
        {
            return Err(share);
        }
        taken.streams.insert(self.number, owner.map(Into::into));
        Ok(())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut taken = lock(&self.taken);
        // The slot is in one of them, or in none if another connection has taken it.
        taken.unsettled.remove(&self.number);
        taken.settled.remove(&self.number);
        taken.streams.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    async fn is_lost(slot: &Slot) -> bool {
        timeout(Duration::ZERO, slot.lost()).await.is_ok()
    }

    #[test]
    fn a_project_gets_an_eighth_of_the_streams() {
        let slots = ConnectionLimit::new(32).with_streams(16);
        let open = |owner: Option<&str>| {
            let slot = slots.take("client".into()).unwrap();
            slot.stream(owner).map(|()| slot)
        };
        let (first, _second) = (open(Some("red")).unwrap(), open(Some("red")).unwrap());
        assert_eq!(open(Some("red")).unwrap_err(), 2);
        let _others = [Some("blue"), None, None, None].map(|owner| open(owner).unwrap());
        drop(first);
        open(Some("red")).unwrap();
    }

    #[tokio::test]
    async fn the_oldest_of_who_holds_most_gives_way_and_what_is_settled_stays() {
        let slots = ConnectionLimit::new(4);
        let take = |of: &str| slots.take(of.into()).unwrap();
        let settled = take("many");
        assert!(settled.settle() && settled.settle());
        let once = take("once");
        let many = [take("many"), take("many")];
        let next = take("other");
        assert!(is_lost(&many[0]).await && !many[0].settle());
        for slot in [&settled, &once, &many[1], &next] {
            assert!(!is_lost(slot).await);
        }
        // All have one slot, so the oldest one is lost.
        let last = take("last");
        assert!(is_lost(&once).await);
        for slot in [&many[1], &next, &last] {
            assert!(slot.settle());
        }
        assert!(slots.take("late".into()).is_none());
        drop((many, settled));
        let (_one, _two) = (take("late"), take("late"));
        assert_eq!(lock(&slots.taken).unsettled.len(), 2);
    }
}
