//! Picker tests. They use file metadata only and read no rows.

use model::Timestamp;
use model::time::DAY;
use proptest::prelude::*;

use super::*;
use crate::manifest::tests::file;

fn sized(name: &str, day: i32, log_range: std::ops::RangeInclusive<u64>, rows: u64) -> FileMeta {
    FileMeta {
        rows,
        ..file(name, day, log_range)
    }
}

fn late_file(
    name: &str,
    days: &[i32],
    log_range: std::ops::RangeInclusive<u64>,
    rows: u64,
) -> FileMeta {
    FileMeta {
        rows,
        day: None,
        days: Some(days.to_vec()),
        path: format!("parquet/default/phone/late/{name}.parquet"),
        min_time: i64::from(days.first().copied().unwrap_or(0)) * DAY,
        max_time: i64::from(days.last().copied().unwrap_or(0) + 1) * DAY - 1,
        ..file(name, 0, log_range)
    }
}

const FULL: CompactionMode = CompactionMode::Full {
    up_to: LogIndex(u64::MAX),
};

fn next_compaction(
    files: &[FileMeta],
    mode: CompactionMode,
) -> Option<(Vec<u64>, CompactionAction)> {
    let plan = pick_compaction(
        files,
        &Cutoffs::default(),
        &HashRange::default(),
        None,
        mode,
        &CompactionConstraints::default(),
    )?;
    Some((plan.inputs.iter().map(|f| f.from.0).collect(), plan.action))
}

/// Returns files of one day with the given row counts, in write order.
fn day_files(rows: &[u64]) -> Vec<FileMeta> {
    rows.iter()
        .enumerate()
        .map(|(i, &rows)| sized(&format!("f{i}"), 1, i as u64 * 10..=i as u64 * 10 + 9, rows))
        .collect()
}

const M: u64 = 1 << 20;

#[test]
fn enough_adjacent_files_of_similar_size_are_compacted() {
    let cases: [(&[u64], Option<&[u64]>); 8] = [
        (&[M; 5], None),
        (&[M; 6], Some(&[0, 10, 20, 30, 40, 50])),
        // A large old file is not rewritten for six small new ones.
        (&[40 * M, M, M, M, M, M, M], Some(&[10, 20, 30, 40, 50, 60])),
        (&[40 * M, M, M, M, M, M], None),
        // A small file between large ones is included.
        (&[M, M, M, 5, M, M, M], Some(&[0, 10, 20, 30, 40, 50, 60])),
        // A file that outweighs the others waits until they have grown.
        (&[5, 5, 5, 4_000, 5, 5], None),
        // Files that are already large enough are not compacted.
        (&[MAX_ROWS / 4; 6], None),
        (
            &[100; 40],
            Some(&[
                0, 10, 20, 30, 40, 50, 60, 70, 80, 90, 100, 110, 120, 130, 140, 150, 160, 170, 180,
                190, 200, 210, 220, 230, 240, 250, 260, 270, 280, 290, 300, 310,
            ]),
        ),
    ];
    for (rows, expected) in cases {
        let expected = expected.map(|from| (from.to_vec(), CompactionAction::Merge(1)));
        assert_eq!(
            next_compaction(&day_files(rows), CompactionMode::Incremental),
            expected,
            "{rows:?}"
        );
    }
}

