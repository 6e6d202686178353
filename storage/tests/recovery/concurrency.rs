//! Sync threads and readers running concurrently with the WAL writer.

use super::*;

#[test]
fn shared_syncer_serves_several_wals_with_readers_on_the_local_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let syncer = Syncer::start(1);
    std::thread::scope(|scope| {
        for shard in 0..3u64 {
            let syncer = syncer.clone();
            let dir = dir.path().join(format!("shard-{shard}"));
            scope.spawn(move || {
                let options = || WalOptions {
                    fs: Arc::new(LocalFileSystem),
                    syncer: syncer.clone(),
                    dir: dir.clone(),
                    first_segment_bytes: 64 * 1024,
                    max_segment_bytes: 256 * 1024,
                };
                let (mut wal, _) = Wal::open(options()).unwrap();

                let written: Vec<Record> = (0..400)
                    .map(|i| record(1, i, payload(shard, i, (i as usize * 37) % 9000)))
                    .collect();
                for batch in written.chunks(16) {
                    let reader = wal.reader();
                    append_synced(&mut wal, batch);
                    let first = batch[0].index;
                    assert_eq!(
                        reader
                            .read(first, batch[batch.len() - 1].index.next(), usize::MAX)
                            .unwrap(),
                        batch
                    );
                    if first.0 == 256 {
                        wal.purge(LogIndex(200)).unwrap();
                    }
                }

                drop(wal);
                let (wal, opened) = Wal::open(options()).unwrap();
                let recovered = read_all(&wal, &opened);
                assert!(opened.first.unwrap().1 <= LogIndex(200));
                assert_eq!(recovered, written[written.len() - recovered.len()..]);
            });
        }
    });
    assert!(Path::new(dir.path()).join("shard-0/hard_state").exists());
}

#[test]
fn records_of_wals_that_are_synced_in_one_round_survive_a_power_loss() {
    const WALS: usize = 12;
    let disk = FaultInjectionFileSystem::new(1);
    let syncer = Syncer::start(1);
    let options_of = |disk: &FaultInjectionFileSystem, shard: usize| WalOptions {
        syncer: syncer.clone(),
        dir: PathBuf::from(format!("shard-{shard}/log")),
        ..options(disk)
    };
    let mut wals: Vec<Wal> = (0..WALS)
        .map(|shard| Wal::open(options_of(&disk, shard)).unwrap().0)
        .collect();

    let written = records(0..20, 700);
    for batch in written.chunks(2) {
        // The callbacks wait for the test, so the requests behind the first ones share a round.
        let (tx, rx) = mpsc::sync_channel(0);
        for (shard, wal) in wals.iter_mut().enumerate() {
            for record in batch {
                let appended = append(wal, std::slice::from_ref(record)).unwrap();
                let tx = tx.clone();
                let disk = disk.clone();
                wal.sync_async(
                    appended,
                    Box::new(move |synced| {
                        let last = synced.unwrap().last();
                        tx.send((shard, last, disk.power_loss(last.0))).unwrap();
                    }),
                );
            }
        }
        drop(tx);

        let completions: Vec<_> = rx.into_iter().collect();
        assert_eq!(completions.len(), WALS * batch.len());
        for (shard, last, crashed) in completions {
            let (wal, opened) = Wal::open(options_of(&crashed, shard)).unwrap();
            assert!(read_all(&wal, &opened).starts_with(&written[..=last.0 as usize]));
        }
    }
}

#[test]
fn reader_concurrent_with_truncation_sees_old_or_new_records_and_no_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let (mut wal, _) = Wal::open(WalOptions {
        fs: Arc::new(LocalFileSystem),
        syncer: Syncer::inline(),
        dir: dir.path().join("log"),
        first_segment_bytes: 64 * 1024,
        max_segment_bytes: 128 * 1024,
    })
    .unwrap();

    append_synced(&mut wal, &records(0..50, 500));
    let reader = wal.reader();
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                for r in reader
                    .read(LogIndex(0), LogIndex(1000), usize::MAX)
                    .unwrap()
                {
                    let generation = if r.index.0 < 20 { 0 } else { r.term.0 - 1 };
                    assert_eq!(
                        r.payload,
                        payload(generation, r.index.0, 500),
                        "record {}",
                        r.index
                    );
                }
            }
        });

        for generation in 1..60 {
            wal.truncate(LogIndex(20)).unwrap();
            let newer: Vec<Record> = (20..60)
                .map(|i| record(generation + 1, i, payload(generation, i, 500)))
                .collect();
            append_synced(&mut wal, &newer);
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}
