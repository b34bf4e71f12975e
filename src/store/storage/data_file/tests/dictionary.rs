//! Tests of files whose records are compressed with a dictionary.

use kelson_base::proto::encode_records;

use super::*;
use crate::storage::data_file::compression::RecordCompressor;

const RECORDS: usize = 150;

fn similar_records() -> Records {
    records_of((0..RECORDS).map(|n| similar_value(0, n)))
}

fn open_large(disk: &SimDisk, options: &Options) -> Arc<DataFiles> {
    with_large_files(open(disk, options))
}

#[test]
fn similar_records_share_a_dictionary_unless_compression_is_off() {
    for options in modes() {
        let disk = SimDisk::new();
        let dir = open_large(&disk, &options);
        let files = write(&dir, &similar_records());
        assert_eq!(read(&files), similar_records());
        assert_eq!(files[0].has_dictionary(), dir.compresses());
        assert_eq!(files[0].bytes() < files[0].meta().record_bytes / 3, dir.compresses());
        assert_eq!(contains(&disk, &files[0].path(), &family_text(0)[300..320]), options.cipher.is_none());
        assert_eq!(write(&dir, &similar_records())[0].meta().checksum, files[0].meta().checksum);
    }
}

#[test]
fn dictionary_that_saves_nothing_is_omitted() {
    let unrelated = records_of((0..RECORDS).map(|family| similar_value(family, 0)));
    assert!(!write(&open_large(&SimDisk::new(), &Options::default()), &unrelated)[0].has_dictionary());
}

#[test]
fn random_values_are_not_trained_on_and_rarely_attempted() {
    let noise = records_of((0..RECORDS).map(|_| random_bytes::<1000>().to_vec()));
    assert!(noise.iter().filter(|(_, record)| training::is_candidate(record)).count() < 3);

    // This value looks random, but shrinks whenever it is attempted.
    let (_, cyclic) = records_of([(0..=255).cycle().take(1000).collect()].into_iter()).remove(0);
    let mut compressor = RecordCompressor::new(&[]).unwrap();
    assert!(compressor.compress(&cyclic).unwrap().is_some());
    assert!(compressor.compress(&noise[0].1).unwrap().is_none());
    assert!(compressor.compress(&similar_records()[0].1).unwrap().is_some(), "text is always attempted");
    let (_, large) = records_of([(0..=255).cycle().take(257 * 256).collect()].into_iter()).remove(0);
    assert!(compression::looks_random(&large) && compressor.compress(&large).unwrap().is_some());
    assert_eq!((0..100).filter(|_| compressor.compress(&cyclic).unwrap().is_none()).count(), 63);
}

#[test]
fn array_of_small_numbers_does_not_look_random() {
    let array = (0..8192_u64).flat_map(|n| (n / 32).to_be_bytes()).collect();
    assert!(!compression::looks_random(&records_of([array].into_iter())[0].1));
}

#[test]
fn few_copies_of_a_large_value_share_it() {
    let value: String = (0..16).map(family_text).collect();
    let records = records_of(std::iter::repeat_n(value.clone().into_bytes(), 20));
    assert!(write(&open_large(&SimDisk::new(), &Options::default()), &records)[0].bytes() < 4 * value.len() as u64);
}

#[test]
fn candidates_after_streamed_records_get_a_dictionary() {
    let values = std::iter::once(vec![0; 600 << 10]).chain((0..RECORDS).map(|n| similar_value(0, n)));
    let records = records_of(values);
    let files = write(&open_large(&SimDisk::new(), &Options::default()), &records);
    assert_eq!(files.iter().map(|file| file.has_dictionary()).collect::<Vec<_>>(), [false, true]);
    assert_eq!(read(&files), records);
}