#[test]
fn idle_day_is_recompressed_but_not_rewritten_for_each_late_row() {
    let idle_since = |since| CompactionMode::IncludeIdleDays {
        since: LogIndex(since),
    };
    assert_eq!(next_compaction(&day_files(&[M; 3]), idle_since(28)), None);
    assert_eq!(
        next_compaction(&day_files(&[M; 3]), idle_since(29)),
        Some((vec![0, 10, 20], CompactionAction::Merge(1)))
    );
    assert_eq!(
        next_compaction(&[late_file("l", &[1, 2], 0..=9, 5)], idle_since(9)),
        Some((vec![0], CompactionAction::RewriteLate(vec![])))
    );

    let mut live = Vec::new();
    let mut rewritten = 0;
    for flushed in day_files(&[&[M][..], &[3; 200]].concat()) {
        let mode = idle_since(flushed.to.0);
        live.push(flushed);
        while let Some(plan) = pick_compaction(
            &live,
            &Cutoffs::default(),
            &HashRange::default(),
            None,
            mode,
            &CompactionConstraints::default(),
        ) {
            rewritten += plan.inputs.iter().map(|f| f.rows).sum::<u64>();
            assert!(rewritten < 2 * M);
            live.retain(|f| !plan.inputs.contains(f));
            live.extend(simulate_outputs(&plan, rewritten as usize));
        }
        assert!(
            live.len() <= 2 && live.iter().all(|f| f.level > 0),
            "{live:?}"
        );
    }
}

#[test]
fn full_compaction_leaves_one_compacted_file_per_day() {
    assert_eq!(
        next_compaction(&day_files(&[5, 1_000_000]), FULL),
        Some((vec![0, 10], CompactionAction::Merge(1)))
    );
    // A single flushed file is recompressed exactly once.
    assert_eq!(
        next_compaction(&day_files(&[5]), FULL),
        Some((vec![0], CompactionAction::Merge(1)))
    );
    let compacted = FileMeta {
        level: 1,
        ..file("a", 1, 0..=9)
    };
    assert_eq!(
        next_compaction(std::slice::from_ref(&compacted), FULL),
        None
    );
    let other_day = FileMeta {
        level: 1,
        ..file("b", 2, 0..=9)
    };
    assert_eq!(next_compaction(&[compacted, other_day], FULL), None);
}

#[test]
fn full_compaction_ignores_files_flushed_after_the_request() {
    let full_up_to = |to| CompactionMode::Full {
        up_to: LogIndex(to),
    };
    let files = day_files(&[5, 5, 5]);
    assert_eq!(
        next_compaction(&files, full_up_to(19)),
        Some((vec![0, 10], CompactionAction::Merge(1)))
    );

    let merged = FileMeta {
        level: 1,
        ..sized("m", 1, 0..=19, 10)
    };
    assert_eq!(
        next_compaction(&[merged, files[2].clone()], full_up_to(19)),
        None
    );

    let late: Vec<FileMeta> = (0..3)
        .map(|i| late_file(&format!("l{i}"), &[1, 2], i * 10..=i * 10 + 9, 100))
        .collect();
    assert_eq!(
        next_compaction(&late, full_up_to(19)),
        Some((vec![0, 10], CompactionAction::RewriteLate(vec![])))
    );

    // Another leader has compacted across the index limit. Earlier rows must not end up ordered
    // after that file.
    let own = file("own", 1, 15..=40);
    let late = [
        late_file("a", &[1, 2], 0..=9, 100),
        late_file("b", &[3, 4], 20..=29, 100),
    ];
    assert_eq!(
        next_compaction(&[late[0].clone(), late[1].clone(), own], full_up_to(30)),
        Some((vec![0], CompactionAction::RewriteLate(vec![1])))
    );
}

