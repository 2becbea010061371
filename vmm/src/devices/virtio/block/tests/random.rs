//! Random sessions against a model of the disk.

use super::*;

/// A step of a random session.
#[derive(Clone, Debug)]
enum Step {
    Read {
        sector: u64,
        cuts: Vec<u32>,
    },
    Write {
        sector: u64,
        cuts: Vec<u32>,
        seed: u8,
    },
    Zero {
        sector: u64,
        sectors: u32,
        unmap: bool,
    },
    Flush,
    Pause,
}

/// Lengths of buffers, aligned or not, whose sum is a whole number of sectors.
fn cuts() -> impl Strategy<Value = Vec<u32>> {
    prop_oneof![
        prop::collection::vec((1u32..9).prop_map(|n| n * 512), 1..6),
        (1u32..20, prop::collection::vec(1u32..700, 1..8)).prop_map(|(sectors, odd)| {
            let mut rest = sectors * 512;
            let mut all = Vec::new();
            for part in odd {
                if part < rest {
                    all.push(part);
                    rest -= part;
                }
            }
            all.push(rest);
            all
        }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let sector = 0..SECTORS;
    prop_oneof![
        4 => (sector.clone(), cuts()).prop_map(|(sector, cuts)| Step::Read { sector, cuts }),
        6 => (sector.clone(), cuts(), any::<u8>())
            .prop_map(|(sector, cuts, seed)| Step::Write { sector, cuts, seed }),
        1 => (sector, 0u32..64, any::<bool>())
            .prop_map(|(sector, sectors, unmap)| Step::Zero { sector, sectors, unmap }),
        1 => Just(Step::Flush),
        1 => Just(Step::Pause),
    ]
}

/// Buffers of the given lengths, one after the other from `DATA`, or across the seam.
fn buffers(cuts: &[u32], base: u64, make: fn(u64, u32) -> Desc) -> Vec<Desc> {
    let mut at = base;
    cuts.iter()
        .map(|len| {
            let desc = make(at, *len);
            at += u64::from(*len);
            desc
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn any_session_leaves_the_disk_like_the_model(
        mode in prop::sample::select(modes()),
        base in prop_oneof![Just(DATA), Just(DATA + 3), Just(SEAM - 1024), Just(SEAM - 5)],
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let mut rig = Rig::new(mode);
        let mut model = vec![0u8; (SECTORS * 512) as usize];
        for step in steps {
            match step {
                Step::Read { sector, cuts } => {
                    let len: u32 = cuts.iter().sum();
                    let data = buffers(&cuts, base, writable);
                    let (status, used) = rig.request(VIRTIO_BLK_T_IN, sector, &data);
                    let from = (sector * 512) as usize;
                    if let Some(expected) = model.get(from..from + len as usize) {
                        prop_assert_eq!((status, used), (VIRTIO_BLK_S_OK, len + 1));
                        let seen = rig.memory.bytes_at(base, len as usize);
                        prop_assert!(seen == expected);
                    } else {
                        prop_assert_eq!(status, VIRTIO_BLK_S_IOERR);
                    }
                }
                Step::Write { sector, cuts, seed } => {
                    let len = cuts.iter().sum::<u32>() as usize;
                    let bytes: Vec<u8> = (0..len).map(|i| (i as u8).wrapping_mul(31) ^ seed).collect();
                    rig.memory.put(base, &bytes);
                    let data = buffers(&cuts, base, readable);
                    let (status, used) = rig.request(VIRTIO_BLK_T_OUT, sector, &data);
                    let from = (sector * 512) as usize;
                    if let Some(place) = model.get_mut(from..from + len) {
                        prop_assert_eq!((status, used), (VIRTIO_BLK_S_OK, 1));
                        place.copy_from_slice(&bytes);
                    } else {
                        prop_assert_eq!(status, VIRTIO_BLK_S_IOERR);
                    }
                }
                Step::Zero { sector, sectors, unmap } => {
                    let list = [ranges(&rig, &[(sector, sectors, unmap.into())])];
                    let (status, _) = rig.request(VIRTIO_BLK_T_WRITE_ZEROES, 0, &list);
                    let from = (sector * 512) as usize;
                    if let Some(place) = model.get_mut(from..from + sectors as usize * 512) {
                        prop_assert_eq!(status, VIRTIO_BLK_S_OK);
                        place.fill(0);
                    } else {
                        prop_assert_eq!(status, VIRTIO_BLK_S_IOERR);
                    }
                }
                Step::Flush => {
                    prop_assert_eq!(rig.flush(), VIRTIO_BLK_S_OK);
                }
                Step::Pause => {
                    rig.restart(|_| ());
                }
            }
        }
        rig.device.quiesce();
        prop_assert!(std::fs::read(&rig.path).unwrap() == model);
    }
}
