//! Tests of `cluster::project_name`.

use godwit_proto::cluster::project_name::{project, qualify};

#[test]
fn a_name_has_one_stored_form_and_stays_in_the_project_that_it_names() {
    for (current, written, stored, owner) in [
        ("default", "web", "web", "default"),
        ("red", "web", "red/web", "red"),
        ("red", "blue/web", "blue/web", "blue"),
        ("red", "default/web", "web", "default"),
        ("default", "default/red/web", "default/red/web", "default"),
    ] {
        assert_eq!(qualify(current, written), stored);
        assert_eq!(project(stored), owner);
    }
}