#[test]
fn late_files_are_compacted_and_only_interleaved_days_are_split_off() {
    let many: Vec<i32> = (0..100).collect();
    let small: Vec<FileMeta> = (0..6)
        .map(|i| late_file(&format!("l{i}"), &many, i * 10..=i * 10 + 9, 100))
        .collect();
    let incremental = CompactionMode::Incremental;
    assert_eq!(next_compaction(&small[..5], incremental), None);
    assert_eq!(
        next_compaction(&small, incremental),
        Some((
            vec![0, 10, 20, 30, 40, 50],
            CompactionAction::RewriteLate(vec![])
        ))
    );

    // Compacting across this file would reorder the late rows of day 3.
    let mut between = small.clone();
    between.push(file("own", 3, 25..=25));
    assert_eq!(
        next_compaction(&between, incremental),
        Some((vec![0], CompactionAction::RewriteLate(vec![3])))
    );

    // In a full compaction they are merged first; then the days that have their own files are split
    // off.
    assert_eq!(
        next_compaction(&small, FULL),
        Some((
            vec![0, 10, 20, 30, 40, 50],
            CompactionAction::RewriteLate(vec![])
        ))
    );
    assert_eq!(
        next_compaction(&small[..1], FULL),
        Some((vec![0], CompactionAction::RewriteLate(vec![])))
    );

    let merged = FileMeta {
        level: 1,
        ..late_file("m", &many, 0..=59, 600)
    };
    assert_eq!(next_compaction(std::slice::from_ref(&merged), FULL), None);
    assert_eq!(
        next_compaction(&[merged, file("own", 3, 70..=79)], FULL),
        Some((vec![0], CompactionAction::RewriteLate(vec![3])))
    );

    let far_apart: Vec<i32> = (0..).step_by(10).take(MAX_DAYS_TO_SPLIT).collect();
    let with_few_days = late_file("f", &far_apart, 0..=9, 100);
    assert_eq!(
        next_compaction(&[with_few_days], FULL),
        Some((vec![0], CompactionAction::RewriteLate(far_apart)))
    );
}

#[test]
fn day_with_enough_late_rows_gets_its_own_file() {
    /// Rows per day and days forced into separate files; then the expected days with their own file
    /// and days that share one.
    type Case = (
        &'static [(i32, u64)],
        &'static [i32],
        &'static [i32],
        &'static [i32],
    );
    let cases: [Case; 5] = [
        (&[(1, 5), (2, 5), (3, 5)], &[], &[], &[1, 2, 3]),
        (
            &[(1, 5), (2, MIN_OWN_FILE_ROWS), (3, 5)],
            &[],
            &[2],
            &[1, 3],
        ),
        (
            &[(1, 5), (2, MIN_OWN_FILE_ROWS), (3, 5), (4, 5)],
            &[3],
            &[2, 3],
            &[1, 4],
        ),
        (&[(1, 5), (2, 5)], &[2], &[1, 2], &[]),
        (&[], &[2], &[], &[]),
    ];
    for (rows, separate_days, own, shared) in cases {
        assert_eq!(
            partition_late_days(&rows.iter().copied().collect(), separate_days),
            (own.to_vec(), shared.to_vec()),
            "{rows:?}"
        );
    }
}

#[test]
fn day_is_not_compacted_across_a_late_file() {
    let mut files = day_files(&[M; 8]);
    files[3] = late_file("l", &[0, 1], 30..=39, 10);
    assert_eq!(next_compaction(&files, CompactionMode::Incremental), None);
    files[3] = late_file("l", &[0, 2], 30..=39, 10);
    assert_eq!(
        next_compaction(&files, CompactionMode::Incremental),
        Some((vec![0, 10, 20, 40, 50, 60, 70], CompactionAction::Merge(1)))
    );
}

#[test]
fn late_file_with_unknown_days_is_rewritten_first_and_never_spanned() {
    let mut files = day_files(&[M; 8]);
    files[3] = FileMeta {
        days: None,
        min_time: 0,
        max_time: 3 * DAY,
        ..late_file("l", &[], 30..=39, 10)
    };
    assert_eq!(
        next_compaction(&files, CompactionMode::Incremental),
        Some((vec![30], CompactionAction::RewriteLate(Vec::new())))
    );
    let corrupt = CompactionConstraints {
        corrupt_files: BTreeSet::from([files[3].path.clone()]),
        ..CompactionConstraints::default()
    };
    assert_eq!(
        pick_compaction(
            &files,
            &Cutoffs::default(),
            &HashRange::default(),
            None,
            CompactionMode::Incremental,
            &corrupt
        ),
        None
    );
}

