//! Published ports, as the log checks them.

use godwit_proto::cluster::{
    FailoverPolicy, FeatureLevel, GuestCommand, GuestOptions, ObservedState,
};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::ownership::World;

#[test]
fn from_level_3_the_log_rejects_a_second_vm_with_the_same_port_unless_it_is_restarted() {
    // Two VMs run on the first node. The one without a volume is the subject.
    let mut world = World::with_volume();
    let guests = world.guests();
    world.guest = *guests.iter().find(|id| **id != world.guest).unwrap();
    for guest in guests {
        let (labels, options) =
            GuestOptions::split([("publish-tcp-8080", "80")].into_iter().collect());
        let publish = GuestCommand::SetPolicy {
            guest,
            labels,
            options,
            failover: FailoverPolicy::Never,
            expected: None,
        };
        world.guest_command(publish).unwrap();
    }
    let [taken, free, _] = world.nodes;
    world.report(ObservedState::Stopped).unwrap();
    world.start(taken).expect("as in released versions");

    world.workload.raise_level(FeatureLevel::COMMITTED);
    world.report(ObservedState::Stopped).unwrap();
    let start = world.start(taken);
    world.start(free).unwrap();
    world.report(ObservedState::Running).unwrap();
    for result in [start, world.prepare(0)] {
        let causes = result.unwrap_err().to_coded_error().causes.join("; ");
        assert!(causes.contains("8080/tcp"), "{causes}");
    }
    let crash = CodedError::new(ErrorCode::GuestCrashed, "crashed");
    world.report(ObservedState::Failed(crash)).unwrap();
    world.start(taken).unwrap();
}
