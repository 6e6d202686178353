//! Plans for files that are only described: no row is read.

use proptest::prelude::*;

use super::*;
use crate::manifest::tests::file;

fn sized(name: &str, day: i32, span: std::ops::RangeInclusive<u64>, rows: u64) -> FileMeta {
    FileMeta { rows, ..file(name, day, span) }
}

fn late_file(name: &str, days: &[i32], span: std::ops::RangeInclusive<u64>, rows: u64) -> FileMeta {
    FileMeta {
        rows,
        day: None,
        days: Some(days.to_vec()),
        path: format!("parquet/default/phone/late/{name}.parquet"),
        ..file(name, 0, span)
    }
}

const EAGER: Eagerness = Eagerness::UntilEachRowStandsOnce { upto: LogIndex(u64::MAX) };

fn next(files: &[FileMeta], eagerness: Eagerness) -> Option<(Vec<u64>, Step)> {
    let plan = plan(files, &BTreeMap::new(), &HashRange::default(), None, eagerness, &Obstacles::default())?;
    Some((plan.inputs.iter().map(|f| f.from.0).collect(), plan.step))
}

/// Files of one day, in order of writes, by their rows.
fn day_of(rows: &[u64]) -> Vec<FileMeta> {
    rows.iter().enumerate().map(|(i, &rows)| sized(&format!("f{i}"), 1, i as u64 * 10..=i as u64 * 10 + 9, rows)).collect()
}

const M: u64 = 1 << 20;

#[test]
fn files_are_merged_when_enough_of_a_size_stand_together() {
    let cases: [(&[u64], Option<&[u64]>); 8] = [
        (&[M; 5], None),
        (&[M; 6], Some(&[0, 10, 20, 30, 40, 50])),
        // A large old file is not rewritten for six small new ones.
        (&[40 * M, M, M, M, M, M, M], Some(&[10, 20, 30, 40, 50, 60])),
        (&[40 * M, M, M, M, M, M], None),
        // A small one between large ones goes along.
        (&[M, M, M, 5, M, M, M], Some(&[0, 10, 20, 30, 40, 50, 60])),
        // One that outweighs the others waits until they have grown.
        (&[5, 5, 5, 4_000, 5, 5], None),
        // Files that are large enough are left alone.
        (&[MAX_ROWS / 4; 6], None),
        (
            &[100; 40],
            Some(&[
                0, 10, 20, 30, 40, 50, 60, 70, 80, 90, 100, 110, 120, 130, 140, 150, 160, 170, 180, 190, 200, 210, 220, 230, 240, 250, 260,
                270, 280, 290, 300, 310,
            ]),
        ),
    ];
    for (rows, expected) in cases {
        let expected = expected.map(|from| (from.to_vec(), Step::Merge(1)));
        assert_eq!(next(&day_of(rows), Eagerness::WhenItPays), expected, "{rows:?}");
    }
}

#[test]
fn a_day_at_rest_is_packed_richly_and_not_rewritten_for_each_late_row() {
    let rests = |since| Eagerness::AlsoDaysAtRest { since: LogIndex(since) };
    assert_eq!(next(&day_of(&[M; 3]), rests(28)), None);
    assert_eq!(next(&day_of(&[M; 3]), rests(29)), Some((vec![0, 10, 20], Step::Merge(1))));
    assert_eq!(next(&[late_file("l", &[1, 2], 0..=9, 5)], rests(9)), Some((vec![0], Step::Late(vec![]))));
    let (mut live, mut rewritten) = (Vec::new(), 0);
    for flushed in day_of(&[&[M][..], &[3; 200]].concat()) {
        let eagerness = rests(flushed.to.0);
        live.push(flushed);
        while let Some(plan) = plan(&live, &BTreeMap::new(), &HashRange::default(), None, eagerness, &Obstacles::default()) {
            rewritten += plan.inputs.iter().map(|f| f.rows).sum::<u64>();
            assert!(rewritten < 2 * M);
            live.retain(|f| !plan.inputs.contains(f));
            live.extend(outputs(&plan, rewritten as usize));
        }
        assert!(live.len() <= 2 && live.iter().all(|f| f.level > 0), "{live:?}");
    }
}