#[test]
fn oversized_compaction_does_not_block_a_smaller_one() {
    let for_day = |day: i32, bytes: u64| {
        day_files(&[M; 6]).into_iter().map(move |file| FileMeta {
            day: Some(day),
            bytes,
            ..file
        })
    };
    let files: Vec<FileMeta> = for_day(1, 100).chain(for_day(2, 10)).collect();

    let action = |max_input_bytes| {
        let constraints = CompactionConstraints {
            max_input_bytes,
            ..CompactionConstraints::default()
        };
        Some(
            pick_compaction(
                &files,
                &Cutoffs::default(),
                &HashRange::default(),
                None,
                CompactionMode::Incremental,
                &constraints,
            )?
            .action,
        )
    };

    assert_eq!(
        [600, 599, 60, 59].map(action),
        [
            Some(CompactionAction::Merge(1)),
            Some(CompactionAction::Merge(2)),
            Some(CompactionAction::Merge(2)),
            None
        ]
    );
}

#[test]
fn corrupt_file_is_neither_read_nor_spanned() {
    let next_compaction = |files: &[FileMeta], corrupt: &FileMeta| {
        let corrupt = CompactionConstraints {
            corrupt_files: BTreeSet::from([corrupt.path.clone()]),
            ..CompactionConstraints::default()
        };
        let plan = pick_compaction(
            files,
            &Cutoffs::default(),
            &HashRange::default(),
            None,
            CompactionMode::Incremental,
            &corrupt,
        )?;
        Some((
            plan.inputs.iter().map(|f| f.from.0).collect::<Vec<_>>(),
            plan.action,
        ))
    };

    let files = day_files(&[M; 9]);
    assert_eq!(next_compaction(&files, &files[3]), None);
    assert_eq!(
        next_compaction(&files, &files[2]),
        Some((vec![30, 40, 50, 60, 70, 80], CompactionAction::Merge(1)))
    );

    let late: Vec<FileMeta> = (0..7)
        .map(|i| late_file(&format!("l{i}"), &[0, 1], i * 10..=i * 10 + 9, 10))
        .collect();
    assert_eq!(
        next_compaction(&late, &late[0]),
        Some((
            vec![10, 20, 30, 40, 50, 60],
            CompactionAction::RewriteLate(vec![])
        ))
    );
    assert_eq!(next_compaction(&late, &late[3]), None);
}

#[test]
fn expired_files_are_picked_first_by_their_database_cutoff() {
    let files = [file("a", 1, 0..=9), file("b", 3, 10..=19)];
    let cutoffs =
        |database: u32| Cutoffs::for_database(model::DatabaseId(database), Timestamp(2 * DAY));
    let plan_with = |cutoffs| {
        pick_compaction(
            &files,
            &cutoffs,
            &HashRange::default(),
            None,
            CompactionMode::Incremental,
            &CompactionConstraints::default(),
        )
    };
    assert_eq!(plan_with(cutoffs(2)), None);
    let expired = plan_with(cutoffs(1)).unwrap();
    assert_eq!(
        (expired.action, expired.inputs),
        (CompactionAction::Expire, vec![files[0].clone()])
    );
}

#[test]
fn late_file_is_rewritten_once_its_rows_have_been_expired_for_a_day() {
    let files = [FileMeta {
        min_time: DAY,
        max_time: 900 * DAY,
        ..late_file("a", &[1, 900], 0..=9, 2)
    }];
    let action = |cutoff| {
        let cutoffs = Cutoffs::for_database(files[0].database, Timestamp(cutoff));
        pick_compaction(
            &files,
            &cutoffs,
            &HashRange::default(),
            None,
            CompactionMode::Incremental,
            &CompactionConstraints::default(),
        )
        .map(|plan| plan.action)
    };
    assert_eq!(
        [i64::MIN, 2 * DAY, 2 * DAY + 1].map(action),
        [None, None, Some(CompactionAction::RewriteLate(Vec::new()))]
    );
}

