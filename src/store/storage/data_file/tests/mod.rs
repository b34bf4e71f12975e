//! Tests of data files, and fixtures for the layers that read them.

mod dictionary;
mod repair;

use kelson_base::proto::{Put, Record, RecordRef, RecordSource, Revision, Version};

use super::*;
use crate::storage::encryption;
use crate::storage::fs::{self, Faults};

type Records = Vec<(Version, Record)>;

/// Returns options with a key that depends on `letter`.
pub fn encrypted(letter: &str) -> Options {
    let cipher = encryption::for_test(&format!("{}A=\n", letter.repeat(42)), &Arc::default());
    Options { cipher: Some(cipher), ..Options::default() }
}

/// Returns true if the file `path` contains `text`.
pub(crate) fn contains(disk: &dyn Disk, path: &Path, text: &str) -> bool {
    fs::read(disk, path).unwrap().windows(text.len()).any(|part| part == text.as_bytes())
}

/// Gives a new directory files of 1 MiB, which is enough for a dictionary.
pub(crate) fn with_large_files(mut dir: Arc<DataFiles>) -> Arc<DataFiles> {
    Arc::get_mut(&mut dir).unwrap().file_bytes = 1 << 20;
    dir
}

/// Returns 640 hexadecimal digits that depend only on `family`.
pub(crate) fn family_text(family: usize) -> String {
    let digest = |part| aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, format!("{family}/{part}").as_bytes());
    (0..10).flat_map(|part| digest(part).as_ref().to_vec()).map(|byte| format!("{byte:02x}")).collect()
}

/// Returns a value that compresses well only with others of its `family`.
pub(crate) fn similar_value(family: usize, n: usize) -> Vec<u8> {
    format!("{}{n}", family_text(family)).into_bytes()
}

fn modes() -> [Options; 3] {
    [Options::default(), encrypted("a"), Options { compresses_encrypted: true, ..encrypted("a") }]
}

fn open(disk: &SimDisk, options: &Options) -> Arc<DataFiles> {
    DataFiles::open(Arc::new(disk.clone()), "/".into(), options.clone()).unwrap()
}

/// Returns two records for each main revision. Every fifth one is a tombstone.
fn records(count: i64, value: &[u8]) -> Records {
    let record = |n: i64| {
        let (key, main, is_tombstone) = (format!("secret/{n}").into_bytes(), 2 + n / 2, n % 5 == 4);
        let put = Put { key: &key, value, create_revision: 2, mod_revision: main, version: n + 1, lease: -(n % 2) };
        let record = if is_tombstone { Record::tombstone(&key, main) } else { Record::put(put) };
        (Version::of(Revision { main, sub: n % 2 }, is_tombstone, &record), record)
    };
    (0..count).map(record).collect()
}

fn write(dir: &Arc<DataFiles>, records: &[(Version, Record)]) -> Vec<Arc<DataFile>> {
    let mut writer = Writer::new(dir);
    for (version, record) in records {
        writer.push(version.revision(), version.is_tombstone, record).unwrap();
    }
    writer.finish().unwrap()
}

/// Reads all records through their entries, and checks that a scan finds the same.
fn read(files: &[Arc<DataFile>]) -> Records {
    let (mut found, mut scanned) = (Vec::new(), Vec::new());
    for file in files {
        file.verify().unwrap();
        file.for_each_entry(&[], &mut EntryBlocks::new(), |key, version| {
            let record = file.read(&version).unwrap();
            assert_eq!((record.key(), file.try_read(&version)), (&key[..], Some(record.clone())));
            found.push((version, record));
        })
        .unwrap();
        file.for_each_record(|version, record| {
            scanned.push((*version, record.clone()));
            Ok(())
        })
        .unwrap();
    }
    assert_eq!(found, scanned);
    found
}

/// Checks that a damaged file fails verification, yields no wrong record, and loses none silently.
/// Returns the number of records and of bare keys that can be salvaged.
fn assert_detected(dir: &Arc<DataFiles>, meta: FileMeta, records: &Records) -> (usize, usize) {
    let verified = DataFile::open(dir, meta).and_then(|file| {
        for (version, record) in records {
            assert!(file.try_read(version).is_none_or(|found| found == *record));
            match file.read(version) {
                Ok(found) => assert_eq!(found, *record),
                Err(_) => assert!(dir.corruption().unwrap().contains(&meta.name()) && file.is_suspect().unwrap()),
            }
        }
        file.verify()
    });
    assert!(verified.as_ref().is_err_and(is_data_loss), "{verified:?}");
    let (mut unreported, mut intact, mut keys) = (records.clone(), 0, 0);
    DataFile::salvage(dir, meta, &[], &mut |found| {
        match found {
            Salvaged::Record(version, record) => {
                assert_eq!(unreported.remove(0), (version, record));
                intact += 1;
            }
            Salvaged::Entry(version, key) => {
                let (expected, record) = unreported.remove(0);
                assert_eq!((version, &key[..]), (expected, record.key()));
                keys += 1;
            }
            Salvaged::Unknown(first, last) => unreported.retain(|(version, _)| !(first..=last).contains(&version.main)),
        }
        Ok(())
    })
    .unwrap();
    assert_eq!(unreported, []);
    (intact, keys)
}

