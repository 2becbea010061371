//! Drivers that perform arbitrary actions in any order.

use super::*;

#[derive(Clone, Debug)]
enum Act {
    Bar(u64, Vec<u8>),
    ReadBar(u64, usize),
    Config(u64, Vec<u8>),
    Port(u8, Vec<u8>),
    Start,
    Pause,
    Resume,
    SaveRestore,
}

fn act() -> impl Strategy<Value = Act> {
    let bytes = || proptest::collection::vec(any::<u8>(), 1..=8);
    let offset = || {
        prop_oneof![
            4 => 0u64..0x40,
            1 => 0x3000u64..0x3010,
            1 => 0x4000u64..0x4040,
            1 => 0u64..0x8010,
        ]
    };
    prop_oneof![
        6 => (offset(), bytes()).prop_map(|(o, b)| Act::Bar(o, b)),
        3 => (offset(), 1usize..=8).prop_map(|(o, l)| Act::ReadBar(o, l)),
        2 => (0u64..0x1000, bytes()).prop_map(|(o, b)| Act::Config(o, b)),
        2 => (any::<u8>(), bytes()).prop_map(|(o, b)| Act::Port(o, b)),
        1 => Just(Act::Start),
        1 => Just(Act::Pause),
        1 => Just(Act::Resume),
        1 => Just(Act::SaveRestore),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn no_sequence_of_accesses_breaks_a_device(acts in proptest::collection::vec(act(), 0..80)) {
        let mut machine = machine();
        for act in acts {
            let bar = 0xc010_0000;
            match act {
                Act::Bar(offset, data) => machine.write(bar + offset, &data),
                Act::ReadBar(offset, len) => machine.read(bar + offset, &mut vec![0; len]),
                Act::Config(offset, data) => machine.ecam_write(1, offset, &data),
                Act::Port(register, data) => machine.port_write(1, register, &data),
                Act::Start => {
                    let driver = machine.driver(1);
                    if driver.bar == bar && driver.negotiate(VERSION_1) {
                        driver.describe_queue(0, SIZE).set_avail_index(3);
                        driver.enable_queue(0);
                        driver.set_status(15);
                        driver.kick(0);
                    }
                }
                Act::Pause => machine.root.quiesce_all(),
                Act::Resume => machine.root.resume_all(),
                Act::SaveRestore => {
                    machine.root.quiesce_all();
                    let target = successor(&machine);
                    // Every state that a guest can cause can be saved and restored.
                    target.restore_from(&machine);
                    machine = target;
                }
            }
        }
        machine.root.reset();
        machine.root.resume_all();
        assert_works(&machine.driver(1));
    }
}