#[test]
fn files_with_large_rows_are_weighted_by_bytes() {
    let files_with_sizes = |rows: u64, bytes: &[u64]| -> Vec<FileMeta> {
        let files = day_files(&vec![rows; bytes.len()]);
        files
            .into_iter()
            .zip(bytes)
            .map(|(file, &bytes)| FileMeta { bytes, ..file })
            .collect()
    };
    let next_compaction = |files: &[FileMeta]| {
        next_compaction(files, CompactionMode::Incremental).map(|(inputs, _)| inputs.len())
    };

    const G: u64 = 1 << 30;
    // A file of a few GiB with a few large rows is not rewritten for small files.
    assert_eq!(
        next_compaction(&files_with_sizes(
            1_000,
            &[G, 9_000, 9_000, 9_000, 9_000, 9_000]
        )),
        None
    );
    assert_eq!(next_compaction(&files_with_sizes(1_000, &[G; 6])), Some(6));

    // The input size of one compaction is limited.
    assert_eq!(
        next_compaction(&files_with_sizes(1_000, &[G; 40])),
        Some(32)
    );
    assert_eq!(
        next_compaction(&files_with_sizes(1_000, &[5 * G; 20])),
        Some(6)
    );
    assert_eq!(
        next_compaction(&files_with_sizes(1_000, &[7 * G; 20])),
        None
    );
}

#[test]
fn only_the_requested_table_is_considered() {
    let files = day_files(&[M; 6]);
    let plan_for_table = |table| {
        pick_compaction(
            &files,
            &Cutoffs::default(),
            &HashRange::default(),
            Some(TableId(table)),
            CompactionMode::Incremental,
            &CompactionConstraints::default(),
        )
    };
    assert!(plan_for_table(1).is_some());
    assert!(plan_for_table(2).is_none());
}

/// Simulates the outputs of a plan, assuming that each file's rows are spread evenly over its days.
fn simulate_outputs(plan: &CompactionPlan, id: usize) -> Vec<FileMeta> {
    let (from, to) = plan.log_range();
    let mut rows: BTreeMap<i32, u64> = BTreeMap::new();
    for file in &plan.inputs {
        file.days().iter().for_each(|&day| {
            *rows.entry(day).or_default() += file.rows.div_ceil(file.days().len() as u64)
        });
    }
    let for_day = |day: i32| FileMeta {
        level: plan.level(),
        ..sized(&format!("o{id}-{day}"), day, from.0..=to.0, rows[&day])
    };
    match &plan.action {
        CompactionAction::Expire => Vec::new(),
        CompactionAction::Merge(day) => vec![for_day(*day)],
        CompactionAction::RewriteLate(separate_days) => {
            let (own, shared) = partition_late_days(&rows, separate_days);
            let late_rows = shared.iter().map(|day| rows[day]).sum();
            let late = FileMeta {
                level: plan.level(),
                ..late_file(&format!("o{id}"), &shared, from.0..=to.0, late_rows)
            };
            own.into_iter()
                .map(for_day)
                .chain((!shared.is_empty()).then_some(late))
                .collect()
        }
    }
}

#[test]
fn rows_spread_over_many_days_do_not_create_a_file_per_day() {
    const FLUSHES: i32 = 12;
    for mode in [CompactionMode::Incremental, FULL] {
        let mut live: Vec<FileMeta> = Vec::new();
        let mut written: usize = 0;
        for i in 0..FLUSHES {
            // The newest day differs for each flush, and always gets its own file.
            let log_range = i as u64 * 10..=i as u64 * 10 + 9;
            let newest = 20_000 - i;
            live.push(sized(&format!("f{i}"), newest, log_range.clone(), 1));
            live.push(late_file(
                &format!("f{i}"),
                &(0..newest).collect::<Vec<_>>(),
                log_range,
                newest as u64,
            ));
        }

        while let Some(plan) = pick_compaction(
            &live,
            &Cutoffs::default(),
            &HashRange::default(),
            None,
            mode,
            &CompactionConstraints::default(),
        ) {
            let new = simulate_outputs(&plan, written);
            written += new.len();
            assert!(written < 200, "{written} files");
            live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
            live.extend(new);
        }

        if mode == FULL {
            assert_eq!(live.len(), 2, "the newest days, and all others");
        }
    }
}

