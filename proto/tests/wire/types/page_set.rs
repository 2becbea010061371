//! Tests of `page_set`.

use godwit_proto::PageSet;
use proptest::prelude::*;

const LEAF_PAGES: u64 = PageSet::GROUP_PAGES;
/// The children of a branch of the private tree.
const FANOUT: u64 = 32;

proptest! {
    #[test]
    fn a_set_behaves_like_one(
        pages in 1u64..300,
        changes in proptest::collection::vec((any::<bool>(), 0u64..320, 0u64..80), 0..40),
    ) {
        let mut set = PageSet::empty(pages);
        let mut model = vec![false; pages as usize];
        for (insert, first, count) in changes {
            if insert { set.insert_run(first, count) } else { set.remove_run(first, count) }
            for page in first..first + count {
                if let Some(bit) = model.get_mut(page as usize) {
                    *bit = insert;
                }
            }
        }
        let members: Vec<u64> = (0..pages).filter(|&p| model[p as usize]).collect();
        prop_assert_eq!(set.count(), members.len() as u64);
        prop_assert_eq!(set.is_empty(), members.is_empty());
        let by_runs: Vec<u64> = set.runs().flat_map(|(first, count)| first..first + count).collect();
        prop_assert_eq!(by_runs, members);
        let runs: Vec<_> = set.runs().collect();
        prop_assert!(runs.windows(2).all(|w| w[0].0 + w[0].1 < w[1].0), "runs do not touch");
    }
}

/// Three levels, and a last leaf that is only partly used.
const DEEP: u64 = 2 * LEAF_PAGES * FANOUT + LEAF_PAGES + 77;

/// Insertions and removals that begin and end near the boundaries of leaves and branches.
fn changes() -> impl Strategy<Value = Vec<(bool, u64, u64)>> {
    let leaf = prop_oneof![0..3u64, 31..34u64, 63..67u64];
    let page = (leaf, prop_oneof![Just(0), 0..3u64, 0..LEAF_PAGES]);
    let page = page.prop_map(|(leaf, within)| leaf * LEAF_PAGES + within);
    proptest::collection::vec((any::<bool>(), page.clone(), page), 0..8)
}

/// The set after `changes`, and the same as a plain bitmap.
fn built(changes: &[(bool, u64, u64)]) -> (PageSet, Vec<u64>) {
    let (mut set, mut model) = (PageSet::empty(DEEP), vec![0; DEEP.div_ceil(64) as usize]);
    for &(insert, one, other) in changes {
        let (first, end) = (one.min(other), one.max(other));
        match insert {
            true => set.insert_run(first, end - first),
            false => set.remove_run(first, end - first),
        }
        for (base, word) in (0..).step_by(64).zip(&mut model) {
            let below = |page: u64| (1u128 << page.min(DEEP).saturating_sub(base).min(64)) - 1;
            let mask = (below(end) & !below(first)) as u64;
            *word = if insert { *word | mask } else { *word & !mask };
        }
    }
    (set, model)
}

proptest! {
    #[test]
    fn a_deep_set_equals_a_plain_bitmap(one in changes(), other in changes(), operation in 0..3) {
        let ((mut set, mine), (other, theirs)) = (built(&one), built(&other));
        let before = set.clone();
        let on_words: fn((&u64, &u64)) -> u64 = match operation {
            0 => { set.union(&other); |(a, b)| a | b }
            1 => { set.subtract(&other); |(a, b)| a & !b }
            _ => { set.intersect(&other); |(a, b)| a & b }
        };
        let model: Vec<u64> = mine.iter().zip(&theirs).map(on_words).collect();
        prop_assert_eq!(&set.words(0, DEEP), &model);
        prop_assert_eq!(&set.words(1000 * 64, 70 * 64)[..], &model[1000..1070]);
        prop_assert_eq!(before.words(0, DEEP), mine, "a clone does not change");
        prop_assert_eq!(set.count(), model.iter().map(|word| u64::from(word.count_ones())).sum::<u64>());
        let (mut by_words, mut by_runs) = (PageSet::empty(DEEP), PageSet::empty(DEEP));
        by_words.insert_words(5 * 64, &model[5..]);
        by_words.insert_words(0, &model[..5]);
        set.runs().for_each(|(first, count)| by_runs.insert_run(first, count));
        prop_assert_eq!(&by_words, &set);
        prop_assert_eq!(&by_runs, &set);
    }
}

#[test]
fn memory_does_not_depend_on_the_capacity() {
    const PAGES: u64 = (1 << 40) - 3;
    let mut set = PageSet::full(PAGES);
    set.remove_run(1000, PAGES / 2);
    set.insert(PAGES / 4);
    assert_eq!(set.runs().count(), 3);
    assert_eq!(set.count(), PAGES - PAGES / 2 + 1);
    assert!(set.memory_bytes() < 16 << 10, "{}", set.memory_bytes());
    set.subtract(&PageSet::full(PAGES));
    assert_eq!(set.memory_bytes(), 0);
}

#[test]
fn a_widened_set_holds_whole_units() {
    let mut set = PageSet::empty(1000);
    set.insert_run(3, 2);
    set.insert_run(510, 4);
    set.insert(990);
    set.widen(8);
    let runs: Vec<_> = set.runs().collect();
    assert_eq!(runs, [(0, 8), (504, 16), (984, 8)]);
    let narrow = set.clone();
    set.widen(512);
    assert_eq!(set, PageSet::full(1000));
    assert!(set.contains_all(&narrow) && !narrow.contains_all(&set));
}

#[test]
fn a_page_is_new_to_a_set_once() {
    let mut set = PageSet::empty(70);
    assert!(set.insert(69) && !set.insert(69) && !set.insert(70));
    assert_eq!(set.count(), 1);
}

#[test]
fn bits_past_the_end_of_a_bitmap_are_not_pages() {
    let mut set = PageSet::empty(70);
    set.insert_words(64, &[u64::MAX, u64::MAX]);
    assert_eq!(set.runs().collect::<Vec<_>>(), [(64, 6)]);
    set.insert_words(0, &[u64::MAX]);
    assert_eq!(set, PageSet::full(70));
    set.insert_words(u64::MAX, &[u64::MAX]);
    let mut rest = set.clone();
    rest.subtract(&set);
    assert!(rest.is_empty() && rest.words(0, 1000) == [0, 0]);
}

#[test]
fn a_full_set_is_one_run() {
    assert_eq!(PageSet::full(130).runs().collect::<Vec<_>>(), [(0, 130)]);
    assert!(!PageSet::full(130).contains(130));
}