#[test]
fn either_copy_of_the_dictionary_is_enough() {
    for is_corrupt in [[true, false], [false, true], [true, true]] {
        let disk = SimDisk::new();
        let records = similar_records();
        let written = write(&open_large(&disk, &Options::default()), &records).remove(0);
        for (number, is_corrupt) in written.index.dictionary_blocks().unwrap().into_iter().zip(is_corrupt) {
            if is_corrupt {
                disk.flip_bit(&written.path(), written.offset(number) + 200, 0).unwrap();
            }
        }
        let dir = open_large(&disk, &Options::default());
        if is_corrupt == [true, true] {
            assert_eq!(assert_detected(&dir, *written.meta(), &records), (0, RECORDS));
            continue;
        }
        assert_eq!(assert_detected(&dir, *written.meta(), &records), (RECORDS, 0));
        assert_eq!(dir.corruption(), None);
        let file = DataFile::open(&dir, *written.meta()).unwrap();
        assert_eq!(read(file.copy_live(&dir).unwrap().as_slice()), records);
        assert_eq!(file.is_damaged(), is_corrupt[0]);
    }
}

#[test]
fn truncated_file_keeps_the_records_before_the_cut() {
    let disk = SimDisk::new();
    let dir = open_large(&disk, &Options::default());
    let file = write(&dir, &similar_records()).remove(0);
    for (block, kept) in [(file.index.record_blocks, RECORDS), (10, file.index.ordinals(10).start), (1, 0)] {
        disk.open(&file.path(), OpenMode::Write).unwrap().set_len(file.offset(block)).unwrap();
        assert_eq!(assert_detected(&dir, *file.meta(), &similar_records()), (kept, 0));
    }
}

#[test]
fn records_read_together_equal_those_read_alone() {
    for records in [similar_records(), sized_records((0..400).map(|n| [3, 40, 9, 5000][n % 4]))] {
        for step in [1, 2, 7, 60] {
            let dir = open_large(&SimDisk::new(), &Options::default());
            let file = write(&dir, &records).remove(0);
            dir.limit_cache(1 << 10);
            let wanted = records.iter().rev().step_by(step).chain(&records[..1]);
            let mut page: Vec<_> =
                wanted.clone().map(|(version, _)| RecordRef::Stored(file.clone(), *version)).collect();
            RecordRef::try_load_all(&mut page);
            assert!(!page.iter().any(RecordRef::is_stored));
            assert!(page.iter().map(RecordRef::must_load).eq(wanted.map(|(_, record)| record.clone())));
        }
    }
}

#[test]
fn list_is_encoded_from_several_files_without_evicting_a_block() {
    for options in modes() {
        let disk = SimDisk::new();
        let dir = open_large(&disk, &options);
        let records = records_of((0..2 * RECORDS).map(|n| similar_value(n / RECORDS, n)));
        let files = [write(&dir, &records[..RECORDS]).remove(0), write(&dir, &records[RECORDS..]).remove(0)];
        dir.limit_cache(16 << 10);
        files[0].read(&records[0].0).unwrap();
        let hot_block = files[0].index.block_of(0);
        let scattered = (0..records.len()).map(|n| n * 7 % records.len());
        let mut expected = Vec::new();
        scattered.clone().for_each(|n| prost::encoding::message::encode(2, &records[n].1, &mut expected));
        let mut list: Vec<_> = scattered.map(|n| RecordRef::Stored(files[n / RECORDS].clone(), records[n].0)).collect();
        assert!(encode_records(2, &list).unwrap() == expected);
        assert!(files[0].cached(hot_block).is_some());

        list.push(RecordRef::Stored(files[0].clone(), Version { checksum: 0, ..records[9].0 }));
        assert!(encode_records(2, &list).is_err(), "a record is compared with its version");
    }
}

#[test]
fn previous_records_are_shared_but_stay_out_of_the_block_cache() {
    let records = sized_records([5000].into_iter());
    let file = write(&DataFiles::in_memory(), &records).remove(0);
    let [first, second] = [(); 2].map(|()| PreviousRecords(file.clone()).read(&records[0].0).unwrap());
    assert!(std::ptr::eq(first.as_bytes(), second.as_bytes()));
    assert!(file.cached(file.index.block_of(0)).is_none());
}

#[test]
fn replays_share_decoded_records() {
    let file = write(&DataFiles::in_memory(), &sized_records([600].into_iter())).remove(0);
    let [first, second] = [(); 2].map(|()| file.read_cached_from(file.first_revision()).unwrap().remove(0).1);
    assert!(std::ptr::eq(first.as_bytes(), second.as_bytes()));
}