/// Applies plans until there is none, and returns the first and last day of each file in order.
/// Checks after each plan that the files of a day have disjoint log ranges.
fn compact_all(
    live: &mut Vec<FileMeta>,
    mode: CompactionMode,
    constraints: &CompactionConstraints,
) -> Vec<(i32, i32)> {
    let cutoffs = Cutoffs::default();
    let range = HashRange::default();
    for step in 0.. {
        let Some(plan) = pick_compaction(live.iter(), &cutoffs, &range, None, mode, constraints)
        else {
            break;
        };
        assert!(step < 1_000, "compaction terminates");
        let outputs = simulate_outputs(&plan, step);
        live.retain(|file| !plan.inputs.contains(file));
        for output in outputs {
            let shares_day =
                |file: &&FileMeta| file.days().iter().any(|day| output.days().contains(day));
            let mut others = live.iter().filter(shares_day);
            assert!(
                others.all(|f| f.to < output.from || output.to < f.from),
                "{plan:?}"
            );
            let path = format!("{:?}-{}-{}", output.days(), output.from, output.to);
            live.push(FileMeta { path, ..output });
        }
    }
    let span = |file: &FileMeta| (file.days()[0], file.days()[file.days().len() - 1]);
    let mut spans: Vec<(i32, i32)> = live.iter().map(span).collect();
    spans.sort_unstable();
    spans
}

/// Returns one flushed file of 24 rows for each day, with the day as its log index.
fn daily_files(days: Range<i32>) -> Vec<FileMeta> {
    days.map(|day| sized("f", day, day as u64..=day as u64, 24))
        .collect()
}

#[test]
fn small_days_are_merged_except_across_a_large_day_or_the_tier_boundary() {
    let none = CompactionConstraints::default();
    let compact = |mut files: Vec<FileMeta>, constraints: &CompactionConstraints| {
        compact_all(&mut files, FULL, constraints)
    };
    assert_eq!(compact(daily_files(0..7), &none).len(), 7);
    assert_eq!(compact(daily_files(0..30), &none), [(0, 29)]);
    assert_eq!(
        compact(daily_files(0..65), &none),
        [(0, 31), (32, 63), (64, 64)]
    );
    let mut with_large_day = daily_files(0..30);
    with_large_day[10].rows = MIN_OWN_FILE_ROWS;
    assert_eq!(compact(with_large_day, &none), [(0, 9), (10, 10), (11, 29)]);
    let tiered = CompactionConstraints {
        first_local_days: [(DatabaseId(1), 20)].into(),
        ..CompactionConstraints::default()
    };
    assert_eq!(compact(daily_files(0..30), &tiered), [(0, 19), (20, 29)]);
    let view = CompactionConstraints {
        view_tables: [TableId(1)].into(),
        ..CompactionConstraints::default()
    };
    assert_eq!(compact(daily_files(0..30), &view), [(0, 29)]);
}

#[test]
fn background_compaction_of_a_year_of_small_days_leaves_few_files() {
    let mut live = Vec::new();
    for file in daily_files(0..365) {
        let since = LogIndex(file.to.0.saturating_sub(1));
        live.push(file);
        let mode = CompactionMode::IncludeIdleDays { since };
        compact_all(&mut live, mode, &CompactionConstraints::default());
    }
    assert!(live.len() <= 365 / 29 + 9, "{} files", live.len());
    assert!(live.iter().all(|file| file.level <= 5));
}

fn after_load(log_range: std::ops::RangeInclusive<u64>) -> CompactionMode {
    CompactionMode::IncludeFinishedDays {
        since: LogIndex(*log_range.end()),
        load_start: Some(LogIndex(*log_range.start())),
    }
}