#[test]
fn a_full_compaction_ends_with_one_rich_file_a_day() {
    assert_eq!(next(&day_of(&[5, 1_000_000]), EAGER), Some((vec![0, 10], Step::Merge(1))));
    // A single flushed file is packed richly, once.
    assert_eq!(next(&day_of(&[5]), EAGER), Some((vec![0], Step::Merge(1))));
    let rich = FileMeta { level: 1, ..file("a", 1, 0..=9) };
    assert_eq!(next(std::slice::from_ref(&rich), EAGER), None);
    let other_day = FileMeta { level: 1, ..file("b", 2, 0..=9) };
    assert_eq!(next(&[rich, other_day], EAGER), None);
}

#[test]
fn a_full_compaction_leaves_alone_what_was_flushed_since() {
    let upto = |to| Eagerness::UntilEachRowStandsOnce { upto: LogIndex(to) };
    let files = day_of(&[5, 5, 5]);
    assert_eq!(next(&files, upto(19)), Some((vec![0, 10], Step::Merge(1))));
    let merged = FileMeta { level: 1, ..sized("m", 1, 0..=19, 10) };
    assert_eq!(next(&[merged, files[2].clone()], upto(19)), None);
    let late: Vec<FileMeta> = (0..3).map(|i| late_file(&format!("l{i}"), &[1, 2], i * 10..=i * 10 + 9, 100)).collect();
    assert_eq!(next(&late, upto(19)), Some((vec![0, 10], Step::Late(vec![]))));
    // Another leader has merged across that entry: the rows before it must not get behind that file.
    let (own, late) = (file("own", 1, 15..=40), [late_file("a", &[1, 2], 0..=9, 100), late_file("b", &[3, 4], 20..=29, 100)]);
    assert_eq!(next(&[late[0].clone(), late[1].clone(), own], upto(30)), Some((vec![0], Step::Late(vec![1]))));
}

#[test]
fn late_files_are_merged_and_only_days_with_a_file_between_are_cut_off() {
    let many: Vec<i32> = (0..100).collect();
    let small: Vec<FileMeta> = (0..6).map(|i| late_file(&format!("l{i}"), &many, i * 10..=i * 10 + 9, 100)).collect();
    let pays = Eagerness::WhenItPays;
    assert_eq!(next(&small[..5], pays), None);
    assert_eq!(next(&small, pays), Some((vec![0, 10, 20, 30, 40, 50], Step::Late(vec![]))));
    // Merged with it, the late rows of day 3 would lose their place.
    let mut between = small.clone();
    between.push(file("own", 3, 25..=25));
    assert_eq!(next(&between, pays), Some((vec![0], Step::Late(vec![3]))));
    // All is asked for: they are merged first, then the last one gives up what other files have too.
    assert_eq!(next(&small, EAGER), Some((vec![0, 10, 20, 30, 40, 50], Step::Late(vec![]))));
    assert_eq!(next(&small[..1], EAGER), Some((vec![0], Step::Late(vec![]))));
    let merged = FileMeta { level: 1, ..late_file("m", &many, 0..=59, 600) };
    assert_eq!(next(std::slice::from_ref(&merged), EAGER), None);
    assert_eq!(next(&[merged, file("own", 3, 70..=79)], EAGER), Some((vec![0], Step::Late(vec![3]))));
    let of_few_days = late_file("f", &many[..FEW_DAYS], 0..=9, 100);
    assert_eq!(next(&[of_few_days], EAGER), Some((vec![0], Step::Late(many[..FEW_DAYS].to_vec()))));
}

