//! Tests of `replica_file`.

use godwit_proto::id::NodeId;
use godwit_proto::replica_file::{DataGeneration, ReplicaHeader};

/// The length of the header as it was first released.
const BASE_BYTES: usize = 68;

#[test]
fn the_header_has_the_specified_layout_and_detects_damage() {
    let header = ReplicaHeader {
        node: NodeId::from_bytes([7; 16]),
        replica: 1,
        size_bytes: 2,
        inode: 3,
        term: 4,
        seal: 5,
        generation: DataGeneration {
            lineage: 6,
            in_sync: 7,
            all: 8,
        },
        file_id: 10,
    };
    let file = header.encode_file(&[9]);
    assert_eq!(&file[..9], b"GWREPL01\x07");
    assert_eq!(
        [24, 32, 40, 48, 56, 68, 76, 84, 92, 4096].map(|at| file[at]),
        [1, 2, 3, 4, 5, 6, 7, 8, 10, 9]
    );
    assert_eq!(ReplicaHeader::decode(&file), Some(header));
    let mut released = file.clone();
    released[BASE_BYTES..].fill(0);
    let without = ReplicaHeader {
        generation: DataGeneration::default(),
        file_id: 0,
        ..header
    };
    assert_eq!(ReplicaHeader::decode(&released), Some(without));
    for at in 0..ReplicaHeader::BYTES {
        let mut damaged = file.clone();
        damaged[at] ^= 1;
        assert_eq!(ReplicaHeader::decode(&damaged), None);
        assert_eq!(ReplicaHeader::decode(&file[..at]), None);
    }
}