#[test]
fn load_is_merged_fully_but_older_and_newer_files_are_left() {
    let mut live = day_files(&[40 * M, 6 * M, M, M]);
    live[0].level = 2;
    live[1].level = 1;
    let mut compact = |max_input_bytes| {
        let constraints = CompactionConstraints {
            max_input_bytes,
            ..CompactionConstraints::default()
        };
        compact_all(&mut live, after_load(10..=29), &constraints);
        let mut ranges: Vec<_> = live.iter().map(|file| (file.from.0, file.to.0)).collect();
        ranges.sort_unstable();
        ranges
    };
    let one_file = day_files(&[M])[0].bytes;
    assert_eq!(compact(one_file).len(), 4, "the disk has too little space");
    assert_eq!(compact(u64::MAX), [(0, 9), (10, 29), (30, 39)]);
}

#[test]
fn file_flushed_after_the_request_does_not_split_merged_days() {
    let mut live = daily_files(0..30);
    let none = CompactionConstraints::default();
    compact_all(&mut live, FULL, &none);
    live.extend([sized("a", 29, 40..=40, 1), sized("b", 29, 50..=50, 1)]);
    let mode = CompactionMode::Full {
        up_to: LogIndex(40),
    };
    assert_eq!(compact_all(&mut live, mode, &none), [(0, 29), (29, 29)]);
}

/// Generates the outputs of one flush: a file for each of some days, and a `late/` file for others.
fn any_flush() -> impl Strategy<Value = (BTreeMap<i32, u64>, BTreeSet<i32>, u64)> {
    (
        prop::collection::btree_map(0..4i32, 1..3 * M, 0..3),
        prop::collection::btree_set(0..5i32, 0..4),
        1..200_000u64,
    )
}