#[test]
fn a_day_with_enough_late_rows_gets_a_file() {
    /// Rows by day, days that are cut off anyway; then days with a file, and days that share one.
    type Case = (&'static [(i32, u64)], &'static [i32], &'static [i32], &'static [i32]);
    let cases: [Case; 5] = [
        (&[(1, 5), (2, 5), (3, 5)], &[], &[], &[1, 2, 3]),
        (&[(1, 5), (2, OWN_FILE_ROWS), (3, 5)], &[], &[2], &[1, 3]),
        (&[(1, 5), (2, OWN_FILE_ROWS), (3, 5), (4, 5)], &[3], &[2, 3], &[1, 4]),
        (&[(1, 5), (2, 5)], &[2], &[1, 2], &[]),
        (&[], &[2], &[], &[]),
    ];
    for (rows, apart, own, shared) in cases {
        assert_eq!(sift(&rows.iter().copied().collect(), apart), (own.to_vec(), shared.to_vec()), "{rows:?}");
    }
}

#[test]
fn a_late_file_between_keeps_a_days_files_apart() {
    let mut files = day_of(&[M; 8]);
    files[3] = late_file("l", &[0, 1], 30..=39, 10);
    assert_eq!(next(&files, Eagerness::WhenItPays), None);
    files[3] = late_file("l", &[0, 2], 30..=39, 10);
    assert_eq!(next(&files, Eagerness::WhenItPays), Some((vec![0, 10, 20, 40, 50, 60, 70], Step::Merge(1))));
}

#[test]
fn a_late_file_of_unknown_days_is_rewritten_first_and_no_day_is_merged_across_it() {
    let mut files = day_of(&[M; 8]);
    files[3] = FileMeta { days: None, min_time: 0, max_time: 3 * Timestamp::DAY, ..late_file("l", &[], 30..=39, 10) };
    assert_eq!(next(&files, Eagerness::WhenItPays), Some((vec![30], Step::Late(Vec::new()))));
    let damaged = Obstacles { damaged: BTreeSet::from([files[3].path.clone()]), ..Obstacles::default() };
    assert_eq!(plan(&files, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &damaged), None);
}

#[test]
fn a_merge_that_would_not_fit_keeps_no_smaller_one_waiting() {
    let of_day = |day: i32, bytes: u64| day_of(&[M; 6]).into_iter().map(move |file| FileMeta { day: Some(day), bytes, ..file });
    let files: Vec<FileMeta> = of_day(1, 100).chain(of_day(2, 10)).collect();
    let step = |room| {
        let obstacles = Obstacles { room, ..Obstacles::default() };
        Some(plan(&files, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &obstacles)?.step)
    };
    assert_eq!([600, 599, 60, 59].map(step), [Some(Step::Merge(1)), Some(Step::Merge(2)), Some(Step::Merge(2)), None]);
}

#[test]
fn a_damaged_file_is_not_read_and_keeps_its_neighbours_apart() {
    let next = |files: &[FileMeta], damaged: &FileMeta| {
        let damaged = Obstacles { damaged: BTreeSet::from([damaged.path.clone()]), ..Obstacles::default() };
        let plan = plan(files, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &damaged)?;
        Some((plan.inputs.iter().map(|f| f.from.0).collect::<Vec<_>>(), plan.step))
    };
    let files = day_of(&[M; 9]);
    assert_eq!(next(&files, &files[3]), None);
    assert_eq!(next(&files, &files[2]), Some((vec![30, 40, 50, 60, 70, 80], Step::Merge(1))));
    let late: Vec<FileMeta> = (0..7).map(|i| late_file(&format!("l{i}"), &[0, 1], i * 10..=i * 10 + 9, 10)).collect();
    assert_eq!(next(&late, &late[0]), Some((vec![10, 20, 30, 40, 50, 60], Step::Late(vec![]))));
    assert_eq!(next(&late, &late[3]), None);
}

#[test]
fn expired_files_go_first_and_only_those_of_their_database() {
    let files = [file("a", 1, 0..=9), file("b", 3, 10..=19)];
    let cutoffs = |database: u32| BTreeMap::from([(database, 2 * Timestamp::DAY)]);
    let plan_with = |cutoffs| plan(&files, &cutoffs, &HashRange::default(), None, Eagerness::WhenItPays, &Obstacles::default());
    assert_eq!(plan_with(cutoffs(2)), None);
    let expired = plan_with(cutoffs(1)).unwrap();
    assert_eq!((expired.step, expired.inputs), (Step::Expire, vec![files[0].clone()]));
}

