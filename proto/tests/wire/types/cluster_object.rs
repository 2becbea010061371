//! Tests of `cluster::object`.

use godwit_proto::cluster::{Guest, Node, ObjectRef};
use godwit_proto::id::{NodeId, RuleId};

#[test]
fn a_reference_yields_an_id_only_for_its_own_kind() {
    let id = NodeId::from_bytes([7; 16]);
    assert_eq!(ObjectRef::Node(id).id_of::<Node>(), Some(id));
    assert_eq!(ObjectRef::Node(id).id_of::<Guest>(), None);
    assert_eq!(ObjectRef::Lease(id).id_of::<Node>(), None);
    assert_eq!(ObjectRef::Settings.id_of::<Node>(), None);
}

#[test]
fn a_reference_has_one_name_in_the_api_and_one_in_messages() {
    let id = RuleId::from_bytes([7; 16]);
    let rule = ObjectRef::Rule(id);
    assert_eq!((rule.kind(), rule.id()), ("rule", Some(id.to_string())));
    assert_eq!(rule.to_string(), format!("placement rule {id}"));
    assert_eq!(ObjectRef::Settings.to_string(), "settings");
}

#[test]
fn no_variant_enlarges_a_stored_reference() {
    assert_eq!(size_of::<rkyv::Archived<ObjectRef>>(), 17);
}
