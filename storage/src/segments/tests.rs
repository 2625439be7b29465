//! Segments on a disk that loses what was not synced.

use proptest::prelude::*;

use super::*;
use crate::disk::OsDisk;
use crate::memdisk::MemDisk;

type Blocks = Vec<(u64, Vec<u8>)>;

fn open(disk: &MemDisk, seed: u64, mirror: Option<&str>) -> Segments {
    let config =
        SegmentConfig { dir: "/blocks".into(), mirror: mirror.map(PathBuf::from), least_bytes: 32 << 10, seed };
    Segments::open(Arc::new(disk.clone()), config).unwrap()
}

fn write(segments: &Segments, blocks: Vec<Vec<u8>>) -> io::Result<Blocks> {
    Ok(segments.write(&blocks)?.into_iter().zip(blocks).collect())
}

#[track_caller]
fn check(segments: &Segments, blocks: &Blocks) {
    let mut found = vec![Vec::new(); blocks.len()];
    let reads = segments.reads(blocks.iter().map(|(address, block)| (*address, block.len())));
    reads.into_iter().for_each(|read| read.run().unwrap().copy_to(&mut found));
    assert!(found.iter().eq(blocks.iter().map(|(_, block)| block)));
}

fn checkpoint(segments: &Segments, blocks: &Blocks) -> io::Result<()> {
    segments.begin_checkpoint();
    segments.hold(&Vec::from_iter(blocks.iter().map(|(address, _)| *address)));
    segments.sync()
}

#[test]
fn real_files_pack_their_blocks_and_vanish_with_the_last_one() {
    let dir = tempfile::tempdir().unwrap();
    let config = SegmentConfig { dir: dir.path().join("blocks"), mirror: None, least_bytes: 16 << 20, seed: 1 };
    let segments = Segments::open(Arc::new(OsDisk), config).unwrap();
    let blocks = write(&segments, vec![vec![1; 20], vec![2; 3 << 20], vec![3; 20]]).unwrap();
    check(&segments, &blocks);
    assert_eq!(segments.sizes().files, (3 << 20) + 4096);

    assert_eq!(
        Vec::from_iter(blocks.iter().map(|(address, block)| segments.free(*address, block.len()))),
        [false, false, true]
    );
    segments.remove_unused().unwrap();
    assert_eq!(OsDisk.list(segments.dir()).unwrap(), [""; 0]);
}

#[test]
fn a_full_disk_wastes_no_space_and_a_failed_sync_is_final() {
    let disk = MemDisk::new();
    let segments = open(&disk, 1, None);
    disk.set_capacity(Some(0));
    assert!(write(&segments, vec![vec![1]]).is_err() && segments.sizes().files == 0);
    disk.set_capacity(None);

    let blocks = write(&segments, vec![vec![1]]).unwrap();
    disk.fail_sync_after(0);
    assert!(checkpoint(&segments, &blocks).is_err());
    disk.clear_faults();
    assert!(checkpoint(&segments, &blocks).is_err());
}

#[test]
#[should_panic = "is synced and held before a checkpoint that names it commits"]
fn a_checkpoint_cannot_commit_without_a_sync() {
    let segments = open(&MemDisk::new(), 1, None);
    segments.begin_checkpoint();
    segments.hold(&segments.write(&[vec![1]]).unwrap());
    segments.end_checkpoint(Replaced::All);
}

#[test]
fn a_mirror_serves_reads_and_is_made_again_after_a_restart() {
    let disk = MemDisk::new();
    disk.create_dir_all("/fast".as_ref()).unwrap();
    let blocks = write(&open(&disk, 1, Some("/fast")), vec![vec![7; 5000]]).unwrap();
    let (segments, (address, block)) = (open(&disk, 2, Some("/fast")), &blocks[0]);
    assert!(segments.claim(*address, block.len()) && !segments.claim(address + 4096, block.len()));
    segments.fill_mirror().unwrap();

    disk.flip_bit(&segments.path_of(id_of(*address)), 0, 0).unwrap();
    check(&segments, &blocks);
    assert_ne!(segments.read_again(*address, block.len()).unwrap(), *block);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each step writes, cleans, or takes a checkpoint. The power fails at any operation of the disk.
    #[test]
    fn the_last_checkpoint_survives_power_cuts_during_cleaning(
        lives in prop::collection::vec((any::<u64>(), 1..120u64, prop::collection::vec((0..6u8, 1..9000usize), 1..40)), 1..4),
    ) {
        let (mut disk, mut durable) = (MemDisk::new(), Blocks::new());
        for (seed, operations, steps) in lives {
            let (segments, mut live) = (open(&disk, seed, None), durable.clone());
            prop_assert!(live.iter().all(|(address, block)| segments.claim(*address, block.len())));
            segments.end_restore();
            segments.remove_unused().unwrap();
            check(&segments, &live);

            disk.cut_power_after(operations);
            let mut step = |(kind, len): (u8, usize)| -> io::Result<()> {
                let leaving = segments.emptier_than(80);
                let is_replaced = |(address, block): &mut (u64, Vec<u8>)| match kind {
                    0 => leaving.iter().any(|range| range.contains(address)),
                    _ => block.len() % 4 == len % 8,
                };
                let old = Vec::from_iter(live.extract_if(.., is_replaced));
                let new = if kind == 0 { old.iter().map(|(_, block)| block.clone()).collect() } else { vec![vec![len as u8; len]; 2] };
                live.extend(write(&segments, new)?);
                old.iter().for_each(|(address, block)| _ = segments.free(*address, block.len()));
                if kind == 1 {
                    checkpoint(&segments, &live)?;
                    durable = live.clone();
                    segments.end_checkpoint(Replaced::All);
                }
                segments.remove_unused()
            };
            let _ = steps.into_iter().try_for_each(&mut step);
            disk = disk.crash(seed);
        }
        check(&open(&disk, 0, None), &durable);
    }
}

#[test]
fn with_little_room_cleaning_takes_only_the_emptiest_segments() {
    let segments = open(&MemDisk::new(), 1, None);
    for kept in [2, 4, 8] {
        let blocks = write(&segments, vec![vec![1; 4096]; 8]).unwrap();
        blocks[kept..].iter().for_each(|(address, block)| _ = segments.free(*address, block.len()));
    }
    let leaving = [1, 2, 5, 6].map(|pages| segments.emptier_than(segments.percent_that_fits(80, pages * 4096)).len());
    assert_eq!(leaving, [0, 1, 1, 2]);
}
