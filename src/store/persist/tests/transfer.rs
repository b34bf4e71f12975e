//! Tests of copying a snapshot to another member.

use super::*;

fn sent(disk: &SimDisk, options: &Options) -> Arc<Manifest> {
    let sender = open_with(disk, options);
    populate(&sender);
    sender.manifest().unwrap()
}

#[test]
fn transfer_applies_the_key_of_the_receiver() {
    for from in [Options::default(), encrypted("a")] {
        for to in [Options::default(), encrypted("b")] {
            let (disk, stream) = (SimDisk::new(), stream_of(&sent(&SimDisk::new(), &from), &[]).unwrap());
            let receiver = open_with(&disk, &to);
            // The receiver's own file has the number of one of the sender's.
            receiver.save(&model(1), applied_state(1)).unwrap();
            let received = receive(&receiver, &stream).unwrap();
            assert!(received.files.iter().all(|file| contains(&disk, &file.path(), "secret") == to.cipher.is_none()));
            receiver.commit(received).unwrap();
            assert_no_leftovers(&receiver);
            disk.crash(0.0, 1);
            assert_recovers(&disk, &to, 3);
        }
    }
}

#[test]
fn large_values_are_stored_and_sent_compressed() {
    let (sender, store) = (Snapshots::memory_only(), Store::new());
    apply(
        &store,
        &Command::Put(pb::PutRequest { key: "k".into(), value: vec![b'v'; 1 << 20].into(), ..Default::default() }),
    );
    sender.save(&store, applied_state(1)).unwrap();
    let manifest = sender.manifest().unwrap();
    assert!(manifest.file_bytes() < 10_000);
    let stream = stream_of(&manifest, &[]).unwrap();
    assert!(stream.len() < 10_000);
    assert_same(&receive(&Snapshots::memory_only(), &stream).unwrap().load().unwrap().store, &store);
}

#[test]
fn interrupted_transfer_resumes_at_the_first_missing_file() {
    let manifest = sent(&SimDisk::new(), &Options::default());
    let (stream, mut kept) = (stream_of(&manifest, &[]).unwrap(), BTreeSet::new());
    for len in (0..stream.len()).step_by(31) {
        let receiver = open(&SimDisk::new());
        assert!(receive(&receiver, &stream[..len]).is_err());
        let received = receiver.received_files();
        kept.insert(received.len());
        let rest = stream_of(&manifest, &received).unwrap();
        let omitted: u64 = manifest.files[..received.len()].iter().map(|file| file.meta().frame_bytes()).sum();
        assert_eq!(rest.len(), stream.len() - omitted as usize);
        assert_eq!(receive(&open(&SimDisk::new()), &rest).is_ok(), omitted == 0, "a restart forgets the files");
        receiver.commit(receive(&receiver, &rest).unwrap()).unwrap();
        assert_same(&load(&receiver), &model(3));
        assert_no_leftovers(&receiver);
    }
    assert_eq!(kept, [0, 1, 2].into());
}

#[test]
fn corrupt_or_truncated_transfer_is_rejected_on_receipt() {
    let (manifest, receiver) = (sent(&SimDisk::new(), &Options::default()), open(&SimDisk::new()));
    let mut stream = stream_of(&manifest, &[]).unwrap();
    for offset in 0..stream.len() {
        assert!(receive(&receiver, &stream[..offset]).is_err(), "{offset} bytes");
        stream[offset] ^= 1;
        assert!(receive(&receiver, &stream).is_err(), "byte {offset}");
        stream[offset] ^= 1;
    }
    assert!(receive(&receiver, &[&stream[..], &[0]].concat()).is_err());
    drop(receive(&receiver, &stream).unwrap());
    assert_no_leftovers(&receiver);
}

/// The copy would have valid checksums and hide the corruption.
#[test]
fn corrupt_record_is_neither_sent_nor_rewritten() {
    let disk = SimDisk::new();
    let snapshots = open(&disk);
    let store = model(1);
    snapshots.save(&store, applied_state(1)).unwrap();
    let manifest = snapshots.manifest().unwrap();
    disk.flip_bit(&manifest.files[0].path(), 30, 0).unwrap();
    assert!(stream_of(&manifest, &[]).is_err() && manifest.files[0].is_damaged());
    assert!(gc::rewrite(&store, &store.files(), snapshots.dir()).is_err() && snapshots.corruption().is_some());
}

/// Starts a repair whose process is killed before the last byte, and returns the directory's names.
fn interrupt_repair(disk: &SimDisk) -> BTreeSet<String> {
    let stream = stream_of(&sent(&SimDisk::new(), &Options::default()), &[]).unwrap();
    let (receiver, copies) =
        Snapshots::scan(DataFiles::open(Arc::new(disk.clone()), DIR.into(), Options::default()).unwrap()).unwrap();
    receiver.release_interrupted_repair(copies.newest.as_ref()).unwrap();
    receiver.begin_repair().unwrap();
    assert!(receive(&receiver, &stream[..stream.len() - 1]).is_err());
    receiver.dir().list().unwrap()
}

#[test]
fn repair_deletes_what_a_killed_receiver_has_left() {
    let disk = SimDisk::new();
    open(&disk).save(&model(1), applied_state(1)).unwrap();
    assert_eq!(interrupt_repair(&disk).len(), interrupt_repair(&disk).len());
    assert_recovers(&disk, &Options::default(), 1);
}

#[test]
fn repair_without_a_manifest_deletes_nothing() {
    let disk = SimDisk::new();
    assert!(open(&disk).manifest().is_none());
    let before = interrupt_repair(&disk);
    assert!(!before.is_empty() && before.is_subset(&interrupt_repair(&disk)));
}