#[test]
fn a_late_file_is_rewritten_once_rows_of_it_are_a_day_overdue() {
    let files = [FileMeta { min_time: Timestamp::DAY, max_time: 900 * Timestamp::DAY, ..late_file("a", &[1, 900], 0..=9, 2) }];
    let step = |cutoff| {
        let cutoffs = BTreeMap::from([(files[0].database.0, cutoff)]);
        plan(&files, &cutoffs, &HashRange::default(), None, Eagerness::WhenItPays, &Obstacles::default()).map(|plan| plan.step)
    };
    assert_eq!([i64::MIN, 2 * Timestamp::DAY, 2 * Timestamp::DAY + 1].map(step), [None, None, Some(Step::Late(Vec::new()))]);
}

#[test]
fn files_of_large_rows_weigh_what_their_bytes_do() {
    let of = |rows: u64, bytes: &[u64]| -> Vec<FileMeta> {
        let files = day_of(&vec![rows; bytes.len()]);
        files.into_iter().zip(bytes).map(|(file, &bytes)| FileMeta { bytes, ..file }).collect()
    };
    let next = |files: &[FileMeta]| next(files, Eagerness::WhenItPays).map(|(inputs, _)| inputs.len());
    const G: u64 = 1 << 30;
    // A few large rows stand in a file of some GiB: it is not rewritten for small ones.
    assert_eq!(next(&of(1_000, &[G, 9_000, 9_000, 9_000, 9_000, 9_000])), None);
    assert_eq!(next(&of(1_000, &[G; 6])), Some(6));
    // What one merge would have to write twice has an end.
    assert_eq!(next(&of(1_000, &[G; 40])), Some(32));
    assert_eq!(next(&of(1_000, &[5 * G; 20])), Some(6));
    assert_eq!(next(&of(1_000, &[7 * G; 20])), None);
}

#[test]
fn only_the_asked_table_is_looked_at() {
    let files = day_of(&[M; 6]);
    let of =
        |table| plan(&files, &BTreeMap::new(), &HashRange::default(), Some(TableId(table)), Eagerness::WhenItPays, &Obstacles::default());
    assert!(of(1).is_some());
    assert!(of(2).is_none());
}

/// The outputs that a plan would give, without any rows: each day has as many of a file as the others.
fn outputs(plan: &Plan, number: usize) -> Vec<FileMeta> {
    let (from, to) = plan.span();
    let mut rows: BTreeMap<i32, u64> = BTreeMap::new();
    for file in &plan.inputs {
        file.days().iter().for_each(|&day| *rows.entry(day).or_default() += file.rows.div_ceil(file.days().len() as u64));
    }
    let of_day = |day: i32| FileMeta { level: plan.level(), ..sized(&format!("o{number}-{day}"), day, from.0..=to.0, rows[&day]) };
    match &plan.step {
        Step::Expire => Vec::new(),
        Step::Merge(day) => vec![of_day(*day)],
        Step::Late(apart) => {
            let (own, shared) = sift(&rows, apart);
            let late_rows = shared.iter().map(|day| rows[day]).sum();
            let late = FileMeta { level: plan.level(), ..late_file(&format!("o{number}"), &shared, from.0..=to.0, late_rows) };
            own.into_iter().map(of_day).chain((!shared.is_empty()).then_some(late)).collect()
        }
    }
}

#[test]
fn rows_of_very_many_days_do_not_become_as_many_files() {
    const FLUSHES: i32 = 12;
    for eagerness in [Eagerness::WhenItPays, EAGER] {
        let (mut live, mut written): (Vec<FileMeta>, usize) = (Vec::new(), 0);
        for i in 0..FLUSHES {
            // The newest day is another one each time: it always gets a file.
            let (span, newest) = (i as u64 * 10..=i as u64 * 10 + 9, 20_000 - i);
            live.push(sized(&format!("f{i}"), newest, span.clone(), 1));
            live.push(late_file(&format!("f{i}"), &(0..newest).collect::<Vec<_>>(), span, newest as u64));
        }
        while let Some(plan) = plan(&live, &BTreeMap::new(), &HashRange::default(), None, eagerness, &Obstacles::default()) {
            let new = outputs(&plan, written);
            written += new.len();
            assert!(written < 200, "{written} files");
            live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
            live.extend(new);
        }
        if eagerness == EAGER {
            assert_eq!(live.len(), FLUSHES as usize + 1);
        }
    }
}