#[test]
fn records_round_trip_in_every_mode() {
    let noise = random_bytes::<9000>();
    for options in modes() {
        for (value, is_compressible) in [(&[][..], false), (&[b'v'; 9000][..], true), (&noise[..], false)] {
            let (disk, records) = (SimDisk::new(), records(59, value));
            let files = write(&open(&disk, &options), &records);
            disk.sync_dir(Path::new("/")).unwrap();
            disk.crash(0.0, 1);
            let dir = open(&disk, &options);
            let files: Vec<_> = files.iter().map(|file| DataFile::open(&dir, *file.meta()).unwrap()).collect();
            assert_eq!(read(&files), records);
            assert_eq!(files.iter().map(|file| file.bytes()).sum::<u64>(), disk.used_bytes());
            let may_compress = options.cipher.is_none() || options.compresses_encrypted;
            assert_eq!(files[0].meta().is_compressed, is_compressible && may_compress);
            assert_eq!(contains(&disk, &files[0].path(), "secret"), options.cipher.is_none());
            assert!(dir.blocks.lock().weight() <= CACHE_BYTES_MAX.get());
        }
    }
}

#[test]
fn every_flipped_byte_is_detected_and_never_served() {
    for options in modes() {
        let (disk, records) = (SimDisk::new(), records(7, &[b'v'; 50]));
        let file = write(&open(&disk, &options), &records).remove(0);
        for offset in 0..file.bytes() {
            disk.flip_bit(&file.path(), offset, offset as u8 % 8).unwrap();
            let (intact, keys) = assert_detected(&open(&disk, &options), *file.meta(), &records);
            if options.cipher.is_none() || offset >= file.frames.start {
                assert!(intact + keys == records.len() && keys <= 3, "byte {offset} costs at most one block's values");
            }
            disk.flip_bit(&file.path(), offset, offset as u8 % 8).unwrap();
        }
    }
}

#[test]
fn every_truncation_is_detected_and_leaves_a_prefix() {
    for options in modes() {
        let (disk, records) = (SimDisk::new(), records(7, &[b'v'; 50]));
        let (file, mut salvaged) = (write(&open(&disk, &options), &records).remove(0), Vec::new());
        for len in (0..file.bytes()).rev() {
            disk.open(&file.path(), OpenMode::Write).unwrap().set_len(len).unwrap();
            salvaged.push(assert_detected(&open(&disk, &options), *file.meta(), &records).0);
        }
        salvaged.dedup();
        assert!(
            salvaged.iter().rev().is_sorted() && salvaged[0] == records.len() && salvaged.len() > 2,
            "{salvaged:?}"
        );
        assert!(file.read(&records[0].0).is_err(), "an open file notices too");
    }
}

#[test]
fn blocks_are_bound_to_their_file_and_position() {
    for options in modes() {
        let disk = SimDisk::new();
        let dir = open(&disk, &options);
        // Each of these records fills one block, and all blocks have the same size.
        let own: Records = records(4, &random_bytes::<200>()).into_iter().step_by(2).collect();
        let [file, twin] = [(); 2].map(|()| write(&dir, &own).remove(0));
        let [intact, other] = [&file, &twin].map(|file| fs::read(&disk, &file.path()).unwrap());
        let start = file.frames.start as usize;
        let len = format::frame_len(&intact[start..]).unwrap();
        assert_eq!(format::frame_len(&intact[start + len..]), Some(len));
        for frame in [&intact[start + len..][..len], &other[start..][..len]] {
            disk.open(&file.path(), OpenMode::Write).unwrap().write_at(start as u64, frame).unwrap();
            assert!(file.read_block(0).is_err());
            assert_eq!(assert_detected(&open(&disk, &options), *file.meta(), &own), (1, 1));
        }
        disk.rename(&twin.path(), &file.path()).unwrap();
        assert_eq!(assert_detected(&open(&disk, &options), *file.meta(), &own), (0, 0));
    }
}

#[test]
fn missing_or_wrong_key_is_not_data_loss() {
    let disk = SimDisk::new();
    let meta = *write(&open(&disk, &encrypted("a")), &records(3, b"v"))[0].meta();
    for options in [Options::default(), encrypted("b")] {
        let dir = open(&disk, &options);
        assert!(!is_data_loss(&DataFile::open(&dir, meta).unwrap_err()));
        assert!(DataFile::salvage(&dir, meta, &[], &mut |_| Ok(())).is_err());
    }
}