#[test]
fn interrupted_repair_keeps_the_files_that_an_older_manifest_omits() {
    use crate::storage::fs::{read, replace};

    let disk = SimDisk::new();
    let paths = NAMES.map(|name| std::path::PathBuf::from(DIR).join(name));
    let [older, newer] = [1, 2].map(|index| {
        open(&disk).save(&model(index), applied_state(index)).unwrap();
        paths.each_ref().map(|path| (path, read(&disk, path).unwrap()))
    });
    older.iter().for_each(|(path, bytes)| replace(&disk, path, bytes).unwrap());
    assert_eq!(interrupt_repair(&disk).len(), interrupt_repair(&disk).len());
    newer.iter().for_each(|(path, bytes)| replace(&disk, path, bytes).unwrap());
    assert_recovers(&disk, &Options::default(), 2);
}

#[test]
fn transfer_that_cannot_fit_writes_no_file() {
    let (manifest, disk) = (sent(&SimDisk::new(), &Options::default()), SimDisk::new());
    let (stream, receiver) = (stream_of(&manifest, &[]).unwrap(), open(&disk));
    let capacity_bytes = Some(disk.used_bytes() + manifest.file_bytes() / 2);
    disk.set_faults(Faults { capacity_bytes, ..Faults::default() });
    assert_eq!(receive(&receiver, &stream).map(drop).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(receiver.dir().list().unwrap(), BTreeSet::new());
}

#[test]
fn encrypted_receiver_keeps_compressed_files_for_a_retry() {
    let (sender, store) = (Snapshots::memory_only(), Store::new());
    for index in 1..=2 {
        let put = pb::PutRequest { key: "k".into(), value: vec![b'v'; 10_000].into(), ..Default::default() };
        apply(&store, &Command::Put(put));
        sender.save(&store, applied_state(index)).unwrap();
    }
    let (stream, receiver) =
        (stream_of(&sender.manifest().unwrap(), &[]).unwrap(), open_with(&SimDisk::new(), &encrypted("a")));
    assert!(receive(&receiver, &stream[..stream.len() - 1]).is_err());
    assert_eq!((receiver.outdated_bytes(), receiver.received_files().len()), (0, 1));
    assert!(receive(&receiver, &stream).unwrap().files.iter().all(|file| file.needs_decompression()));
}

#[test]
fn superseded_files_go_only_for_a_snapshot_that_is_new_enough_and_fits() {
    let manifest = sent(&SimDisk::new(), &Options::default());
    let stream = stream_of(&manifest, &[]).unwrap();
    for (index, free_bytes, is_deleted) in [(4, 1 << 20, false), (3, 0, false), (3, 1 << 20, true)] {
        let disk = SimDisk::new();
        open(&disk).save(&model(1), applied_state(1)).unwrap();
        let own = open(&disk).manifest().unwrap().files[0].path();
        disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes() + free_bytes), ..Faults::default() });
        let dir = DataFiles::open(Arc::new(disk.clone()), DIR.into(), Options::default()).unwrap();
        let (receiver, _) = Snapshots::scan(dir).unwrap();
        receiver.supersede_files(index).unwrap();
        assert_eq!(receive(&receiver, &stream).is_ok(), free_bytes > 0);
        assert_eq!(disk.exists(&own).unwrap(), !is_deleted);
    }
}

#[test]
fn revoked_transfer_keeps_no_replaced_file() {
    let sender = open(&SimDisk::new());
    let store = populate(&sender);
    let [mut prompt, mut slow] = [(); 2].map(|()| Outgoing::new(&sender.manifest().unwrap(), &[]));
    sender.dir().revoke_pins();
    assert!(prompt.all(|chunk| chunk.is_ok()));
    collect(&store, &sender).unwrap();
    sender.save(&store, applied_state(3)).unwrap();
    assert_no_leftovers(&sender);
    assert!(slow.any(|chunk| chunk.is_err()));
}

#[test]
fn files_of_an_interrupted_transfer_count_as_free_space() {
    let manifest = sent(&SimDisk::new(), &Options::default());
    let stream = stream_of(&manifest, &[]).unwrap();
    let bytes = stream.len() as u64;
    let disk = SimDisk::new();
    let receiver = open(&disk);
    disk.set_faults(Faults { capacity_bytes: Some(bytes * 3 / 2), ..Faults::default() });
    assert!(receive(&receiver, &stream[..stream.len() - 1]).is_err());
    assert_eq!(receiver.lacks_space_for(bytes).unwrap(), None);
    assert_eq!(receiver.received_files().len(), 2);

    // Reused files are not free, so the next offer must be rejected instead of failing in the same way.
    disk.set_faults(Faults { capacity_bytes: Some(disk.used_bytes()), ..Faults::default() });
    let rest = stream_of(&manifest, &receiver.received_files()).unwrap();
    assert_eq!(receive(&receiver, &rest).err().unwrap().kind(), io::ErrorKind::StorageFull);
    assert!(receiver.received_files().is_empty());
    assert!(receiver.lacks_space_for(bytes).unwrap().is_some());
}

#[test]
fn writes_are_paced_by_the_chunks_that_were_sent() {
    let manifest = sent(&SimDisk::new(), &Options::default());
    let pace = manifest.files[0].dir().transfer_pace();
    let mut outgoing = Outgoing::new(&manifest, &[]);
    pace.poll(100);
    pace.poll(50);
    assert!(pace.is_behind());
    outgoing.by_ref().for_each(drop);
    pace.poll(50);
    assert!(!pace.is_behind());
}