/// What one flush brings: a file for some days, a late file for others.
fn any_flush() -> impl Strategy<Value = (BTreeMap<i32, u64>, BTreeSet<i32>, u64)> {
    (prop::collection::btree_map(0..4i32, 1..3 * M, 0..3), prop::collection::btree_set(0..5i32, 0..4), 1..200_000u64)
}

proptest! {
    #[test]
    fn every_plan_keeps_the_order_of_writes(flushes in prop::collection::vec(any_flush(), 1..40), full_at_end: bool, rest in 0..400u64) {
        let mut live: Vec<FileMeta> = Vec::new();
        let mut number = 0;
        for (i, (own, late, late_rows)) in flushes.iter().enumerate() {
            let span = i as u64 * 10..=i as u64 * 10 + 9;
            live.extend(own.iter().map(|(&day, &rows)| sized(&format!("f{i}"), day, span.clone(), rows)));
            let late: Vec<i32> = late.iter().copied().filter(|day| !own.contains_key(day)).collect();
            if late.len() > 1 {
                live.push(late_file(&format!("f{i}"), &late, span, *late_rows));
            }
            let last = i + 1 == flushes.len();
            let since = LogIndex((i as u64 * 10).saturating_sub(rest));
            let eagerness = if last && full_at_end { EAGER } else { Eagerness::AlsoDaysAtRest { since } };
            let mut steps = 0;
            while let Some(plan) = plan(&live, &BTreeMap::new(), &HashRange::default(), None, eagerness, &Obstacles::default()) {
                steps += 1;
                prop_assert!(steps < 1_000, "planning comes to an end");
                number += 1;
                let new = outputs(&plan, number);
                live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                live.extend(new);
                for day in 0..5 {
                    let mut spans: Vec<_> = live.iter().filter(|f| f.days().contains(&day)).map(|f| (f.from, f.to)).collect();
                    spans.sort();
                    prop_assert!(spans.windows(2).all(|w| w[0].1 < w[1].0), "day {}: {:?} after {:?}", day, spans, plan.step);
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
    fn files_of_a_table_with_few_rows_do_not_pile_up(
        few in 1..4_000u64,
        many in 20_000..100_000u64,
        many_every in 2usize..40,
        flushes in 100usize..1_000,
    ) {
        let mut live: Vec<FileMeta> = Vec::new();
        for i in 0..flushes {
            let rows = if i % many_every == 0 { many } else { few };
            live.push(sized(&format!("f{i}"), 1, i as u64 * 10..=i as u64 * 10 + 9, rows));
            while let Some(plan) = plan(&live, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &Obstacles::default()) {
                let new = outputs(&plan, i);
                live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                live.extend(new);
            }
            prop_assert!(live.len() <= 2 * MAX_INPUTS, "{} files", live.len());
        }
    }

    #[test]
    fn a_row_is_rewritten_twice_at_most_in_a_busy_day(flushes in 1usize..200) {
        let mut live: Vec<FileMeta> = Vec::new();
        let (mut written, mut rewritten) = (0, 0);
        for i in 0..flushes {
            live.push(sized(&format!("f{i}"), 1, i as u64 * 10..=i as u64 * 10 + 9, M));
            written += M;
            while let Some(plan) = plan(&live, &BTreeMap::new(), &HashRange::default(), None, Eagerness::WhenItPays, &Obstacles::default()) {
                rewritten += plan.inputs.iter().map(|f| f.rows).sum::<u64>();
                let new = outputs(&plan, i);
                live.retain(|f| plan.inputs.iter().all(|input| input.path != f.path));
                live.extend(new);
            }
        }
        prop_assert!(rewritten <= 2 * written, "{} of {}", rewritten, written);
        prop_assert!(live.len() <= 3 * FAN_IN, "{} files", live.len());
    }
}
