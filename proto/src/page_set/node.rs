//! The radix tree behind a [`PageSet`](super::PageSet).
//!
//! A node covers `span` pages, and its methods number pages from its start. A node with no page or with all pages has no
//! allocation and is never descended into. Clones share allocations until one of them changes.

use std::sync::Arc;

/// Words in a leaf.
pub(super) const LEAF_WORDS: usize = 32;
/// Pages in a leaf: 8 MiB.
pub(super) const LEAF_PAGES: u64 = LEAF_WORDS as u64 * 64;
/// Children of a branch.
pub(super) const FANOUT: u64 = 32;

/// A leaf or branch is never empty or full, so equal sets have equal trees.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Node {
    Empty,
    Full,
    Leaf(Arc<[u64; LEAF_WORDS]>),
    Branch(Arc<[Node; FANOUT as usize]>),
}

/// An operation on two sets.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    Union,
    Subtract,
    Intersect,
}

impl Node {
    /// Adds or removes the pages from `first` to `end`, which is at most `span`.
    pub(super) fn set(&mut self, span: u64, first: u64, end: u64, value: bool) {
        if first >= end || matches!((&*self, value), (Self::Full, true) | (Self::Empty, false)) {
            return;
        }
        if end - first == span {
            *self = if value { Self::Full } else { Self::Empty };
            return;
        }
        if span == LEAF_PAGES {
            let words = self.words_mut();
            let mut page = first;
            while page < end {
                let count = (64 - page % 64).min(end - page);
                let mask = (u64::MAX >> (64 - count)) << (page % 64);
                let word = &mut words[(page / 64) as usize];
                *word = if value { *word | mask } else { *word & !mask };
                page += count;
            }
        } else {
            let (children, step) = (self.children_mut(), span / FANOUT);
            for index in first / step..end.div_ceil(step) {
                let base = index * step;
                let (first, end) = (first.saturating_sub(base), (end - base).min(step));
                children[index as usize].set(step, first, end, value);
            }
        }
        self.collapse();
    }

    /// Adds the pages of a bitmap that begins at `first` and ends within the same leaf.
    pub(super) fn insert_words(&mut self, span: u64, first: u64, words: &[u64]) {
        if matches!(self, Self::Full) {
            return;
        }
        if span == LEAF_PAGES {
            let mine = &mut self.words_mut()[(first / 64) as usize..];
            for (mine, theirs) in mine.iter_mut().zip(words) {
                *mine |= theirs;
            }
        } else {
            let step = span / FANOUT;
            self.children_mut()[(first / step) as usize].insert_words(step, first % step, words);
        }
        self.collapse();
    }

    /// Replaces this node by the result of `operation` with `other`, a node of the same span.
    pub(super) fn combine(&mut self, other: &Self, operation: Operation) {
        use Operation::{Intersect, Subtract, Union};
        match (operation, &*self, other) {
            (Union, Self::Full, _)
            | (Union | Subtract, _, Self::Empty)
            | (Subtract | Intersect, Self::Empty, _)
            | (Intersect, _, Self::Full) => {}
            (Union, Self::Empty, _)
            | (Union, _, Self::Full)
            | (Intersect, Self::Full, _)
            | (Intersect, _, Self::Empty) => *self = other.clone(),
            (Subtract, _, Self::Full) => *self = Self::Empty,
            (_, _, Self::Leaf(theirs)) => {
                for (mine, theirs) in self.words_mut().iter_mut().zip(theirs.iter()) {
                    *mine = match operation {
                        Union => *mine | theirs,
                        Subtract => *mine & !theirs,
                        Intersect => *mine & theirs,
                    };
                }
                self.collapse();
            }
            (_, _, Self::Branch(theirs)) => {
                for (mine, theirs) in self.children_mut().iter_mut().zip(theirs.iter()) {
                    mine.combine(theirs, operation);
                }
                self.collapse();
            }
        }
    }

    pub(super) fn count(&self, span: u64) -> u64 {
        match self {
            Self::Empty => 0,
            Self::Full => span,
            Self::Leaf(words) => words.iter().map(|word| u64::from(word.count_ones())).sum(),
            Self::Branch(children) => children.iter().map(|of| of.count(span / FANOUT)).sum(),
        }
    }