#[test]
fn file_is_deleted_only_if_unused_and_uncommitted() {
    let (dir, records) = (DataFiles::in_memory(), records(1, b"v"));
    let count = || {
        dir.remove_unused();
        dir.list().unwrap().len()
    };
    let reference = RecordRef::Stored(write(&dir, &records).remove(0), records[0].0);
    assert_eq!((count(), &reference.load().unwrap()), (1, &records[0].1));
    drop(reference);
    assert_eq!(count(), 0);
    drop(BlockWriter::create(&dir, None, |number| number).unwrap());
    assert_eq!(count(), 0, "an unfinished file is deleted");
    write(&dir, &records)[0].set_committed(true);
    assert_eq!(count(), 1);
}

#[test]
fn read_is_retried_after_running_out_of_descriptors() {
    let (disk, records) = (SimDisk::new(), records(1, b"v"));
    let dir = open(&disk, &Options::default());
    let file = write(&dir, &records).remove(0);
    dir.handles.lock().evict();
    assert_eq!(file.try_read(&records[0].0), None, "opening a file may block");
    disk.set_faults(Faults { fail_open_after: Some(0), ..Faults::default() });
    assert_eq!((&file.read(&records[0].0).unwrap(), dir.corruption()), (&records[0].1, None));
}

#[test]
fn rewrite_and_salvage_omit_dead_records() {
    for options in modes() {
        let (dir, mut live) = (open(&SimDisk::new(), &options), records(12, &[b'v'; 50]));
        let (file, mut writer) = (write(&dir, &live).remove(0), Writer::new(&dir));
        for pos in [11, 5, 1, 0] {
            file.mark_dead(live.remove(pos).0.revision());
        }
        assert_eq!(read(file.copy_live(&dir).unwrap().as_slice()), live);
        file.write_live(&mut writer).unwrap();
        assert_eq!(read(&writer.finish().unwrap()), live);
        // The second pass has no block index.
        for checksum in [file.meta().checksum, 0] {
            let mut expected = live.iter().map(|(version, _)| *version);
            DataFile::salvage(&dir, FileMeta { checksum, ..*file.meta() }, &file.dead(), &mut |found| {
                assert!(matches!(found, Salvaged::Record(version, _) if expected.next() == Some(version)));
                Ok(())
            })
            .unwrap();
            assert_eq!(expected.next(), None);
        }
    }
}

#[test]
fn distant_revisions_go_to_separate_files() {
    let record = |main| (Version::of(Revision { main, sub: 0 }, false, &Record::default()), Record::default());
    let records = [2, 1 << 32, 1 << 40].map(record);
    let files = write(&DataFiles::in_memory(), &records);
    assert_eq!((files.len(), read(&files)), (2, records.to_vec()));
}

#[test]
fn only_known_errors_show_data_loss() {
    use rustix::io::Errno;
    let is_loss = |errno: Errno| is_data_loss(&with_path(Path::new("file"), errno.into()));
    assert_eq!([Errno::IO, Errno::BADMSG, Errno::NOENT].map(is_loss), [true; 3]);
    assert_eq!([Errno::TIMEDOUT, Errno::STALE, Errno::NOTCONN, Errno::BUSY, Errno::NXIO].map(is_loss), [false; 5]);
}

fn sized_records(sizes: impl Iterator<Item = usize>) -> Records {
    records_of(sizes.map(|size| vec![b'v'; size]))
}

fn records_of(values: impl Iterator<Item = Vec<u8>>) -> Records {
    let record = |(value, main): (Vec<u8>, _)| {
        let record =
            Record::put(Put { key: b"k", value: &value, create_revision: 2, mod_revision: main, version: 1, lease: 0 });
        (Version::of(Revision { main, sub: 0 }, false, &record), record)
    };
    values.zip(2..).map(record).collect()
}

#[test]
fn large_record_gets_its_own_block() {
    let file = write(&DataFiles::in_memory(), &sized_records([1, 1, 10_000, 1].into_iter())).remove(0);
    assert_eq!([0, 1, 2, 3].map(|ordinal| file.index.block_of(ordinal)), [0, 0, 1, 2]);
}

#[test]
fn garbage_counts_by_size_after_reopening() {
    let dir = open(&SimDisk::new(), &encrypted("a"));
    let written = write(&dir, &sized_records([1, 1, 1, 100].into_iter())).remove(0);
    assert_eq!(written.index.record_blocks, 1);
    let [small, large] = [0b0001, 0b1000].map(|dead| {
        let file = DataFile::open(&dir, *written.meta()).unwrap();
        file.set_dead(&[dead]);
        assert!(file.needs_weighing());
        file.weigh_records().unwrap();
        file.garbage_bytes()
    });
    assert!((95..130).contains(&(large - small)), "{small} and {large}");
}
