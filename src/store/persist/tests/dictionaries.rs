//! Tests of garbage collection and transfers of files with dictionaries.

use std::ops::Range;
use std::path::Path;

use super::*;
use crate::storage::data_file::tests::{family_text, similar_value, with_large_files};
use crate::storage::fs;

fn open_large(disk: &SimDisk) -> Snapshots {
    let dir = DataFiles::open(Arc::new(disk.clone()), DIR.into(), Options::default()).unwrap();
    let (snapshots, copies) = Snapshots::scan(with_large_files(dir)).unwrap();
    snapshots.adopt(copies.newest.map(|stored| Manifest::open(snapshots.dir(), stored).unwrap())).unwrap();
    snapshots
}

fn put_family(store: &Store, family: usize, keys: Range<usize>) {
    for n in keys {
        let key = format!("secret/{n}").into();
        apply(
            store,
            &Command::Put(pb::PutRequest { key, value: similar_value(family, n).into(), ..Default::default() }),
        );
    }
}

fn file_bytes(store: &Store) -> u64 {
    store.files().iter().map(|file| file.bytes()).sum()
}

#[tokio::test]
async fn defragmentation_erases_compacted_values_from_a_copied_dictionary() {
    let disk = SimDisk::new();
    let sender = open_large(&SimDisk::new());
    let store = Store::new();
    put_family(&store, 1, 0..200);
    put_family(&store, 2, 200..700);
    sender.save(&store, applied_state(1)).unwrap();
    (0..200).for_each(|key| delete(&store, key));
    compact(&store);
    drop_versions(&store);
    collect(&store, &sender).unwrap();
    sender.save(&store, applied_state(2)).unwrap();

    // The receiver knows only from the manifest that the dictionary is stale.
    let receiver = open_large(&disk);
    receiver.commit(receive(&receiver, &stream_of(&sender.manifest().unwrap(), &[]).unwrap()).unwrap()).unwrap();
    let is_on_disk = |family| {
        let mut paths = receiver.dir().list().unwrap().into_iter().map(|name| receiver.dir().path().join(name));
        paths.any(|path| contains(&disk, &path, &family_text(family)[300..320]))
    };
    assert_eq!([1, 2].map(is_on_disk), [true, true]);
    let (flusher, live) = flusher::start(&receiver, load(&receiver));
    let is_reported = || live.store.files().iter().any(|file| file.compacted_bytes() > 0);
    assert!(is_reported());
    flusher.defragment().await.unwrap();
    assert!(!is_reported());
    flusher.abandon();
    receiver.dir().remove_unused();
    assert_eq!([1, 2].map(is_on_disk), [false, true]);
    assert_same(&load(&receiver), &store);
}

#[test]
fn small_files_are_merged_under_one_dictionary() {
    let snapshots = open_large(&SimDisk::new());
    let store = Store::new();
    for file in 0..8 {
        put_family(&store, 0, file * 120..(file + 1) * 120);
        snapshots.save(&store, applied_state(1)).unwrap();
    }
    let before = file_bytes(&store);
    collect(&store, &snapshots).unwrap();
    assert!(matches!(&store.files()[..], [file] if file.has_dictionary() && file.bytes() < before));
    assert_same(&store, &load(&snapshots));
}

#[test]
fn small_files_between_revision_bumps_are_not_merged_forever() {
    let snapshots = open_large(&SimDisk::new());
    let store = Store::new();
    for file in 0..8 {
        put_family(&store, 0, file..file + 1);
        store.bump_revision(store.revision() + (1 << 40));
        snapshots.save(&store, applied_state(1)).unwrap();
    }
    assert_eq!(store.files().len(), 8);
    assert!(gc::select(&store.files(), snapshots.dir(), Effort::Normal).is_none());
    assert_same(&store, &load(&snapshots));
}

#[test]
fn collection_never_takes_more_space_than_it_replaces() {
    let disk = SimDisk::new();
    let snapshots = open_large(&disk);
    let store = Store::new();
    // The survivors are too few for a dictionary, and much larger without one.
    for file in 0..8 {
        put_family(&store, file, file * 120..(file + 1) * 120);
        snapshots.save(&store, applied_state(1)).unwrap();
    }
    (0..960).filter(|key| key % 120 >= 40).for_each(|key| delete(&store, key));
    compact(&store);
    drop_versions(&store);
    let expected = store.view().records();
    for files in store.files().chunks(2) {
        let before = file_bytes(&store);
        let capacity_bytes = disk.used_bytes() + 2 * files.iter().map(|file| file.bytes()).sum::<u64>();
        disk.set_faults(Faults { capacity_bytes: Some(capacity_bytes), ..Faults::default() });
        gc::rewrite(&store, files, snapshots.dir()).unwrap();
        assert!(file_bytes(&store) < before);
    }
    assert!(store.files().iter().all(|file| file.has_stale_dictionary()));
    assert!(gc::select(&store.files(), snapshots.dir(), Effort::Full).is_none(), "the merge is not tried forever");

    let defragment = |spare_bytes| {
        let plan = gc::Plan { purpose: gc::Purpose::Defragmentation, spare_bytes };
        gc::rewrite_with(&store, &store.files()[..1], snapshots.dir(), plan)
    };
    disk.set_faults(Faults::default());
    assert_eq!(defragment(0).unwrap_err().kind(), io::ErrorKind::StorageFull);
    defragment(1 << 20).unwrap();
    assert!(!store.files()[0].has_stale_dictionary());
    assert_eq!(store.view().records(), expected);
}

#[test]
fn recorded_files_of_both_formats_are_read_sent_copied_and_collected() {
    let value_of = |key: usize| if key < 120 { similar_value(0, key) } else { key.to_string().into() };
    let assert_has = |store: &Store, step| {
        let all = pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
        let found: BTreeSet<_> = store.view().range(&all).unwrap().kvs.iter().map(|kv| kv.value().to_vec()).collect();
        assert_eq!(found, (0..140).step_by(step).map(value_of).collect());
    };
    for format in [1, 2] {
        let disk = SimDisk::new();
        disk.create_dir_all(DIR.as_ref()).unwrap();
        for name in ["MANIFEST", "0000000001.data"] {
            let recorded = format!("{}/../../tests/fixtures/data-file-{format}/{name}", env!("CARGO_MANIFEST_DIR"));
            fs::replace(&disk, &Path::new(DIR).join(name), &std::fs::read(recorded).unwrap()).unwrap();
        }
        let snapshots = open_large(&disk);
        let received = receive(&snapshots, &stream_of(&snapshots.manifest().unwrap(), &[]).unwrap()).unwrap();
        assert_eq!((received.stored.format(), received.files[0].has_dictionary()), (format, format == 2));

        for (store, is_copied) in [(load(&snapshots), true), (received.load().unwrap().store, false)] {
            assert_has(&store, 1);
            (1..140).step_by(2).for_each(|key| delete(&store, key));
            compact(&store);
            drop_versions(&store);
            let files = store.files();
            if is_copied {
                store.replace_files(&files, Vec::from_iter(files[0].copy_live(snapshots.dir()).unwrap()));
            } else {
                gc::rewrite(&store, &files, snapshots.dir()).unwrap();
            }
            assert!(file_bytes(&store) < files[0].bytes());
            assert_has(&store, 2);
        }
    }
}