    /// The word of the bitmap that has `page`.
    pub(super) fn word(&self, span: u64, page: u64) -> u64 {
        match self {
            Self::Empty => 0,
            Self::Full => u64::MAX,
            Self::Leaf(words) => words[(page / 64) as usize],
            Self::Branch(children) => {
                let step = span / FANOUT;
                children[(page / step) as usize].word(step, page % step)
            }
        }
    }

    /// Copies the bitmap from `first` on, a multiple of 64, into `words`, which are zero and end within this node.
    pub(super) fn copy_words(&self, span: u64, mut first: u64, mut words: &mut [u64]) {
        match self {
            Self::Empty => {}
            Self::Full => words.fill(u64::MAX),
            Self::Leaf(mine) => {
                words.copy_from_slice(&mine[(first / 64) as usize..][..words.len()]);
            }
            Self::Branch(children) => {
                let step = span / FANOUT;
                while !words.is_empty() {
                    let in_child = ((step - first % step) / 64).min(words.len() as u64);
                    let (now, later) = words.split_at_mut(in_child as usize);
                    children[(first / step) as usize].copy_words(step, first % step, now);
                    (first, words) = (first + in_child * 64, later);
                }
            }
        }
    }

    /// The first page at or after `from`, which is below `span`, whose membership is `value`.
    pub(super) fn next(&self, span: u64, from: u64, value: bool) -> Option<u64> {
        match self {
            Self::Empty => (!value).then_some(from),
            Self::Full => value.then_some(from),
            Self::Leaf(words) => {
                let (mut index, mut mask) = ((from / 64) as usize, u64::MAX << (from % 64));
                while index < LEAF_WORDS {
                    let bits = if value { words[index] } else { !words[index] } & mask;
                    if bits != 0 {
                        return Some(index as u64 * 64 + u64::from(bits.trailing_zeros()));
                    }
                    (index, mask) = (index + 1, u64::MAX);
                }
                None
            }
            Self::Branch(children) => {
                let step = span / FANOUT;
                (from / step..FANOUT).find_map(|index| {
                    let (base, child) = (index * step, &children[index as usize]);
                    Some(base + child.next(step, from.saturating_sub(base), value)?)
                })
            }
        }
    }

    /// Bytes of the allocations below this node, including shared ones.
    pub(super) fn memory_bytes(&self) -> usize {
        const REFERENCE_COUNTS: usize = 2 * size_of::<usize>();
        match self {
            Self::Empty | Self::Full => 0,
            Self::Leaf(words) => REFERENCE_COUNTS + size_of_val(&**words),
            Self::Branch(children) => {
                let below: usize = children.iter().map(Self::memory_bytes).sum();
                REFERENCE_COUNTS + size_of_val(&**children) + below
            }
        }
    }

    fn words_mut(&mut self) -> &mut [u64; LEAF_WORDS] {
        match self {
            Self::Empty => *self = Self::Leaf(Arc::new([0; LEAF_WORDS])),
            Self::Full => *self = Self::Leaf(Arc::new([u64::MAX; LEAF_WORDS])),
            Self::Leaf(_) | Self::Branch(_) => {}
        }
        let Self::Leaf(words) = self else {
            unreachable!("a node with the span of a leaf is not a branch");
        };
        Arc::make_mut(words)
    }

    fn children_mut(&mut self) -> &mut [Self; FANOUT as usize] {
        if matches!(self, Self::Empty | Self::Full) {
            *self = Self::Branch(Arc::new(std::array::from_fn(|_| self.clone())));
        }
        let Self::Branch(children) = self else {
            unreachable!("a node with the span of a branch is not a leaf");
        };
        Arc::make_mut(children)
    }

    /// Frees a leaf or branch that has become empty or full.
    fn collapse(&mut self) {
        match self {
            Self::Leaf(words) if **words == [0; LEAF_WORDS] => *self = Self::Empty,
            Self::Leaf(words) if **words == [u64::MAX; LEAF_WORDS] => *self = Self::Full,
            Self::Branch(all) if all.iter().all(|of| matches!(of, Self::Empty)) => {
                *self = Self::Empty;
            }
            Self::Branch(all) if all.iter().all(|of| matches!(of, Self::Full)) => {
                *self = Self::Full;
            }
            _ => {}
        }
    }
}