proptest! {
    #[test]
    fn every_plan_preserves_write_order(flushes in prop::collection::vec(any_flush(), 1..40), full_at_end: bool, idle_window in 0..400u64) {
        let mut live: Vec<FileMeta> = Vec::new();
        let mut id = 0;
        for (i, (own, late, late_rows)) in flushes.iter().enumerate() {
            let log_range = i as u64 * 10..=i as u64 * 10 + 9;
            live.extend(own.iter().map(|(&day, &rows)| sized(&format!("f{i}"), day, log_range.clone(), rows)));
            let late: Vec<i32> = late.iter().copied().filter(|day| !own.contains_key(day)).collect();
            if late.len() > 1 {
                live.push(late_file(&format!("f{i}"), &late, log_range, *late_rows));
            }
            let last = i + 1 == flushes.len();
            let since = LogIndex((i as u64 * 10).saturating_sub(idle_window));
            let mode = if last && full_at_end { FULL } else { CompactionMode::IncludeIdleDays { since } };
            let mut steps = 0;
            while let Some(plan) = pick_compaction(&live, &Cutoffs::default(), &HashRange::default(), None, mode, &CompactionConstraints::default()) {
                steps += 1;
                prop_assert!(steps < 1_000, "compaction terminates");
                id += 1;
                let new = simulate_outputs(&plan, id);
                live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                live.extend(new);
                for day in 0..5 {
                    let mut log_ranges: Vec<_> = live.iter().filter(|f| f.days().contains(&day)).map(|f| (f.from, f.to)).collect();
                    log_ranges.sort();
                    prop_assert!(log_ranges.windows(2).all(|w| w[0].1 < w[1].0), "day {}: {:?} after {:?}", day, log_ranges, plan.action);
                }
            }
            if last && full_at_end {
                for day in 0..5 {
                    prop_assert!(live.iter().filter(|f| f.days().contains(&day)).count() <= 1);
                }
                prop_assert!(live.iter().all(|f| f.day.is_some()));
            }
        }
    }

    #[test]
    fn first_load_ends_with_one_compacted_file_per_day(flushes in prop::collection::vec(any_flush(), 1..40)) {
        let none = CompactionConstraints::default();
        let mut live: Vec<FileMeta> = Vec::new();
        for (i, (own, late, late_rows)) in (0u64..).zip(flushes) {
            let name = format!("f{i}");
            live.extend(own.iter().map(|(&day, &rows)| sized(&name, day, i..=i, rows)));
            let late: Vec<i32> = late.into_iter().filter(|day| !own.contains_key(day)).collect();
            if late.len() > 1 {
                live.push(late_file(&name, &late, i..=i, late_rows));
            }
            compact_all(&mut live, CompactionMode::Incremental, &none);
        }
        compact_all(&mut live, after_load(0..=40), &none);
        prop_assert_eq!(next_compaction(&live, FULL), None);
    }

    #[test]
    fn merging_small_days_preserves_write_order_and_terminates(
        flushes in prop::collection::vec((prop::collection::btree_set(0..40i32, 1..6), 0..12u32), 1..50),
        first_local_day in prop::option::of(0..40i32),
    ) {
        let first_local_days = first_local_day.map(|day| (DatabaseId(1), day)).into_iter().collect();
        let constraints = CompactionConstraints { first_local_days, ..CompactionConstraints::default() };
        let mut live: Vec<FileMeta> = Vec::new();
        for (i, (days, kind)) in (0u64..).zip(flushes) {
            let days = Vec::from_iter(days);
            let name = format!("f{i}");
            let rows = if kind == 0 { M } else { 24 };
            live.push(match days[..] {
                [day] => sized(&name, day, i..=i, rows),
                _ => late_file(&name, &days, i..=i, rows),
            });
            let earlier = LogIndex(i.saturating_sub(2));
            let mode = match kind {
                ..4 => CompactionMode::Full { up_to: earlier },
                4..8 => after_load(i.saturating_sub(u64::from(kind).pow(2) - 14)..=earlier.0),
                _ => CompactionMode::IncludeIdleDays { since: earlier },
            };
            compact_all(&mut live, mode, &constraints);
        }
        compact_all(&mut live, FULL, &constraints);
        for day in 0..40 {
            prop_assert!(live.iter().filter(|f| f.days().contains(&day)).count() <= 1);
        }
    }

    #[test]
    fn file_count_of_a_small_table_stays_bounded(
        few in 1..4_000u64,
        many in 20_000..100_000u64,
        many_every in 2usize..40,
        flushes in 100usize..1_000,
    ) {
        let mut live: Vec<FileMeta> = Vec::new();
        for i in 0..flushes {
            let rows = if i % many_every == 0 { many } else { few };
            live.push(sized(&format!("f{i}"), 1, i as u64 * 10..=i as u64 * 10 + 9, rows));
            while let Some(plan) = pick_compaction(&live, &Cutoffs::default(), &HashRange::default(), None, CompactionMode::Incremental, &CompactionConstraints::default()) {
                let new = simulate_outputs(&plan, i);
                live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                live.extend(new);
            }
            prop_assert!(live.len() <= 2 * MAX_INPUTS, "{} files", live.len());
        }
    }

    #[test]
    fn row_of_a_busy_day_is_rewritten_at_most_twice(flushes in 1usize..200) {
        let mut live: Vec<FileMeta> = Vec::new();
        let mut written = 0;
        let mut rewritten = 0;
        for i in 0..flushes {
            live.push(sized(&format!("f{i}"), 1, i as u64 * 10..=i as u64 * 10 + 9, M));
            written += M;
            while let Some(plan) = pick_compaction(&live, &Cutoffs::default(), &HashRange::default(), None, CompactionMode::Incremental, &CompactionConstraints::default()) {
                rewritten += plan.inputs.iter().map(|f| f.rows).sum::<u64>();
                let new = simulate_outputs(&plan, i);
                live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                live.extend(new);
            }
        }
        prop_assert!(rewritten <= 2 * written, "{} of {}", rewritten, written);
        prop_assert!(live.len() <= 3 * FAN_IN, "{} files", live.len());
    }
}
