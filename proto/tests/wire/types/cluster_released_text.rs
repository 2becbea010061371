//! Tests of `cluster::released_text`.

use std::time::Duration;

use godwit_proto::cluster::Forced;
use godwit_proto::cluster::released_text::{
    actor_with_forced, actor_with_grace, forced_in, grace_in,
};

#[test]
fn notes_are_read_as_they_were_written() {
    let grace = Duration::from_secs(300);
    assert_eq!(grace_in(&actor_with_grace("root", grace)), Some(grace));
    assert_eq!(grace_in("root"), None);
    for forced in [None, Some(Forced::OnRequest), Some(Forced::After(grace))] {
        assert_eq!(forced_in(&actor_with_forced("node a", forced)), forced);
    }
}
